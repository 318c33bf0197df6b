//! Matches messages against the tables at one control position.

use sluice_mqtt::{ClientId, Delivery, QoS, SubscriptionOptions, TopicFilter};
use sluice_routing::can_share_copy;
use sluice_storage::{LogOffset, MessageView, Publisher, is_integration};
use sluice_topic_index::Subscriber;

use super::clients::{Client, Clients, Session, Slot};
use super::subscriptions::{Entry, Subscriptions};

/// All results, and their order, are the same on every node.
#[derive(Clone, Copy)]
pub(crate) struct Snapshot<'a> {
    clients: &'a Clients,
    subscriptions: &'a Subscriptions,
    position: LogOffset,
}

/// A session's copy of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Match<'a> {
    pub(crate) client: &'a ClientId,
    pub(crate) session: &'a Session,
    pub(crate) queue_partition: u32,
    pub(crate) delivery: Delivery,
    pub(crate) subscription_ids: Vec<u32>,
}

impl Match<'_> {
    pub(crate) fn is_queued(&self) -> bool {
        self.session.has_queue && self.delivery.qos.is_acknowledged()
    }

    /// Incarnations rarely repeat, so a sort rarely has to compare client IDs.
    fn order(&self) -> impl Ord {
        (self.session.incarnation, self.client, &self.subscription_ids)
    }

    /// Several subscriptions give one copy, with the highest QoS and all identifiers (CLI-1).
    fn merge(&mut self, other: &Self) {
        self.delivery = self.delivery.merge(other.delivery);
        if self.subscription_ids.last() != other.subscription_ids.last() {
            self.subscription_ids.extend(&other.subscription_ids);
        }
    }
}

/// Leaves one copy for each client, as [`Snapshot::sessions`] describes.
fn take_further_copies<'a>(matches: &mut Vec<Match<'a>>) -> Vec<Match<'a>> {
    let mut further = Vec::new();
    let all = std::mem::take(matches);
    for copies in all.chunk_by(|a, b| std::ptr::eq(a.client, b.client)) {
        let mut copies = copies.to_vec();
        copies.sort_by_key(|copy| copy.delivery.qos);
        let Some(first) = copies.pop() else { continue };
        let subscription_ids = first.subscription_ids.repeat(copies.len() + 1);
        matches.push(Match { subscription_ids, ..first });
        further.append(&mut copies);
    }
    further
}

impl<'a> Snapshot<'a> {
    pub(super) fn new(
        clients: &'a Clients,
        subscriptions: &'a Subscriptions,
        position: LogOffset,
    ) -> Self {
        Self { clients, subscriptions, position }
    }

    pub(crate) fn session(self, client: &ClientId) -> Option<&'a Session> {
        self.clients.session(client, self.position)
    }

    /// Whether this connection is open, and owns its session.
    pub(crate) fn is_connected(self, publisher: &Publisher) -> bool {
        self.session(&publisher.client_id)
            .is_some_and(|session| session.epoch == publisher.epoch && session.node.is_some())
    }

    /// The sessions with a matching subscription that is not shared. The second list has the further
    /// copies of the clients that want one for each Subscription Identifier. Such a client's first
    /// copy has the highest QoS, and repeats its identifier for each further copy. So its
    /// destination and its size are the same on a node with other settings.
    pub(crate) fn sessions(
        self,
        publisher: &ClientId,
        message: &MessageView<'_>,
        wants_copy_per_identifier: impl Fn(&ClientId) -> bool,
    ) -> (Vec<Match<'a>>, Vec<Match<'a>>) {
        let mut matches = Vec::new();
        self.subscriptions.plain().matches(message.topic, &mut |subscriber| {
            let Some((client, session, options)) = self.resolve(subscriber) else { return };
            if options.excludes(|| client.id == *publisher) {
                return;
            }
            let mut delivery = options.delivery(message.qos, message.retain);
            // An integration reads all its messages from its queue.
            if delivery.qos == QoS::AtMostOnce && is_integration(client.id.as_str()) {
                delivery.qos = QoS::AtLeastOnce;
            }
            matches.push(Match {
                client: &client.id,
                session,
                queue_partition: client.queue_partition,
                delivery,
                subscription_ids: options.subscription_id.into_iter().collect(),
            });
        });
        matches.sort_unstable_by(|a, b| a.order().cmp(&b.order()));
        let mut has_further = false;
        matches.dedup_by(|next, kept| {
            if !std::ptr::eq(next.client, kept.client) {
                return false;
            }
            let is_further = !can_share_copy(&kept.subscription_ids, &next.subscription_ids)
                && wants_copy_per_identifier(kept.client);
            has_further |= is_further;
            if !is_further {
                kept.merge(next);
            }
            !is_further
        });
        let further = if has_further { take_further_copies(&mut matches) } else { Vec::new() };
        (matches, further)
    }

    /// The matching shared groups that have a member.
    pub(crate) fn groups(self, topic: &str) -> Vec<TopicFilter> {
        let mut groups = Vec::new();
        self.subscriptions.groups().matches(topic, &mut |group| {
            if group.entry.as_slice().iter().any(|member| self.resolve(member).is_some()) {
                groups.push(group.key.clone());
            }
        });
        groups.sort_unstable();
        groups
    }

    /// Whether a shared group has a member with a DEVICE queue.
    pub(crate) fn has_device_member(self, group: &str) -> bool {
        let Ok(filter) = TopicFilter::new(group) else { return false };
        let members = self.subscriptions.groups().get(filter.plain(), &filter);
        let members = members.into_iter().flat_map(|members| members.as_slice());
        members.filter_map(|member| self.resolve(member)).any(|(_, session, options)| {
            session.has_queue && !session.is_application && options.qos.is_acknowledged()
        })
    }

    fn resolve(
        self,
        subscriber: &Subscriber<Slot, Entry>,
    ) -> Option<(&'a Client, &'a Session, SubscriptionOptions)> {
        let subscription = subscriber.entry.at(self.position)?;
        let client = self.clients.get(subscriber.key);
        let session = client.sessions.at(self.position)?;
        let is_current = session.incarnation == subscription.incarnation;
        is_current.then_some((client, session, subscription.options))
    }
}

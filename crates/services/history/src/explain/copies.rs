//! Repeats the dispatcher's matching on the past tables, and gives each subscription its outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_routing::SubscriptionRow;
use sluice_storage::facts::{Gap, GroupFate, QueueFate, RowHistory};
use sluice_storage::{Incarnation, MessageRef, QueueKey, is_integration};
use sluice_telemetry::DropReason;

use super::answer::{Doubt, Outcome, Recipient};
use super::away::Away;
use super::fate::{Evidence, Subject};
use super::tables::{Sessions, Subscription};

/// The engine's answers.
#[derive(Default)]
pub(super) struct Fates {
    pub(super) queues: BTreeMap<QueueKey, QueueFate>,
    pub(super) groups: BTreeMap<Arc<str>, GroupFate>,
}

/// The single copy for all of a client's subscriptions that are not shared.
struct OwnCopy {
    qos: QoS,
    retain: bool,
    session: Incarnation,
    queue: Option<QueueKey>,
}

pub(super) struct Copies<'a> {
    message: &'a MessageRef,
    sessions: &'a Sessions,
    by_client: BTreeMap<&'a ClientId, Vec<&'a Subscription>>,
}

impl<'a> Copies<'a> {
    pub(super) fn new(
        message: &'a MessageRef,
        matching: &[&'a Subscription],
        sessions: &'a Sessions,
    ) -> Self {
        let mut by_client = BTreeMap::<_, Vec<_>>::new();
        for &subscription in matching {
            if !subscription.was_absent(sessions.of(&subscription.client_id)) {
                by_client.entry(&subscription.client_id).or_default().push(subscription);
            }
        }
        Self { message, sessions, by_client }
    }

    pub(super) fn queues(&self) -> Vec<(QueueKey, Incarnation)> {
        let copies = self.by_client.keys().filter_map(|id| self.own_copy(id).ok()?);
        copies.filter_map(|copy| Some((copy.queue?, copy.session))).collect()
    }

    /// Gives all subscriptions the same outcome.
    pub(super) fn all_with(&self, outcome: &Outcome) -> Vec<Recipient> {
        self.by_client.values().flatten().map(|it| self.recipient(it, outcome.clone())).collect()
    }

    pub(super) fn outcomes(&self, fates: &Fates, evidence: &Evidence<'_>) -> Vec<Recipient> {
        let mut recipients = Vec::new();
        for (client_id, subscriptions) in &self.by_client {
            let outcome = self.own_outcome(client_id, fates, evidence);
            let own = subscriptions.iter().filter(|it| !it.filter.is_shared());
            recipients.extend(own.map(|it| self.recipient(it, outcome.clone())));
        }
        for (group, fate) in &fates.groups {
            let all = self.by_client.values().flatten();
            let members: Vec<_> = all.filter(|it| *it.filter.as_str() == **group).collect();
            let Some(first) = members.first() else { continue };
            let (mut holder, mut outcome) = self.group_outcome(first, fate, evidence);
            // If the group ended with the member that had the copy, that delivery says more.
            if holder.is_none()
                && outcome == Outcome::Dropped(DropReason::SessionEnded)
                && let last @ (_, Outcome::Unacknowledged) =
                    self.unqueued_group_outcome(group, evidence)
            {
                (holder, outcome) = last;
            }
            for member in &members {
                let other = holder.clone().filter(|holder| *holder != member.client_id);
                recipients
                    .push(self.recipient(member, other.map_or(outcome.clone(), Outcome::GivenTo)));
            }
            if let Some(client_id) = holder
                && members.iter().all(|member| member.client_id != client_id)
            {
                let filter = first.filter.clone();
                recipients.push(Recipient {
                    client_id,
                    filter,
                    qos: None,
                    outcome,
                    ending: None,
                    away: None,
                });
            }
        }
        if evidence.is_cluster {
            self.doubt_restored(&mut recipients, fates);
        }
        if self.message.expires_at_ms().is_some_and(|time_ms| time_ms <= evidence.now_ms) {
            for recipient in recipients.iter_mut().filter(|it| self.can_expire(it)) {
                recipient.outcome = Outcome::Dropped(DropReason::MessageExpired);
            }
        }
        recipients
    }

    /// The history of a cluster outlasts a restore, which queues old messages again as new copies.
    fn doubt_restored(&self, recipients: &mut [Recipient], fates: &Fates) {
        let was_restored = |id: &ClientId| self.sessions.of(id).was_restored();
        let restored = self.by_client.iter().filter(|(id, _)| was_restored(id));
        let filters = BTreeSet::from_iter(restored.flat_map(|(_, own)| own).map(|it| &it.filter));
        for copy in recipients.iter_mut().filter(|it| matches!(it.outcome, Outcome::Dropped(_))) {
            let is_queued = || fates.queues.keys().any(|it| it.client() == Some(&copy.client_id));
            let may_be_back = match copy.filter.is_shared() {
                true => filters.contains(&copy.filter),
                false => was_restored(&copy.client_id) && is_queued(),
            };
            if may_be_back {
                copy.outcome = Outcome::Unknown(Doubt::Restored);
            }
        }
    }

    /// A queue removes an expired copy only some time later, but never starts to send it.
    fn can_expire(&self, recipient: &Recipient) -> bool {
        let session = self.sessions.of(&recipient.client_id);
        let later = session.after.iter().filter_map(|version| version.value.as_ref());
        let mut states = session.value().into_iter().chain(later);
        // An exchange at QoS 2 continues on the next connection.
        let may_be_in_flight = match recipient.qos {
            Some(QoS::AtLeastOnce) => states.next_back().is_none_or(|it| it.is_connected),
            _ => states.any(|it| it.is_connected),
        };
        let is_known = session.after.len() < RowHistory::MAX_CHANGES
            && !is_integration(recipient.client_id.as_str());
        recipient.outcome == Outcome::Backlogged
            || (recipient.outcome == Outcome::Waiting && is_known && !may_be_in_flight)
    }

    fn recipient(&self, subscription: &Subscription, outcome: Outcome) -> Recipient {
        let Subscription { client_id, filter, row, .. } = subscription;
        let is_local = row.value().is_some_and(|row| self.is_local(client_id, row));
        let is_awaited = outcome == Outcome::Waiting
            && !is_integration(client_id.as_str())
            && self.sessions.of(client_id).is_offline_now();
        Recipient {
            client_id: client_id.clone(),
            filter: filter.clone(),
            qos: row.value().map(|row| self.delivery(row).qos),
            outcome: if is_local { Outcome::NoLocal } else { outcome },
            ending: None,
            away: is_awaited.then_some(Away::UNKNOWN),
        }
    }

    fn delivery(&self, row: &SubscriptionRow) -> Delivery {
        let view = self.message.view();
        row.options.delivery(view.qos, view.retain)
    }

    fn is_local(&self, client_id: &ClientId, row: &SubscriptionRow) -> bool {
        row.options.excludes(|| *client_id == self.message.batch().publisher().client_id)
    }

    fn subscriptions(&self, client_id: &ClientId) -> &[&'a Subscription] {
        self.by_client.get(client_id).map_or(&[], Vec::as_slice)
    }

    fn own_copy(&self, client_id: &ClientId) -> Result<Option<OwnCopy>, Gap> {
        let mut rows = Vec::new();
        for own in self.subscriptions(client_id).iter().filter(|it| !it.filter.is_shared()) {
            rows.extend(own.row.then.clone()?.filter(|row| !self.is_local(client_id, row)));
        }
        let merged = rows.iter().map(|row| self.delivery(row)).reduce(Delivery::merge);
        let Some(Delivery { qos, retain }) = merged else { return Ok(None) };
        let is_queueable = qos.is_acknowledged() || is_integration(client_id.as_str());
        let session = self.sessions.of(client_id).then.clone()?;
        let session = session.filter(|session| session.has_queue && is_queueable);
        Ok(Some(OwnCopy {
            qos,
            retain,
            session: rows[0].incarnation,
            queue: session.map(|session| QueueKey::of(client_id, session.is_application)),
        }))
    }

    fn subject<'s>(&'s self, client_id: &'s ClientId, retain: Option<bool>) -> Subject<'s> {
        let subscriptions = self.subscriptions(client_id);
        let shared = subscriptions.iter().filter(|it| it.filter.is_shared()).count();
        // A later SUBSCRIBE can bring a retained message again.
        let may_be_replayed = retain == Some(true)
            && subscriptions.iter().flat_map(|it| &it.row.after).any(|it| it.value.is_some());
        let own = usize::from(shared < subscriptions.len()) + usize::from(may_be_replayed);
        Subject {
            recipient: client_id.as_str(),
            session: self.sessions.of(client_id),
            retain: retain.filter(|_| !is_integration(client_id.as_str())),
            copies: shared + own,
        }
    }

    fn own_outcome(&self, client_id: &ClientId, fates: &Fates, evidence: &Evidence<'_>) -> Outcome {
        let copy = match self.own_copy(client_id) {
            Ok(Some(copy)) => copy,
            Ok(None) => return Outcome::NoLocal,
            Err(gap) => return gap.into(),
        };
        let subject = self.subject(client_id, Some(copy.retain));
        match copy.queue.map(|queue| fates.queues.get(&queue)) {
            Some(Some(fate)) => evidence.queued(subject, fate),
            Some(None) => Gap::NotRecorded.into(),
            None => evidence.unqueued(subject, copy.qos, copy.session),
        }
    }

    /// Returns the member that got the copy, if any. `member` is any subscription of the group.
    fn group_outcome(
        &self,
        member: &Subscription,
        fate: &GroupFate,
        evidence: &Evidence<'_>,
    ) -> (Option<ClientId>, Outcome) {
        let (recipient, session) = (member.filter.as_str(), self.sessions.of(&member.client_id));
        let dropped = evidence.exception(Subject { recipient, session, retain: None, copies: 1 });
        match (fate, dropped) {
            (GroupFate::Unassigned(QueueFate::Waiting), _) => (None, Outcome::Backlogged),
            (GroupFate::Unassigned(QueueFate::Dropped { reason, .. }), _) => {
                (None, Outcome::Dropped(*reason))
            }
            (_, Some(dropped)) => (None, dropped),
            (GroupFate::Unassigned(QueueFate::Unknown(gap)), None) => (None, (*gap).into()),
            (GroupFate::Member(holder, fate), None) => {
                let outcome = evidence.queued(self.subject(holder, None), fate);
                // A cluster names the member of such a copy only if it was sent.
                let was_sent = evidence.is_cluster
                    && matches!(fate, QueueFate::Dropped { reason: DropReason::SessionEnded, .. });
                (Some(holder.clone()), if was_sent { Outcome::Unacknowledged } else { outcome })
            }
            (GroupFate::Unqueued | GroupFate::Unassigned(QueueFate::Consumed { .. }), None) => {
                self.unqueued_group_outcome(recipient, evidence)
            }
        }
    }

    fn unqueued_group_outcome(
        &self,
        group: &str,
        evidence: &Evidence<'_>,
    ) -> (Option<ClientId>, Outcome) {
        let takers = match evidence.takers(group) {
            Ok(takers) => takers,
            Err(outcome) => return (None, outcome),
        };
        let attempts = takers.into_iter().map(|(taker, noted)| {
            let member = self.subscriptions(&taker).iter().find(|it| it.filter.as_str() == group);
            // A later member's QoS is not known. The lowest one claims no acknowledgement.
            let qos = member.and_then(|it| it.row.value()).map(|row| self.delivery(row).qos);
            let qos = qos.unwrap_or(QoS::AtMostOnce);
            let outcome = evidence.taken(self.subject(&taker, None), qos, &noted);
            // Within a page, the members that gave the copy back came first.
            ((noted.stretch, noted.page, outcome != Outcome::Unacknowledged), taker, outcome)
        });
        match attempts.max_by_key(|(order, ..)| *order) {
            Some((_, taker, outcome)) => (Some(taker), outcome),
            None => (None, Gap::NotRecorded.into()),
        }
    }
}

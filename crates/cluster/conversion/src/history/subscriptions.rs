//! The subscriptions at every position of the tail.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::{Delivery, QoS, SubscriptionOptions};
use sluice_routing::SubscriptionRow;
use sluice_storage::{
    GroupId, Incarnation, LogOffset, MessageRef, QueueKey, Row, Table, is_integration,
};
use sluice_topic_index::Trie;

use super::tables::Tables;

/// A subscription with one set of options.
struct Version {
    queue: QueueKey,
    incarnation: Incarnation,
    options: SubscriptionOptions,
    positions: Range<LogOffset>,
}

pub(crate) struct Group {
    pub(crate) filter: Arc<str>,
    /// The queues of the persistent sessions that are subscribed at the end of the tail.
    pub(crate) members: BTreeSet<QueueKey>,
    /// The positions at which each member was subscribed.
    memberships: Vec<Range<LogOffset>>,
}

impl Group {
    pub(crate) fn is_application(&self) -> bool {
        self.members.iter().any(QueueKey::is_application)
    }
}

/// How one session receives a message.
pub(super) type Match = (Incarnation, Delivery, BTreeSet<u32>);

pub(super) struct Subscriptions {
    plain: Trie<usize, Version>,
    shared: Trie<GroupId, ()>,
    groups: HashMap<GroupId, Group>,
    ended_members: BTreeSet<(QueueKey, Incarnation)>,
}

impl Subscriptions {
    /// Applies the subscription rows of the tail to `tables`, whose sessions must be complete.
    pub(super) fn new(tables: &mut Tables, tail: Vec<(LogOffset, Row)>) -> Self {
        let mut all = Self {
            plain: Trie::new(),
            shared: Trie::new(),
            groups: HashMap::new(),
            ended_members: BTreeSet::new(),
        };
        for (position, row) in tail {
            let Some(row) = resolve(tables, position, row) else { continue };
            if let Some((since, Some(replaced))) = tables.get(row.table, &row.key) {
                all.add(tables, &row.key, replaced, since..position);
            }
            tables.set(position, row);
        }
        for (key, since, value) in tables.rows(Table::Subscriptions) {
            if let Some(value) = value {
                all.add(tables, key, value, since..LogOffset::MAX);
            }
        }
        all
    }

    fn add(&mut self, tables: &Tables, key: &[u8], value: &[u8], positions: Range<LogOffset>) {
        let Ok((client_id, filter)) = SubscriptionRow::parse_key(key) else { return };
        let Ok(SubscriptionRow { options, incarnation, .. }) = SubscriptionRow::decode(value)
        else {
            return;
        };
        let session = tables.session(&client_id).filter(|known| known.incarnation == incarnation);
        if session.is_none() && filter.is_shared() {
            let queue = |is_application| (QueueKey::of(&client_id, is_application), incarnation);
            self.ended_members.extend([false, true].map(queue));
        }
        let session = session.filter(|known| known.has_queue);
        let queue = session.map(|session| QueueKey::of(&client_id, session.is_application));
        if filter.is_shared() {
            let id = GroupId::of(filter.as_str());
            self.shared.insert(filter.plain(), id, ());
            let group = self.groups.entry(id).or_insert_with(|| Group {
                filter: filter.to_arc_str(),
                members: BTreeSet::new(),
                memberships: Vec::new(),
            });
            group.members.extend(queue.filter(|_| positions.end == LogOffset::MAX));
            group.memberships.push(positions);
        } else if let Some(queue) = queue {
            let version = Version { queue, incarnation, options, positions };
            self.plain.insert(filter.to_arc_str(), self.plain.len(), version);
        }
    }

    /// The persistent sessions that get the message through subscriptions that are not shared.
    pub(super) fn sessions(
        &self,
        position: LogOffset,
        message: &MessageRef,
    ) -> BTreeMap<QueueKey, Match> {
        let (view, publisher) = (message.view(), &message.batch().publisher().client_id);
        let mut matches = BTreeMap::new();
        self.plain.matches(view.topic, &mut |subscriber| {
            let Version { queue, incarnation, options, positions } = &subscriber.entry;
            let is_own = options.excludes(|| queue.client() == Some(publisher));
            if is_own || !positions.contains(&position) {
                return;
            }
            // An integration reads even QoS 0 messages from its queue.
            let qos = if is_integration(queue.name()) { QoS::AtLeastOnce } else { QoS::AtMostOnce };
            let least = (*incarnation, Delivery { qos, retain: false }, BTreeSet::new());
            let (_, delivery, ids) = matches.entry(queue.clone()).or_insert(least);
            *delivery = delivery.merge(options.delivery(view.qos, view.retain));
            ids.extend(options.subscription_id);
        });
        matches
    }

    pub(super) fn matching_groups(&self, position: LogOffset, topic: &str) -> Vec<GroupId> {
        let mut matches = Vec::new();
        self.shared.matches(topic, &mut |group| matches.push(group.key));
        matches.retain(|id| self.groups[id].memberships.iter().any(|at| at.contains(&position)));
        matches
    }

    /// The queues of members whose sessions have ended. Their kind is unknown, so both are listed.
    pub(super) fn ended_members(&self) -> &BTreeSet<(QueueKey, Incarnation)> {
        &self.ended_members
    }

    /// Includes the groups whose last member has left in the tail.
    pub(super) fn groups(&self) -> &HashMap<GroupId, Group> {
        &self.groups
    }
}

/// Returns `None` if the row has no effect. The sessions' topic is ahead of the tail, so this knows
/// only the last connection of each client, and not the one at `position`.
fn resolve(tables: &Tables, position: LogOffset, row: Row) -> Option<Row> {
    if tables.is_saved(position, &row) {
        return None;
    }
    let Some(value) = &row.value else { return Some(row) };
    let (client_id, _) = SubscriptionRow::parse_key(&row.key).ok()?;
    let session = tables.session(&client_id);
    let is_late = session.zip(SubscriptionRow::epoch(value)).is_some_and(|(session, epoch)| {
        epoch < session.epoch && session.epoch.claim_offset() < position
    });
    let incarnation = |value: &Bytes| Some(SubscriptionRow::decode(value).ok()?.incarnation);
    let holder = tables.get(row.table, &row.key).and_then(|(_, value)| incarnation(value?));
    let deleted = SubscriptionRow::deleted_incarnation(value);
    if is_late || Some(deleted.or_else(|| incarnation(value))?) < holder {
        return None;
    }
    Some(if deleted.is_some() { Row { value: None, ..row } } else { row })
}

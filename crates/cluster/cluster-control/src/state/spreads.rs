//! Which shared groups are spread over several queue partitions, and since when
//! (docs/decisions/049).

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_storage::cluster::hash_name;
use sluice_storage::{LogOffset, Row, Table, part_name};

use crate::record::Spread;

/// The saved state has all spreads, and must fit into one record.
const MAX_BYTES: usize = 64 << 10;
/// An upper bound for the fixed fields of an entry.
const ENTRY_BYTES: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    spread: Spread,
    /// The number of queue partitions at `since`.
    partitions: u32,
    since: LogOffset,
    until: Option<LogOffset>,
}

impl Entry {
    fn applies_to(&self, group: &TopicFilter) -> bool {
        self.spread.filter == group.as_str() || self.spread.filter == group.plain()
    }

    fn parts(&self) -> u32 {
        self.spread.parts.min(self.partitions)
    }

    /// A node tends to own neighbouring partitions, so the parts lie as far apart as possible.
    fn name(&self, group: &TopicFilter, part: u32) -> Arc<str> {
        part_name(group.as_str(), part * self.partitions / self.parts(), self.since.get())
    }

    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.spread.filter.len()
    }
}

/// Oldest first. An entry that has ended stays while there is room, because the history looks for
/// past messages in its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spreads(Vec<Entry>);

impl Spreads {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The group or part that gets a message which is matched at this control position.
    pub fn target(&self, group: &TopicFilter, publisher: &ClientId, at: LogOffset) -> Arc<str> {
        let is_valid = |it: &Entry| it.since <= at && it.until.is_none_or(|until| at < until);
        match self.0.iter().find(|entry| is_valid(entry) && entry.applies_to(group)) {
            Some(entry) => {
                let part = hash_name(publisher.as_str()) % u64::from(entry.parts());
                entry.name(group, part as u32)
            }
            None => group.to_arc_str(),
        }
    }

    /// All parts in which the group may have messages. A definition is deleted only while its groups
    /// have no members, but a SUBSCRIBE can overtake that, so the last one that has ended counts too.
    pub fn parts(&self, group: &TopicFilter) -> Vec<Arc<str>> {
        let entries = || self.0.iter().filter(|entry| entry.applies_to(group));
        let last_end = entries().filter_map(|entry| entry.until).max();
        let recent = entries().filter(|entry| entry.until.is_none() || entry.until == last_end);
        recent.flat_map(|it| (0..it.parts()).map(|part| it.name(group, part))).collect()
    }

    /// Where the newest spread of a group begins, or of any group.
    pub fn since(&self, group: Option<&TopicFilter>) -> LogOffset {
        let newest = self.0.iter().rfind(|it| group.is_none_or(|group| it.applies_to(group)));
        newest.map_or(LogOffset::ZERO, |entry| entry.since)
    }

    /// Those that have not ended.
    pub fn current(&self) -> impl Iterator<Item = &Spread> {
        self.0.iter().filter(|entry| entry.until.is_none()).map(|entry| &entry.spread)
    }

    /// Returns whether the record counts. No dispatcher starts below `floor`.
    pub(super) fn apply(
        &mut self,
        spread: &Spread,
        position: LogOffset,
        partitions: u32,
        floor: LogOffset,
    ) -> bool {
        if spread.parts <= 1 {
            self.end(&spread.share, position);
            return true;
        }
        if self.current().any(|current| current.share == spread.share) {
            return true;
        }
        self.0.push(Entry { spread: spread.clone(), partitions, since: position, until: None });
        while self.0.iter().map(Entry::bytes).sum::<usize>() > MAX_BYTES {
            let is_past = |entry: &Entry| entry.until.is_some_and(|until| until <= floor);
            let Some(oldest) = self.0.iter().position(is_past) else {
                self.0.pop();
                return false;
            };
            self.0.remove(oldest);
        }
        true
    }

    /// The spreads that these rows end.
    pub(super) fn ended_by(&self, rows: &[Row]) -> Vec<Bytes> {
        let deletions = rows.iter().filter(|it| it.table == Table::Settings && it.value.is_none());
        let keys = deletions.map(|row| &row.key);
        keys.filter(|key| self.current().any(|spread| spread.share == **key)).cloned().collect()
    }

    pub(super) fn end(&mut self, share: &Bytes, position: LogOffset) {
        for entry in self.0.iter_mut().filter(|entry| entry.spread.share == *share) {
            entry.until.get_or_insert(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use sluice_cluster_services::Layout;
    use sluice_storage::without_part;

    use super::*;

    fn spread(filter: &str, parts: u32) -> Spread {
        Spread { share: filter.to_owned().into(), filter: filter.into(), parts }
    }

    fn targets(spreads: &Spreads, group: &TopicFilter, at: u64) -> BTreeSet<Arc<str>> {
        let publishers = (0..500).map(|number| ClientId::new(&number.to_string()));
        publishers.map(|id| spreads.target(group, &id, LogOffset::new(at))).collect()
    }

    #[test]
    fn parts_have_partitions_of_their_own_and_stay_there_when_the_cluster_grows() {
        let group = TopicFilter::new("$share/g/t").unwrap();
        for (parts, queue) in (2..=20).flat_map(|parts| [(parts, 2), (parts, 12)]) {
            let mut spreads = Spreads::default();
            spreads.apply(&spread("t", parts), LogOffset::new(5), queue, LogOffset::ZERO);
            let names = targets(&spreads, &group, 5);
            assert_eq!(names, spreads.parts(&group).into_iter().collect());
            let (layout, grown) = (Layout { publish: 1, queue }, Layout { publish: 1, queue: 36 });
            let logs = BTreeSet::from_iter(names.iter().map(|it| layout.queue_log_of_name(it)));
            assert_eq!(logs.len() as u32, parts.min(queue));
            for name in &names {
                assert_eq!(without_part(name), group.as_str());
                let parent = layout.parent_of(grown.queue_log_of_name(name));
                assert_eq!(parent, layout.queue_log_of_name(name));
            }
        }
    }

    #[test]
    fn the_oldest_spread_at_the_position_of_a_message_decides() {
        let (group, mut spreads) = (TopicFilter::new("$share/g/t").unwrap(), Spreads::default());
        let records = [(10, "t", 3), (20, "$share/g/t", 4), (25, "t", 5), (30, "t", 1)];
        for (at, filter, parts) in records {
            assert!(spreads.apply(&spread(filter, parts), LogOffset::new(at), 12, LogOffset::ZERO));
        }
        let counts = [9, 10, 29, 30].map(|at| targets(&spreads, &group, at).len());
        assert_eq!(counts, [1, 3, 3, 4]);
        assert_eq!(spreads.parts(&group).len(), 3 + 4);
    }

    #[test]
    fn only_spreads_that_no_dispatcher_needs_make_room() {
        let (mut spreads, at) = (Spreads::default(), LogOffset::new);
        let large = |name: &str| spread(&name.repeat(MAX_BYTES / 2), 2);
        assert!(spreads.apply(&large("a"), at(1), 12, at(0)));
        spreads.end(&large("a").share, at(2));
        assert!(!spreads.apply(&large("b"), at(3), 12, at(1)));
        assert!(spreads.apply(&large("b"), at(4), 12, at(2)));
        assert_eq!(spreads.0.len(), 1);
    }
}

//! Decides where a source continues in each partition, and accounts for the records that it has not
//! read. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use rdkafka::error::RDKafkaErrorCode;

use super::offsets::Offsets;
use crate::{Lag, Start, Starts};

/// What Kafka has said about the topics of a source.
#[derive(Default)]
pub(super) struct Survey {
    /// The topics that cannot be read. The other fields leave them out.
    pub(super) failed: BTreeMap<String, RDKafkaErrorCode>,
    pub(super) committed: Offsets,
    pub(super) oldest: Offsets,
    /// The first record since [`Start::since_ms`], in the topics without committed offsets.
    pub(super) first_new: Offsets,
    /// Where an open transaction begins, and otherwise the end.
    pub(super) stable: Offsets,
    pub(super) ends: Offsets,
}

impl Survey {
    pub(super) fn has_committed(&self, topic: &str) -> bool {
        self.committed.keys().any(|(known, _)| known == topic)
    }

    fn topics(&self) -> BTreeSet<String> {
        self.ends.keys().map(|(topic, _)| topic.clone()).collect()
    }

    fn partitions(&self) -> BTreeSet<(String, i32)> {
        self.ends.keys().cloned().collect()
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    /// A topic without an entry is read from its beginning.
    pub(super) starts: Starts,
    /// The partitions that existed when the current reader joined the group.
    pub(super) subscribed: Option<BTreeSet<(String, i32)>>,
    /// The reader must join again, because the partitions have changed.
    pub(super) must_rejoin: bool,
    /// The offsets below which all records have been published or counted.
    pub(super) reached: Offsets,
    previous: Survey,
    lost: u64,
    last_loss: Option<String>,
}

impl Ledger {
    pub(super) fn new(starts: Starts) -> Self {
        Self { starts, ..Self::default() }
    }

    /// Takes the next survey. The other methods refer to the newest.
    pub(super) fn update(&mut self, survey: Survey) -> Lag {
        let gone = self.previous.topics().into_iter().filter(|it| self.was_deleted(it, &survey));
        for topic in gone.collect::<Vec<_>>() {
            let ends = self.previous.ends.iter().filter(|((of, _), _)| *of == topic);
            let unread = ends.map(|(key, end)| distance(self.reached.get(key).unwrap_or(end), end));
            self.lose(unread.sum(), &topic);
            self.reached.retain(|(of, _), _| *of != topic);
            self.must_rejoin = true;
            self.starts.remove(&topic);
        }
        self.must_rejoin |= self.subscribed.as_ref().is_some_and(|old| *old != survey.partitions());
        let before = std::mem::replace(&mut self.previous, survey);
        for (key, next) in self.next() {
            self.reached.entry(key).and_modify(|old| *old = next.max(*old)).or_insert(next);
        }
        self.lag(&before)
    }

    /// Kafka deletes a group's offsets with their topic. They also expire, but not while the group
    /// has a member.
    fn was_deleted(&self, topic: &str, survey: &Survey) -> bool {
        if let Some(code) = survey.failed.get(topic) {
            return is_missing(*code);
        }
        let has_shrunk = survey.ends.iter().any(|(key, end)| {
            key.0 == topic && self.previous.ends.get(key).is_some_and(|before| end < before)
        });
        let was_read = self.subscribed.is_some() && self.previous.has_committed(topic);
        !survey.has_committed(topic) && (has_shrunk || was_read)
    }

    /// The offset of the next record that is due in each partition, even if Kafka has deleted it.
    pub(super) fn next(&self) -> Offsets {
        let survey = &self.previous;
        let known = BTreeSet::from_iter(survey.committed.keys().map(|(topic, _)| topic));
        let next = survey.ends.iter().filter_map(|(key, end)| {
            let first_new = survey.first_new.get(key).copied();
            let next = match self.starts.get(&key.0).filter(|_| !known.contains(&key.0)) {
                None => survey.committed.get(key).copied(),
                Some(Start { offsets: None, .. }) => first_new.or(survey.stable.get(key).copied()),
                Some(Start { offsets: Some(offsets), .. }) => {
                    offsets.get(&key.1).map(|start| first_new.unwrap_or(*start).min(*start))
                }
            };
            // An offset beyond the end belongs to an earlier topic with this name.
            let next = next.filter(|next| next <= end).or(survey.oldest.get(key).copied())?;
            Some((key.clone(), next))
        });
        next.collect()
    }

    /// The offsets at which reading continues, except for those that are committed.
    pub(super) fn continuation(&self) -> Offsets {
        let mut next = self.next();
        for (key, next) in &mut next {
            *next = self.previous.oldest.get(key).map_or(*next, |oldest| *oldest.max(next));
        }
        next.retain(|key, next| self.previous.committed.get(key) != Some(next));
        next
    }

    /// Counts the deleted records, once the [continuation](Self::continuation) is committed.
    pub(super) fn pass_deleted(&mut self) {
        for (key, next) in self.next() {
            let oldest = self.previous.oldest.get(&key).copied().unwrap_or(next);
            self.lose(distance(self.reached.get(&key).unwrap_or(&next), &oldest), &key.0);
            self.reached.insert(key.clone(), next.max(oldest));
            self.previous.committed.insert(key, next.max(oldest));
        }
    }

    pub(super) fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    /// Returns the topics for a new reader.
    pub(super) fn subscribe(&mut self) -> BTreeSet<String> {
        (self.subscribed, self.must_rejoin) = (Some(self.previous.partitions()), false);
        self.previous.topics()
    }

    fn lose(&mut self, records: u64, topic: &str) {
        if records > 0 {
            let text = "Kafka no longer had records that the source had not read";
            tracing::warn!(topic, records, "{text}");
            self.lost += records;
            self.last_loss = Some(format!("{text}, in the topic {topic}"));
        }
    }

    fn lag(&self, before: &Survey) -> Lag {
        let (survey, mut lag) = (&self.previous, Lag::default());
        let mut held = BTreeMap::<&str, u64>::new();
        for (key, next) in self.next() {
            lag.positions.entry(key.0.clone()).or_default().insert(key.1, next);
            let (Some(oldest), Some((key, end))) =
                (survey.oldest.get(&key), survey.ends.get_key_value(&key))
            else {
                continue;
            };
            lag.deleted += distance(&next, oldest);
            lag.waiting += distance(oldest.max(&next), end);
            // Most transactions end before the next survey.
            if let Some(stable) = survey.stable.get(key).filter(|stable| *stable < end)
                && before.stable.get(key) == Some(stable)
                && before.ends.get(key) > Some(stable)
            {
                *held.entry(&key.0).or_default() += distance(stable, end);
            }
        }
        lag.notices.extend(held.iter().map(|(topic, records)| {
            format!("an open transaction holds up records in the topic {topic}: {records}")
        }));
        for (topic, code) in &survey.failed {
            match is_missing(*code) {
                true => lag.notices.push(format!("the topic {topic} does not exist")),
                false => lag.error = Some(format!("{topic}: {code}")),
            }
        }
        lag.notices.extend(self.last_loss.clone());
        lag
    }
}

pub(super) fn is_missing(code: RDKafkaErrorCode) -> bool {
    matches!(
        code,
        RDKafkaErrorCode::UnknownTopicOrPartition
            | RDKafkaErrorCode::UnknownTopicId
            | RDKafkaErrorCode::UnknownTopic
            | RDKafkaErrorCode::UnknownPartition
    )
}

fn distance(from: &i64, to: &i64) -> u64 {
    u64::try_from(to - from).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: impl Into<Option<i64>>) -> Offsets {
        Offsets::from_iter(offset.into().map(|offset| (("t".to_owned(), 0), offset)))
    }

    fn survey(committed: Option<i64>, oldest: i64, first_new: Option<i64>, end: i64) -> Survey {
        let (committed, oldest, first_new) = (at(committed), at(oldest), at(first_new));
        Survey { committed, oldest, first_new, stable: at(end), ends: at(end), ..Survey::default() }
    }

    fn ledger(start: Option<i64>) -> Ledger {
        let start = Start { offsets: start.map(|offset| [(0, offset)].into()), since_ms: Some(1) };
        Ledger::new([("t".to_owned(), start)].into())
    }

    /// INT-9: the source was created at the offset `start`, and has read up to `committed`.
    #[test]
    fn each_record_since_the_start_is_read_waiting_or_lost() {
        const END: i64 = 6;
        for (start, oldest) in (0..=END).flat_map(|start| (0..=END).map(move |it| (start, it))) {
            for committed in (start..=END).map(Some).chain([None]) {
                // The producer's clock is right, or behind.
                for first_new in [Some(start.max(oldest)).filter(|it| *it < END), None] {
                    let mut ledger = ledger(Some(start));
                    let lag = ledger.update(survey(committed, oldest, first_new, END));
                    let due = committed.unwrap_or(start);
                    assert_eq!(lag.waiting + lag.deleted, (END - due) as u64);
                    let next = Some(due.max(oldest));
                    assert_eq!(ledger.continuation(), at(next.filter(|_| next != committed)));
                    ledger.pass_deleted();
                    ledger.pass_deleted();
                    assert_eq!(ledger.take_lost(), lag.deleted);
                }
            }
        }
    }

    #[test]
    fn a_topic_that_was_recreated_unseen_is_read_from_its_beginning() {
        for (committed, first_new, end) in [(None, Some(0), 9), (None, None, 3), (Some(7), None, 3)]
        {
            let mut ledger = ledger(Some(5));
            ledger.update(survey(committed, 0, first_new, end));
            assert_eq!(ledger.continuation(), at(0));
        }
    }

    #[test]
    fn without_an_answer_from_kafka_the_time_decides() {
        for (first_new, next) in [(Some(4), 4), (None, 9)] {
            let mut ledger = ledger(None);
            ledger.update(survey(None, 0, first_new, 9));
            assert_eq!(ledger.continuation(), at(next));
        }
    }
}

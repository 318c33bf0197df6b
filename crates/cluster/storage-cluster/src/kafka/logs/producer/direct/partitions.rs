//! Which batches go to which broker. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kafka_protocol::records::Compression;
use sluice_cluster_services::LogId;

use super::batch::{Answer, Batches, ProducerId};
use super::config::Address;
use crate::kafka::logs::producer::appends::Appends;
use crate::kafka::logs::producer::backlog::Backlog;

/// Only a request with a single batch is larger.
const MAX_REQUEST_BYTES: usize = 4 << 20;

pub(super) struct Leader {
    pub(super) address: Address,
    /// Protects against a broker with outdated knowledge. `None` once this leader has failed,
    /// because epochs begin anew if Kafka loses its data.
    pub(super) epoch: Option<i32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Ready,
    InFlight,
    /// The last attempt has failed. Waiting for a lookup is also the pause before the next one.
    AwaitingLookup,
}

struct Partition {
    leader: Leader,
    batches: Batches,
    phase: Phase,
    /// The number of the last request that had a batch of this log.
    last_request: u64,
}

#[derive(Default)]
pub(super) struct Partitions {
    by_log: BTreeMap<LogId, Partition>,
    newest_id: Option<ProducerId>,
    requests: u64,
}

impl Partitions {
    pub(super) fn leaders(&self) -> BTreeSet<&Address> {
        self.by_log.values().map(|partition| &partition.leader.address).collect()
    }

    pub(super) fn leads_any(&self, broker: &Address) -> bool {
        self.by_log.values().any(|partition| partition.leader.address == *broker)
    }

    pub(super) fn is_led_by(&self, log: LogId, broker: &Address) -> bool {
        self.by_log.get(&log).is_some_and(|partition| partition.leader.address == *broker)
    }

    pub(super) fn needs_id(&self) -> bool {
        self.newest_id.is_none_or(|id| self.by_log.values().any(|it| it.batches.has_spent(id)))
    }

    pub(super) fn needs_lookup(&self) -> bool {
        self.needs_id() || self.by_log.values().any(|it| it.phase == Phase::AwaitingLookup)
    }

    /// Takes the result of a lookup. A log that has no leader now keeps its last one.
    pub(super) fn update(&mut self, leaders: Vec<(LogId, Leader)>, id: Option<ProducerId>) {
        self.newest_id = id.or(self.newest_id);
        for (log, leader) in leaders {
            match self.by_log.get_mut(&log) {
                Some(known) if leader.epoch < known.leader.epoch => {}
                Some(known) => known.leader = leader,
                None => {
                    let (batches, phase) = (Batches::default(), Phase::Ready);
                    self.by_log.insert(log, Partition { leader, batches, phase, last_request: 0 });
                }
            }
        }
        for partition in self.by_log.values_mut().filter(|it| it.phase == Phase::AwaitingLookup) {
            partition.phase = Phase::Ready;
        }
    }

    /// Notes that a broker cannot be reached.
    pub(super) fn suspect(&mut self, broker: &Address) {
        for partition in self.by_log.values_mut().filter(|it| it.leader.address == *broker) {
            partition.leader.epoch = None;
        }
    }

    /// The batches of a broker's next request. Each needs [`Self::settle`].
    pub(super) fn take(
        &mut self,
        broker: &Address,
        backlog: &Backlog,
        compression: Compression,
    ) -> Vec<(LogId, Bytes)> {
        let Some(newest_id) = self.newest_id else { return Vec::new() };
        let waiting = backlog.logs_where(Appends::can_send);
        let mut due: Vec<_> = (self.by_log.iter_mut())
            .filter(|(log, it)| it.batches.has_batch() || waiting.binary_search(log).is_ok())
            .filter(|(_, it)| it.phase == Phase::Ready && it.leader.address == *broker)
            .collect();
        due.sort_by_key(|(_, partition)| partition.last_request);
        self.requests += 1;
        let (mut request, mut bytes) = (Vec::new(), 0);
        for (&log, partition) in due {
            if let Some(taken) = backlog.take(log) {
                let admitted = (taken.records.into_iter().enumerate())
                    .filter(|(index, (writer, record))| backlog.admit(log, *index, writer, record))
                    .map(|(index, (_, record))| (index, record));
                partition.batches.begin(admitted.collect());
            }
            let Some(batch) = partition.batches.encoded(log, newest_id, compression) else {
                continue;
            };
            bytes += batch.len();
            if bytes > MAX_REQUEST_BYTES && !request.is_empty() {
                break;
            }
            (partition.phase, partition.last_request) = (Phase::InFlight, self.requests);
            request.push((log, batch));
        }
        request
    }

    pub(super) fn settle(
        &mut self,
        log: LogId,
        broker: &Address,
        answer: Answer,
        backlog: &Backlog,
    ) {
        let partition = self.by_log.get_mut(&log).expect("a log is never forgotten");
        partition.phase = Phase::Ready;
        match partition.batches.settle(log, answer) {
            Some(outcomes) => backlog.answer(log, outcomes),
            None if partition.leader.address != *broker => backlog.wake(),
            None => (partition.phase, partition.leader.epoch) = (Phase::AwaitingLookup, None),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sluice_cluster_services::{NewRecord, Topic};

    use super::*;
    use crate::{KafkaConfig, KafkaSettings};

    fn leader(port: u16, epoch: i32) -> Leader {
        Leader { address: Address::new("kafka", port), epoch: Some(epoch) }
    }

    /// INV-5.
    #[test]
    fn logs_take_turns_in_requests_of_limited_size() {
        let settings = KafkaSettings::new(KafkaConfig::default());
        let backlog = Arc::new(Backlog::new(&settings, 1, Arc::default()));
        let logs = (0..6).map(|partition| Topic::Queue.partition(partition));
        let (mut partitions, broker) = (Partitions::default(), leader(1, 0).address);
        let id = Some(ProducerId { id: 1, epoch: 0 });
        partitions.update(logs.clone().map(|log| (log, leader(1, 0))).collect(), id);
        for log in logs.clone().chain(logs) {
            backlog.writer(log).append(NewRecord::new(vec![0; 1_000_000]), Box::new(drop));
        }
        for (offset, expected) in (0..).zip([[0, 1, 2, 3], [4, 5, 0, 1], [2, 3, 4, 5]]) {
            let request = partitions.take(&broker, &backlog, Compression::None);
            assert!(request.iter().map(|(log, _)| log.partition).eq(expected));
            for (log, _) in request {
                partitions.settle(log, &broker, Ok(offset), &backlog);
            }
        }
    }

    #[test]
    fn an_older_leader_replaces_only_one_that_has_failed() {
        let (mut partitions, log) = (Partitions::default(), LogId::CONTROL);
        partitions.update(vec![(log, leader(2, 5)), (log, leader(1, 4))], None);
        assert!(partitions.is_led_by(log, &leader(2, 5).address));
        partitions.suspect(&leader(2, 5).address);
        partitions.update(vec![(log, leader(1, 0))], None);
        assert!(partitions.is_led_by(log, &leader(1, 0).address));
    }
}

//! Replays a queue log up to its first gap, and collects the payloads of that state.

use std::collections::VecDeque;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use sluice_cluster_control::salvage::last_intact_state;
use sluice_cluster_control::{Checkpoint, Control};
use sluice_cluster_services::{LogId, LogReader, Read, ReadFrom, Record, RecordNumber, Topic};
use sluice_storage::{LogOffset, StorageError};

use super::spool::Spool;
use crate::codec::{self, decode_message, encode_message};
use crate::effects::Output;
use crate::owner::shelf_name;
use crate::partition::Partition;
use crate::payloads::PayloadId;
use crate::record::Header;

/// The records of a log, up to its end at the start of the scan.
pub(super) struct Scan {
    reader: Box<dyn LogReader>,
    end: RecordNumber,
    unread: VecDeque<Record>,
}

impl Scan {
    pub(super) async fn open(
        control: &Control,
        log: LogId,
        after: Option<LogOffset>,
    ) -> Result<Self, StorageError> {
        let logs = &control.services().logs;
        let bounds = logs.bounds(log).await?;
        let reader =
            logs.reader(log, after.map_or(ReadFrom::Number(bounds.first), ReadFrom::After));
        Ok(Self { reader, end: bounds.end, unread: VecDeque::new() })
    }

    pub(super) async fn next(&mut self) -> Result<Option<Record>, StorageError> {
        while self.unread.is_empty() && self.reader.next_number() < self.end {
            let Read::Records(records) = self.reader.next().await? else {
                return Err(StorageError::Unavailable("a log has changed meanwhile".into()));
            };
            self.unread = records.into();
        }
        Ok(self.unread.pop_front())
    }
}

/// The logs that `log` was split from, oldest first.
pub(super) fn ancestors(control: &Control, log: LogId) -> Vec<LogId> {
    let parents = control.past_layouts().into_iter().map(|past| past.layout.parent_of(log));
    let mut parents: Vec<_> = parents.filter(|parent| *parent != log).collect();
    parents.dedup();
    parents
}

/// The newest intact state of the queues of `log`, which can be from before a split.
async fn earlier_state(control: &Control, log: LogId) -> Result<Partition, StorageError> {
    let (layout, has_grown) = (control.layout(), !control.past_layouts().is_empty());
    for source in ancestors(control, log).into_iter().chain([log]).rev() {
        let accept = |bytes: Bytes| {
            let mut state = Partition::decode(&bytes).ok()?;
            if has_grown {
                state.split(log, LogOffset::ZERO, layout, log);
            }
            // After the split, an ancestor has none of these queues.
            (source == log || state.payloads().len() > 0).then_some(state)
        };
        let chunks = layout.checkpoint_log(source).expect("a queue log has a worker");
        if let Some(state) = last_intact_state(&*control.services().logs, chunks, accept).await? {
            return Ok(state);
        }
    }
    Ok(Partition::default())
}

pub(super) struct Replay<'a> {
    /// If not, the state is an earlier or an empty one, and the whole log is the tail.
    pub has_checkpoint: bool,
    pub state: Partition,
    pub payloads: Spool<'a>,
    pub tail: Scan,
}

impl<'a> Replay<'a> {
    pub(super) async fn run(
        control: &Control,
        log: LogId,
        scratch: &'a dyn FileExt,
    ) -> Result<Self, StorageError> {
        let decode = |saved: Checkpoint| Ok((Partition::decode(&saved.state)?, saved.position));
        let (state, position) = match control.load_checkpoint(log).await.and_then(decode) {
            Ok((state, position)) => (state, Some(position)),
            Err(StorageError::Damaged(_)) => (earlier_state(control, log).await?, None),
            Err(error) => return Err(error),
        };
        let (payloads, tail) = (Spool::new(scratch), Scan::open(control, log, position).await?);
        let mut replay = Self { has_checkpoint: position.is_some(), state, payloads, tail };
        if let Some(position) = position {
            replay.apply_until_tail(control, RecordNumber::at(position)).await?;
        }
        replay.read_payload_log(control, log.partition).await?;
        replay.read_cache(control, log.partition).await?;
        Ok(replay)
    }

    async fn apply_until_tail(
        &mut self,
        control: &Control,
        mut last: RecordNumber,
    ) -> Result<(), StorageError> {
        while let Some(record) = self.tail.next().await? {
            last = last.next();
            let writer = codec::decode::<Header>(&record.value)?.0.writer;
            if RecordNumber::at(record.position) != last || writer == control.address() {
                self.tail.unread.push_front(record);
                break;
            }
            let mut output = Output::default();
            self.state.apply(&record, &mut output)?;
            for (id, message) in output.added {
                self.payloads.insert(id, &encode_message(&message))?;
            }
            output.freed.into_iter().for_each(|id| self.payloads.remove(id));
        }
        Ok(())
    }

    async fn read_payload_log(
        &mut self,
        control: &Control,
        partition: u32,
    ) -> Result<(), StorageError> {
        let mut scan = Scan::open(control, Topic::Payload.partition(partition), None).await?;
        while self.payloads.len() < self.state.payloads().len()
            && let Some(Record { key, value, .. }) = scan.next().await?
        {
            let id = PayloadId::from_key(&key).filter(|id| self.state.payloads().contains(*id));
            if let Some(id) = id.filter(|id| !value.is_empty() && !self.payloads.contains(*id)) {
                self.payloads.insert(id, &value)?;
            }
        }
        Ok(())
    }

    /// The cache may still have a payload that is damaged in Kafka.
    async fn read_cache(&mut self, control: &Control, partition: u32) -> Result<(), StorageError> {
        let (cache, shelf) =
            (&control.services().cache, shelf_name(control.incarnation(), partition));
        for id in self.state.payloads().ids() {
            if self.payloads.contains(id) {
                continue;
            }
            let Ok(values) = cache.get(&shelf, vec![id.key()]).await else { break };
            for value in values.iter().flatten().filter(|value| decode_message(value).is_ok()) {
                self.payloads.insert(id, value)?;
            }
        }
        Ok(())
    }
}

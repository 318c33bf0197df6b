//! Applies the control log to this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use sluice_cluster_services::{LogId, LogReader, Read, ReadFrom, Record, RecordNumber};
use sluice_storage::{AppendOutcome, LogOffset, RunId, StorageError};
use sluice_telemetry::metrics;
use tokio::task::coop::consume_budget;

use crate::liveness::{self, FailureDetector};
use crate::losses::{self, GuardedReader};
use crate::record::{Body, ControlRecord, decode};
use crate::row_batches::{RowApplier, Rows};
use crate::run::{Run, Workers, control_position};
use crate::tables::{FED_TABLES, Feed, shard_of};

const LEFT_BEHIND: &str = "the control log no longer contains the next record that this node must \
    read: the node was suspended or cut off from Kafka, or another program has deleted records";

pub(crate) struct ControlReader {
    run: Arc<Run>,
    log: GuardedReader,
    rows: RowApplier,
    detector: FailureDetector,
    has_joined: bool,
}

/// The next records of the control log. Cancel safe: yes.
pub(crate) async fn next_records(log: &mut dyn LogReader) -> Result<Vec<Record>, StorageError> {
    match log.next().await? {
        Read::Records(records) => Ok(records),
        Read::TailLost | Read::Trimmed => Err(StorageError::Damaged(LEFT_BEHIND.into())),
    }
}

pub(crate) struct Decoded {
    pub(crate) position: LogOffset,
    pub(crate) record: ControlRecord,
    /// By the writer's clock.
    pub(crate) time_ms: Option<u64>,
}

pub(crate) fn decode_record(stored: &Record) -> Result<Decoded, StorageError> {
    let offset = RecordNumber::at(stored.position).get() - 1;
    let (record, rest) =
        decode(&stored.value, format_args!("the record at offset {offset} of the control log"))?;
    let time_ms = postcard::take_from_bytes(&rest).ok().map(|(time_ms, _)| time_ms);
    Ok(Decoded { position: stored.position, record, time_ms })
}

impl ControlReader {
    /// Passes the loaded tables to the feed.
    pub(crate) fn new(run: &Arc<Run>, feed: Option<Arc<dyn Feed>>) -> Result<Self, StorageError> {
        let log = GuardedReader::new(run, LogId::CONTROL, ReadFrom::After(run.position()));
        if let Some(feed) = &feed {
            for table in FED_TABLES {
                run.rows.after(table, None, usize::MAX).iter().try_for_each(|it| feed.load(it))?;
            }
            feed.floor(run.floor());
        }
        let detector = FailureDetector::default();
        let rows = RowApplier { run: Arc::clone(run), feed };
        Ok(Self { run: Arc::clone(run), log, rows, detector, has_joined: false })
    }

    pub(crate) fn has_joined(&self) -> bool {
        self.has_joined
    }

    pub(crate) fn next_number(&self) -> RecordNumber {
        self.log.next_number()
    }

    /// Cancel safe: yes.
    pub(crate) async fn next(&mut self) -> Result<Vec<Record>, StorageError> {
        next_records(&mut self.log).await
    }

    /// Reads until the run ends. A node that cannot read on must not keep its clients.
    pub(crate) async fn follow(mut self) {
        loop {
            let applied = match self.log.next().await {
                Ok(Read::Records(records)) => self.apply_all(&records).await,
                Ok(Read::TailLost | Read::Trimmed) => return self.run.rejoin(LEFT_BEHIND),
                Err(error) => Err(error),
            };
            match applied {
                Ok(()) => consume_budget().await,
                Err(StorageError::Fenced) => return self.run.end(),
                Err(error) => return self.run.fence(&error.to_string()),
            }
        }
    }

    /// Returns [`StorageError::Fenced`] at the record that ends this run.
    pub(crate) async fn apply_all(&mut self, records: &[Record]) -> Result<(), StorageError> {
        let (mut own_sequence, mut sharded, has_shards) =
            (None, Vec::new(), self.rows.has_shards());
        for stored in records {
            let decoded = decode_record(stored)?;
            if decoded.record.run == self.run.settings.run {
                own_sequence = own_sequence.max(Some(decoded.record.sequence));
            }
            if let Body::Rows(rows) = &decoded.record.body
                && has_shards
                && let Some(shard) = shard_of(rows)
            {
                sharded.push((shard, decoded));
            } else {
                self.apply_sharded(std::mem::take(&mut sharded)).await?;
                self.apply(decoded)?;
            }
        }
        self.apply_sharded(sharded).await?;
        self.run.advanced.notify_waiters();
        if let Some(sequence) = own_sequence {
            self.run.appender.set_read(sequence, self.run.position());
        }
        Ok(())
    }

    /// Applies consecutive records of rows. The position advances only when all have taken effect.
    async fn apply_sharded(&mut self, records: Vec<(usize, Decoded)>) -> Result<(), StorageError> {
        let (mut batch, mut headers) = (Vec::new(), Vec::new());
        for (shard, Decoded { position, mut record, time_ms }) in records {
            let counts = self.admit(position, &record);
            let rows = match &mut record.body {
                Body::Rows(rows) if counts => std::mem::take(rows),
                _ => Vec::new(),
            };
            batch.push((shard, Rows { position, time_ms, rows }));
            headers.push((position, record, counts));
        }
        let resolved = self.rows.apply_in_shards(batch).await?;
        for ((position, record, counts), rows) in headers.into_iter().zip(resolved) {
            self.advance(position, ControlRecord { body: Body::Rows(rows), ..record }, counts);
        }
        Ok(())
    }

    /// Returns whether the record counts.
    fn admit(&mut self, position: LogOffset, record: &ControlRecord) -> bool {
        let counts = self.run.state.lock().apply(position, record);
        let shows_progress = counts && matches!(record.body, Body::Heartbeat { .. } | Body::Ready);
        self.detector.heard(record.run, shows_progress);
        counts
    }

    fn apply(&mut self, decoded: Decoded) -> Result<(), StorageError> {
        let Decoded { position, mut record, time_ms } = decoded;
        let (run, counts) = (Arc::clone(&self.run), self.admit(position, &record));
        let (is_own, sequence) = (record.run == run.settings.run, record.sequence);
        let mut is_alive = true;
        match &mut record.body {
            Body::Heartbeat { .. } if is_own => {
                self.show_members();
                self.detector.heard_own_heartbeat(&run, sequence);
            }
            Body::Rows(rows) if !counts => rows.clear(),
            Body::Join { layout, .. } if !counts => run.check_layout(*layout)?,
            _ if !counts => {}
            Body::Rows(rows) => {
                *rows = self.rows.apply(Rows { position, time_ms, rows: std::mem::take(rows) })?;
            }
            Body::Heartbeat { progress, unreachable, .. } => {
                liveness::note_progress(&run, record.run, progress);
                run.set_unreachable(record.run, *unreachable);
            }
            Body::Messages(body) => {
                self.rows.feed.iter().try_for_each(|feed| feed.messages(position, body))?;
            }
            Body::Checkpoint(..) => self.raise_floor(),
            // Kafka may have lost a save that was announced before this run loaded the tables.
            Body::Saved(up_to) if self.has_joined => {
                run.unsaved.lock().forget_up_to(up_to.control);
                run.rows.forget_changes_up_to(up_to.control);
                run.retained.forget_up_to(up_to.retained);
            }
            Body::Found { .. }
            | Body::Probe
            | Body::Saved(_)
            | Body::Settle { .. }
            | Body::Seen(_)
            | Body::Spread(_) => {}
            Body::Join { .. }
            | Body::Leave
            | Body::Fail(_)
            | Body::Ready
            | Body::Relieve(_)
            | Body::Lost(_) => is_alive = self.apply_change_of_runs(&record),
        }
        self.advance(position, record, counts);
        if is_alive { Ok(()) } else { Err(StorageError::Fenced) }
    }

    /// Call this once the record has taken effect.
    fn advance(&self, position: LogOffset, record: ControlRecord, counts: bool) {
        let (run, sequence) = (&self.run, record.sequence);
        let is_own = record.run == run.settings.run;
        if !record.body.is_transient() {
            run.unsaved.lock().push(position, record);
        }
        run.position.store(position, Ordering::Release);
        if is_own {
            let stored = AppendOutcome::Stored(control_position(position));
            run.appender.complete(sequence, if counts { stored } else { AppendOutcome::NotStored });
        }
    }

    fn raise_floor(&self) {
        let floor = self.run.state.lock().floor();
        if self.run.floor.fetch_max(floor, Ordering::AcqRel) < floor
            && let Some(feed) = &self.rows.feed
        {
            feed.floor(floor);
        }
    }

    /// Returns `false` if the record ends this run.
    fn apply_change_of_runs(&mut self, record: &ControlRecord) -> bool {
        self.show_workers();
        self.show_members();
        let is_member = self.run.peers.members().is_active(self.run.settings.run);
        self.has_joined |= is_member;
        self.log_change(record);
        if is_member || !self.has_joined {
            return true;
        }
        let excluded =
            |reason: &str| format!("the cluster has excluded this node because {reason}");
        let peers = &self.run.peers;
        match &record.body {
            Body::Leave => {}
            Body::Join { .. } => {
                peers.fence(&excluded("another process has joined under this node's name"));
            }
            Body::Lost(loss) => peers.fence(&excluded(&losses::exit_reason(loss.log))),
            _ => peers.fence_until_restart(&excluded(
                "the other nodes timed out waiting for this node's heartbeats",
            )),
        }
        false
    }

    fn show_workers(&self) {
        let placed: Workers = {
            let state = self.run.state.lock();
            let workers = state.placement().workers();
            workers.filter_map(|(log, run)| Some((log, state.address_of(run)?))).collect()
        };
        self.run.workers.change(|workers| *workers = placed);
    }

    fn show_members(&self) {
        let members = self.run.state.lock().members().clone();
        self.run.peers.set_members(members);
        liveness::show_partitions(&self.run);
    }

    fn log_change(&self, record: &ControlRecord) {
        let members = self.run.peers.members();
        let log = |run: RunId, event: &str| {
            let nodes = members.alive().map(|(node, _)| node).collect::<Vec<_>>().join(" ");
            tracing::info!(node = members.by_run(run).map(|(node, _)| node), nodes, "{event}");
        };
        match &record.body {
            Body::Lost(loss) if losses::is_recent(loss) => {
                metrics::CLUSTER_LOST_TAILS.inc();
                tracing::error!(log = %loss.log, "Kafka has lost records that it had confirmed");
            }
            _ if !self.has_joined => {}
            Body::Join { .. } => log(record.run, "a node has joined the cluster"),
            Body::Leave => log(record.run, "a node has left the cluster"),
            Body::Fail(run) => log(*run, "a node was declared failed"),
            Body::Relieve(run) => {
                log(*run, "moving the partitions of a node that is silent or cut off")
            }
            _ => {}
        }
    }
}

//! Reads a log for its dispatcher, and decides when to write markers and checkpoints.

use std::collections::VecDeque;
use std::future::ready;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join4;
use sluice_cluster_control::{Assignment, Progress};
use sluice_cluster_services::{LogReader, Read, Record};
use sluice_storage::{LogOffset, StorageError};
use sluice_telemetry::{clock, fail_point, metrics};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::completion::{MAX_ROUNDS, complete};
use super::context::Context;
use super::output::Output;
use super::reports::{report, save};
use super::rules::Dispatcher;
use crate::record::{Content, Entry};
use crate::resume::resume;

/// A busy dispatcher saves a checkpoint this often, so that its successor has little to repeat.
const TICK: Duration = Duration::from_secs(1);
/// A dispatcher is busy if its output since the last checkpoint has reached this cost.
const BUSY_COST: usize = 1024;
/// Other dispatchers save this often. An idle one marks its log first, so that the floor can rise.
const QUIET_INTERVAL: Duration = Duration::from_secs(5);
/// One read from a backlog can take minutes to route. After this time, the rest of it waits for a
/// checkpoint that is due, or is left to the next dispatcher.
const MAX_TURN: Duration = Duration::from_millis(250);

/// Routes a log from its newest checkpoint, until the assignment ends or an append fails.
pub(crate) async fn work(node: &Context, assignment: &Assignment) -> Result<(), StorageError> {
    let (control, log) = (&node.control, assignment.log());
    assignment.begin_start();
    // In this order, the checkpoint covers everything that Sluice had deleted from the log.
    let bounds = control.services().logs.bounds(log).await?;
    let checkpoint = control.load_checkpoint(log).await?;
    let (sent, to_complete) = mpsc::channel(MAX_ROUNDS);
    let (stored, to_report) = mpsc::channel(MAX_ROUNDS);
    let (checkpoints, to_save) = mpsc::channel(1);
    let task = ReadingTask {
        node,
        assignment,
        reader: resume(control, log, checkpoint.position, bounds),
        dispatcher: Dispatcher::new(
            node,
            log,
            &checkpoint,
            bounds.end,
            Output::new(node, log, sent),
        )?,
        unrouted: VecDeque::new(),
        marked: LogOffset::ZERO,
        saved_at: Instant::now(),
        unsaved_bytes: 0,
    };
    if task.reader.next_number() >= bounds.end {
        assignment.end_start();
    }
    // When the first stage ends, each of the others finishes its work, and ends too.
    let stages = try_join4(
        task.run(),
        complete(control, to_complete, stored),
        report(node, to_report, checkpoints),
        save(node, log, to_save).map(Ok),
    );
    match stages.await {
        // A dispatcher that another has overtaken simply starts again.
        Ok(_) | Err(StorageError::Fenced) => Ok(()),
        Err(error) => Err(error),
    }
}

struct ReadingTask<'a> {
    node: &'a Context,
    assignment: &'a Assignment,
    reader: Box<dyn LogReader>,
    dispatcher: Dispatcher<'a>,
    /// The rest of the last read.
    unrouted: VecDeque<Record>,
    /// The control position in this dispatcher's last marker.
    marked: LogOffset,
    saved_at: Instant,
    /// The size of the records since the last checkpoint.
    unsaved_bytes: u64,
}

impl ReadingTask<'_> {
    async fn run(mut self) -> Result<(), StorageError> {
        let log = self.assignment.log();
        let mut ticks = interval_at(Instant::now() + TICK, TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let control = self.dispatcher.control_position();
            tokio::select! {
                biased;
                () = self.assignment.stopped() => return self.checkpoint().await,
                _ = ticks.tick() => self.tick().await?,
                due = self.node.tables.will_after(log, control), if self.marked <= control => {
                    self.mark(due).await;
                }
                () = ready(()), if !self.unrouted.is_empty() => self.route().await?,
                read = self.reader.next() => match read? {
                    Read::Records(records) => {
                        self.assignment.end_start();
                        self.unrouted.extend(records);
                        self.route().await?;
                    }
                    // Another dispatcher has saved a later checkpoint.
                    Read::Trimmed | Read::TailLost => return Err(StorageError::Fenced),
                },
            }
        }
    }

    async fn route(&mut self) -> Result<(), StorageError> {
        let started = Instant::now();
        let (mut count, mut bytes) = (0_u64, 0_u64);
        let mut received_at_ms = None;
        while let Some(record) = self.unrouted.pop_front_if(|_| started.elapsed() < MAX_TURN) {
            count += 1;
            bytes += record.value.len() as u64;
            let entry = Entry::decode(&record.value)?;
            if let Content::Publish { messages, .. } | Content::Forward { messages, .. } =
                &entry.content
            {
                received_at_ms = Some(messages.batch.received_at_ms());
            }
            self.dispatcher.process(record.position, entry).await?;
        }
        self.dispatcher.send().await;
        self.unsaved_bytes += bytes;
        fail_point::hit("batch.dispatched");
        metrics::CONSUMED_BATCH_TIME.observe(started.elapsed());

        let unread = self.reader.known_end().get() - self.reader.next_number().get();
        let lag_records = unread + self.unrouted.len() as u64;
        let waiting_since_ms = received_at_ms.filter(|_| lag_records > 0);
        self.assignment.report(Progress {
            lag_records,
            lag_bytes: lag_records * (bytes / count.max(1)),
            lag_ms: waiting_since_ms
                .map_or(0, |since_ms| clock::wall_ms().saturating_sub(since_ms)),
            ..Progress::default()
        });
        Ok(())
    }

    async fn tick(&mut self) -> Result<(), StorageError> {
        let is_due = self.saved_at.elapsed() >= QUIET_INTERVAL;
        if is_due && self.unsaved_bytes == 0 {
            self.mark(self.node.control.position()).await;
        } else if is_due || self.dispatcher.cost_since_checkpoint() >= BUSY_COST {
            self.checkpoint().await?;
        }
        Ok(())
    }

    async fn mark(&mut self, control: LogOffset) {
        self.marked = control;
        self.dispatcher.mark(control).await;
    }

    async fn checkpoint(&mut self) -> Result<(), StorageError> {
        if std::mem::take(&mut self.unsaved_bytes) == 0 {
            return Ok(());
        }
        self.saved_at = Instant::now();
        self.dispatcher.checkpoint().await
    }
}

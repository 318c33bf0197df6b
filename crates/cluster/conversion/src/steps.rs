//! Runs the steps of a conversion.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use sluice_cluster_control::FirstState;
use sluice_cluster_queues::Settings;
use sluice_cluster_services::{Logs, TableWriter};
use sluice_storage::{LogOffset, QueueKey, StorageError, Table};
use sluice_storage_cluster::{ApplicationLogs, Kafka, Redis};
use sluice_telemetry::{Direction, fail_point, record_dropped};
use tokio::time::Instant;

use crate::capacity::Demand;
use crate::checkpoints::{Checkpoints, check_size};
use crate::format_1::commit::Commit;
use crate::history::{Destination, History, Tables};
use crate::late::ConvertedLogs;
use crate::old_kafka::{self, OldLog, blocking, old_position, unconverted_commit};
use crate::old_redis::{Access, OldRedis};
use crate::queues::Queues;
use crate::seal::{Election, Turn};

/// The logs, for a command that must not convert the cluster. Fails if it needs a conversion.
pub async fn converted_logs(kafka: &Kafka) -> Result<Arc<dyn Logs>, StorageError> {
    if !kafka.began_in_format_1() {
        return Ok(kafka.logs());
    }
    if unconverted_commit(kafka).await?.is_some() {
        return Err(StorageError::Rejected(
            "Kafka and Redis contain the data of an earlier release: start a node to convert it, \
             or set another TB_KAFKA_PREFIX and CACHE_PREFIX. See docs/upgrades.md"
                .into(),
        ));
    }
    Ok(Arc::new(ConvertedLogs(kafka.logs())))
}

/// What a starting node needs to convert its cluster.
pub struct Conversion<'a> {
    pub kafka: &'a Arc<Kafka>,
    pub redis: &'a Redis,
    pub applications: &'a ApplicationLogs,
    pub node: &'a str,
    pub queues: Settings,
    /// Tells the operator why the node is not ready.
    pub report: &'a dyn Fn(String),
}

impl Conversion<'_> {
    /// Returns the logs once the cluster has the current format, whichever node converts it. Call
    /// this again after [`StorageError::Unavailable`].
    ///
    /// Cancel safe: yes.
    pub async fn run(&self) -> Result<Arc<dyn Logs>, StorageError> {
        let logs = self.kafka.logs();
        if !self.kafka.began_in_format_1() {
            return Ok(logs);
        }
        if let Some(commit) = unconverted_commit(self.kafka).await? {
            // The operator can correct this while the old nodes still serve.
            self.check_permissions().await?;
            self.take_part(Election::open(&*logs, self.node, commit).await?).await?;
        }
        Ok(Arc::new(ConvertedLogs(logs)))
    }

    async fn take_part(&self, mut election: Election<'_>) -> Result<(), StorageError> {
        loop {
            match election.turn(self.report).await? {
                Turn::Join => return Ok(()),
                // A new record is another node's seal, or shows that an old node is running.
                Turn::Check => tokio::select! {
                    biased;
                    read = election.read() => read?,
                    checked = self.check() => {
                        checked?;
                        let kafka = Arc::clone(self.kafka);
                        blocking(move || kafka.record_format()).await?;
                        fail_point::hit("conversion.recorded");
                        election.seal().await?;
                    }
                },
                Turn::Convert(seal) => {
                    let attempt = election.seal().await?.get();
                    fail_point::hit("conversion.sealed");
                    tokio::select! {
                        biased;
                        replaced = election.stay_converter() => replaced?,
                        converted = self.convert(seal, attempt) => return converted,
                    }
                }
            }
        }
    }

    async fn check_permissions(&self) -> Result<(), StorageError> {
        let kafka = Arc::clone(self.kafka);
        let missing = blocking(move || kafka.missing_permissions()).await?;
        let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
        if missing.is_empty() { Ok(()) } else { Err(StorageError::Unavailable(missing.join("; "))) }
    }

    /// Decodes and measures the tail and everything in Redis, and looks up the topics. Changes nothing.
    async fn check(&self) -> Result<(), StorageError> {
        (self.report)("checking the data of the previous release".into());
        let Some(commit) = unconverted_commit(self.kafka).await? else { return Ok(()) };
        let history = self.history(&commit).await?;
        let (logs, mut demand) = (self.kafka.logs(), Demand::new(self.kafka.layout()));
        let mut last_sources = HashMap::new();
        let mut queues = pin!(self.old_redis().open_all(history.queues_to_read(), Access::Read));
        while let Some((queue, state, mut entries)) = queues.try_next().await? {
            if queue.is_application() {
                ApplicationLogs::state_without(&state.delivery, &[])?;
                self.applications.end(&queue, state.queue.incarnation).await?;
                continue;
            }
            while let Some(entry) = entries.next().await? {
                check_size(&*logs, entry.message.batch())?;
                demand.add(&queue, &entry.message);
            }
            last_sources.insert(queue, state.last_source);
        }
        let mut log = OldLog::open(&*logs, history.start()).await?;
        while let Some((position, record)) = log.next_old().await? {
            for (destination, copy) in history.copies(position, &record.content) {
                let is_new = |last: &(LogOffset, u32)| *last < (position, copy.source.index);
                let queue = match destination {
                    Destination::Group(filter) => QueueKey::DeviceGroup(filter),
                    Destination::Queue(to, _) if last_sources.get(&to).is_some_and(is_new) => to,
                    Destination::Queue(..) => continue,
                };
                demand.add(&queue, &copy.message);
            }
        }
        demand.check(&self.queues)
    }

    async fn convert(&self, seal: LogOffset, attempt: u64) -> Result<(), StorageError> {
        (self.report)("converting the data of the previous release".into());
        let started = Instant::now();
        // This also ends any open transaction, which would hide later records of its topics.
        let (mut tables, state) = self.kafka.tables().take_over().await?;
        fail_point::hit("conversion.fenced");
        let Some(commit) = unconverted_commit(self.kafka).await? else { return Ok(()) };
        let history = self.history(&commit).await?;
        if state.is_none() {
            self.switch(&history, seal, attempt, &mut *tables).await?;
        }
        self.old_redis().delete_all(history.possible_queues()).await?;
        self.old_redis().delete_node_reports().await?;
        old_kafka::mark_converted(self.kafka).await?;
        fail_point::hit("conversion.done");
        let (queues, elapsed) = (history.queues().count(), started.elapsed());
        tracing::info!(queues, ?elapsed, "converted the data of the previous release");
        Ok(())
    }

    async fn history(&self, commit: &Commit) -> Result<History, StorageError> {
        let rows = try_join_all(Table::ALL.map(|table| old_kafka::rows(self.kafka, table))).await?;
        let tables = Tables::new(Table::ALL.into_iter().zip(rows).collect());
        let mut history = History::new(self.kafka.incarnation(), commit, tables)?;
        let from = commit.position.min(commit.tables_written_below);
        let mut log = OldLog::open(&*self.kafka.logs(), from).await?;
        while let Some((position, record)) = log.next_old().await? {
            if let Some(batch) = record.content.batch() {
                check_size(&*self.kafka.logs(), batch)?;
            }
            history.apply(position, &record);
        }
        history.finish();
        Ok(history)
    }

    /// Writes the checkpoints, and the state that makes them count.
    async fn switch(
        &self,
        history: &History,
        seal: LogOffset,
        attempt: u64,
        tables: &mut dyn TableWriter,
    ) -> Result<(), StorageError> {
        let (logs, layout) = (self.kafka.logs(), self.kafka.layout());
        let checkpoints = Checkpoints::new(&*logs, layout, attempt);
        let mut queues =
            Queues::new(history, self.applications, checkpoints, self.queues.limits.ttl_ms);
        let dropped = queues.read_redis(self.old_redis()).await?;
        queues.read_tail(&*logs, old_position(seal)).await?;
        let mut first = FirstState::new(self.kafka.incarnation(), layout, seal);
        queues.finish().await?.store(history, seal, &mut first).await?;
        tables.save(history.changed_rows(), first.encode()).await?;
        fail_point::hit("conversion.switched");
        for (queue, reason, count) in dropped {
            record_dropped(reason, Direction::Outbound, queue.name(), "", count);
        }
        if old_position(seal) < history.start() {
            tracing::error!("Kafka has lost the newest log records of the previous release");
        }
        Ok(())
    }

    fn old_redis(&self) -> OldRedis<'_> {
        OldRedis::new(self.redis, self.kafka.incarnation())
    }
}

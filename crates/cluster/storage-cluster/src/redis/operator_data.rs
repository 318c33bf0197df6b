//! Stores the event history, the audit log and the monitoring reports of all nodes in Redis.

use std::sync::Arc;

use redis::Pipeline;
use sluice_storage::{BoxFuture, EventLog, NodeReports, StorageError, StorageUse, StoredEvent};

use super::shards::{ConnectionPurpose, Shards};
use super::shared_keys::SharedKeys;

const EVENTS_PER_PAGE: usize = 2000;
/// An event's position is the ID of its stream entry (`<ms>-<sequence>`) packed into a `u64`, with
/// this many bits for the sequence number.
const SEQUENCE_BITS: u32 = 22;
/// The hash with all reports expires if no node updates its report for this long.
const REPORT_EXPIRY_S: i64 = 3600;

/// A hash with the report of each node.
const REPORTS_KEY: &str = "nodes";
/// A hash that maps each node that has been asked to drain to the ID of its run (the lifetime of
/// its process). The request does not apply to later runs.
const DRAIN_REQUESTS_KEY: &str = "drained";

/// An entry of a stream: its ID, and the name and the value of its only field.
type StreamEntry = (String, (String, String));

/// Events in a Redis stream.
pub(super) struct EventStream {
    keys: SharedKeys,
    key: Vec<u8>,
    max_events: usize,
}

impl EventStream {
    pub(super) fn new(shards: Arc<Shards>, name: &str, max_events: usize) -> Self {
        let keys = SharedKeys::new(shards);
        Self { key: keys.key(&format!("events:{name}")), keys, max_events }
    }

    async fn add(&self, events: Vec<String>) -> Result<(), StorageError> {
        let mut commands = Pipeline::new();
        for event in events {
            let add = commands.cmd("XADD").arg(&self.key);
            add.arg("MAXLEN").arg("~").arg(self.max_events).arg("*").arg("e").arg(event).ignore();
        }
        self.keys.run(&commands).await
    }

    async fn page(&self, after: u64) -> Result<Vec<StoredEvent>, StorageError> {
        let ms = after >> SEQUENCE_BITS;
        let sequence = after % (1 << SEQUENCE_BITS);
        let mut range = Pipeline::new();
        // Redis has exclusive ranges only since version 6.2.
        range.cmd("XRANGE").arg(&self.key).arg(format!("{ms}-{}", sequence + 1)).arg("+");
        range.arg("COUNT").arg(EVENTS_PER_PAGE);
        let (entries,): (Vec<StreamEntry>,) = self.keys.run(&range).await?;
        let event = |(id, (_, event)): StreamEntry| Some((position(&id)?, event));
        Ok(entries.into_iter().filter_map(event).collect())
    }
}

fn position(id: &str) -> Option<u64> {
    let (ms, sequence) = id.split_once('-')?;
    Some((ms.parse::<u64>().ok()? << SEQUENCE_BITS) + sequence.parse::<u64>().ok()?)
}

impl EventLog for EventStream {
    fn append(&self, events: Vec<String>) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(self.add(events))
    }

    fn read(&self, after: u64) -> BoxFuture<'_, Result<Vec<StoredEvent>, StorageError>> {
        Box::pin(self.page(after))
    }
}

/// The reports of all nodes in one hash, and the requests to drain a node in another.
pub(super) struct ClusterNodeReports {
    keys: SharedKeys,
    shards: Arc<Shards>,
    node: String,
}

impl ClusterNodeReports {
    pub(super) fn new(shards: Arc<Shards>, node: &str) -> Self {
        Self { keys: SharedKeys::new(Arc::clone(&shards)), shards, node: node.to_owned() }
    }

    async fn exchange_reports(&self, own_report: String) -> Result<Vec<String>, StorageError> {
        let key = self.keys.key(REPORTS_KEY);
        let mut commands = Pipeline::new();
        commands.hset(&key, &self.node, own_report).ignore().expire(&key, REPORT_EXPIRY_S).ignore();
        let (reports,) = self.keys.run(commands.hvals(&key)).await?;
        Ok(reports)
    }

    async fn remove_report(&self, node: &str) -> Result<(), StorageError> {
        let mut commands = Pipeline::new();
        for name in [REPORTS_KEY, DRAIN_REQUESTS_KEY] {
            commands.hdel(self.keys.key(name), node).ignore();
        }
        self.keys.run(&commands).await
    }

    async fn store_drain_request(&self, node: &str, run: Option<u64>) -> Result<(), StorageError> {
        let mut commands = Pipeline::new();
        let key = self.keys.key(DRAIN_REQUESTS_KEY);
        let command = match run {
            Some(run) => commands.hset(key, node, run),
            None => commands.hdel(key, node),
        };
        self.keys.run(command.ignore()).await
    }

    async fn read_drain_requests(&self) -> Result<Vec<(String, u64)>, StorageError> {
        let (nodes,) =
            self.keys.run(Pipeline::new().hgetall(self.keys.key(DRAIN_REQUESTS_KEY))).await?;
        Ok(nodes)
    }

    async fn memory_of_masters(&self) -> Result<StorageUse, StorageError> {
        let mut masters = Vec::new();
        for shard in self.shards.masters() {
            masters.push(
                self.shards.connection(&shard, ConnectionPurpose::General).await?.memory().await?,
            );
        }
        Ok(StorageUse {
            used_bytes: masters.iter().map(|master| master.used_bytes).sum(),
            // `None` if any master has no memory limit.
            free_bytes: masters
                .iter()
                .map(|master| Some(master.max_bytes?.saturating_sub(master.used_bytes)))
                .sum(),
        })
    }
}

impl NodeReports for ClusterNodeReports {
    fn exchange(&self, own_report: String) -> BoxFuture<'_, Result<Vec<String>, StorageError>> {
        Box::pin(self.exchange_reports(own_report))
    }

    fn remove<'a>(&'a self, node: &'a str) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(self.remove_report(node))
    }

    fn set_drain_request<'a>(
        &'a self,
        node: &'a str,
        run: Option<u64>,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(self.store_drain_request(node, run))
    }

    fn drain_requests(&self) -> BoxFuture<'_, Result<Vec<(String, u64)>, StorageError>> {
        Box::pin(self.read_drain_requests())
    }

    fn memory(&self) -> BoxFuture<'_, Result<StorageUse, StorageError>> {
        Box::pin(self.memory_of_masters())
    }
}

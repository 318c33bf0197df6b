//! Shares the statistics of dropped messages between the nodes.
//!
//! The statistics consist of *rows*: pairs of a key and a value, which the caller encodes. Each
//! node writes its rows to its own Redis hash, and reads those of the others. The rows are not
//! stored in the publish log, because message delivery does not depend on them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use redis::Pipeline;
use sluice_storage::{BoxFuture, DropStats, DropStatsRow, StorageError};

use super::shards::Shards;
use super::shared_keys::SharedKeys;

const ROWS_PER_COMMAND: usize = 500;
/// Rows of a node that no longer updates them expire after a week.
const EXPIRY_S: i64 = 7 * 24 * 3600;
/// The set of the nodes that have rows.
const NODES_KEY: &str = "dropped-nodes";
/// Counts the calls of [`DropStats::delete`], so that the other nodes notice them.
const DELETIONS_KEY: &str = "dropped-deletions";
/// The value of `deletions` until this node has read the counter from Redis.
const UNKNOWN: u64 = u64::MAX;

/// The rows of all nodes.
pub(super) struct ClusterDropStats {
    keys: SharedKeys,
    node: String,
    /// The value of [`DELETIONS_KEY`] when this node last saw it.
    deletions: AtomicU64,
}

impl ClusterDropStats {
    pub(super) fn new(shards: Arc<Shards>, node: &str) -> Self {
        let deletions = AtomicU64::new(UNKNOWN);
        Self { keys: SharedKeys::new(shards), node: node.to_owned(), deletions }
    }

    /// Stores this node's rows. Returns whether another node has deleted all rows since the
    /// previous call.
    ///
    /// Sends one command's rows at a time. The whole table would delay the other calls on the
    /// connection, whose buffer would also keep that size.
    async fn put_rows(
        &self,
        replace_all: bool,
        rows: &[DropStatsRow],
    ) -> Result<bool, StorageError> {
        let (mut first, mut chunks) = (Pipeline::new(), rows.chunks(ROWS_PER_COMMAND));
        first.get(self.keys.key(DELETIONS_KEY));
        if replace_all {
            first.del(self.node_key(&self.node)).ignore();
        }
        if let Some(chunk) = chunks.next() {
            self.add_rows(&mut first, chunk);
        }
        let (deletions,): (Option<u64>,) = self.keys.run(&first).await?;
        for chunk in chunks {
            let mut commands = Pipeline::new();
            self.add_rows(&mut commands, chunk);
            let () = self.keys.run(&commands).await?;
        }
        let deletions = deletions.unwrap_or(0);
        let previous = self.deletions.swap(deletions, Ordering::Relaxed);
        Ok(previous != UNKNOWN && previous != deletions)
    }

    fn add_rows(&self, commands: &mut Pipeline, rows: &[DropStatsRow]) {
        let own_key = self.node_key(&self.node);
        commands.cmd("HSET").arg(&own_key).arg(rows).ignore();
        commands.sadd(self.keys.key(NODES_KEY), &self.node).ignore();
        commands.expire(&own_key, EXPIRY_S).ignore();
    }

    async fn rows_of_others(&self) -> Result<Vec<DropStatsRow>, StorageError> {
        let mut rows = Vec::new();
        for node in self.nodes().await? {
            if node == self.node {
                continue;
            }
            let of_node = self.rows_of(&node).await?;
            if of_node.is_empty() {
                self.unregister(&node).await?;
            }
            rows.extend(of_node);
        }
        Ok(rows)
    }

    async fn rows_of(&self, node: &str) -> Result<Vec<DropStatsRow>, StorageError> {
        let (mut rows, mut cursor) = (Vec::new(), 0);
        loop {
            let mut scan = Pipeline::new();
            scan.cmd("HSCAN").arg(self.node_key(node)).arg(cursor);
            scan.arg("COUNT").arg(ROWS_PER_COMMAND);
            let ((next, page),): ((u64, Vec<DropStatsRow>),) = self.keys.run(&scan).await?;
            rows.extend(page);
            cursor = next;
            if cursor == 0 {
                return Ok(rows);
            }
        }
    }

    /// Unregisters a node that has no rows. Otherwise, the set of nodes would keep growing, because
    /// every recreated container has a new name. A node that still exists registers again when it
    /// writes rows.
    async fn unregister(&self, node: &str) -> Result<(), StorageError> {
        let nodes = self.keys.key(NODES_KEY);
        let mut remove = Pipeline::new();
        remove.srem(&nodes, node).ignore().exists(self.node_key(node));
        let (has_rows,): (bool,) = self.keys.run(&remove).await?;
        if has_rows {
            // The node has written rows in the meantime, so register it again.
            let () = self.keys.run(Pipeline::new().sadd(&nodes, node).ignore()).await?;
        }
        Ok(())
    }

    async fn delete_rows(&self) -> Result<(), StorageError> {
        let mut commands = Pipeline::new();
        commands.cmd("INCR").arg(self.keys.key(DELETIONS_KEY));
        for node in self.nodes().await? {
            commands.del(self.node_key(&node)).ignore();
        }
        let (deletions,) = self.keys.run(&commands).await?;
        self.deletions.store(deletions, Ordering::Relaxed);
        Ok(())
    }

    async fn nodes(&self) -> Result<Vec<String>, StorageError> {
        let (nodes,) = self.keys.run(Pipeline::new().smembers(self.keys.key(NODES_KEY))).await?;
        Ok(nodes)
    }

    fn node_key(&self, node: &str) -> Vec<u8> {
        self.keys.key(&format!("dropped:{node}"))
    }
}

impl DropStats for ClusterDropStats {
    fn put<'a>(
        &'a self,
        replace_all: bool,
        rows: &'a [DropStatsRow],
    ) -> BoxFuture<'a, Result<bool, StorageError>> {
        Box::pin(self.put_rows(replace_all, rows))
    }

    fn own_rows(&self) -> BoxFuture<'_, Result<Vec<DropStatsRow>, StorageError>> {
        Box::pin(self.rows_of(&self.node))
    }

    fn rows_of_other_nodes(&self) -> BoxFuture<'_, Result<Vec<DropStatsRow>, StorageError>> {
        Box::pin(self.rows_of_others())
    }

    fn delete(&self) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(self.delete_rows())
    }
}

//! The size of each partition's index, and the limits that follow from it (docs/decisions/013).
//!
//! The sizes are table rows, so a node knows them before it loads a partition, even if it is the
//! first to start.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sluice_cluster_control::Control;
use sluice_cluster_services::Topic;
use sluice_storage::{Durability, Row, StorageError, Table, pending_append};

use crate::codec;

pub(crate) const TABLE: Table = Table::Settings;
pub(crate) const KEY_PREFIX: &str = "queue-index/";

/// Whether a row describes a partition. Such rows must not move to another cluster in a backup.
pub fn is_index_size_row(table: Table, key: &[u8]) -> bool {
    table == TABLE && key.starts_with(KEY_PREFIX.as_bytes())
}

/// What the owner of a partition has last reported. A small partition has no row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexSize {
    pub bytes: u64,
    /// The most since the last checkpoint, which the next owner needs for its replay.
    pub peak_bytes: u64,
    /// Only release 0.3.0 reads this.
    pub longest_queue: u64,
    /// The index memory of all nodes together, including nodes that are away.
    pub cluster_bytes: u64,
    /// The owner has no room for the partition.
    pub is_waiting: bool,
}

impl IndexSize {
    pub(crate) fn read(control: &Control, partition: u32) -> Result<Self, StorageError> {
        match control.row(TABLE, key(partition).as_bytes()) {
            Some((_, value)) => Ok(codec::decode(&value)?.0),
            None => Ok(Self::default()),
        }
    }

    /// Does not wait. The caller writes again as long as it reads something else.
    pub(crate) fn write(self, control: &Control, partition: u32) {
        control.tables().put(vec![self.row(partition)], Durability::Durable, pending_append().0, 0);
    }

    fn row(self, partition: u32) -> Row {
        Row { table: TABLE, key: key(partition).into(), value: Some(codec::encode(&self).into()) }
    }
}

fn key(partition: u32) -> String {
    format!("{KEY_PREFIX}{partition}")
}

/// The indexes of all partitions.
pub(crate) struct ClusterIndex {
    /// By partition.
    sizes: Vec<IndexSize>,
    /// The index memory of one node.
    node_bytes: u64,
    /// The nodes that own queue partitions now.
    present_nodes: u64,
}

impl ClusterIndex {
    pub(crate) fn read(control: &Control, node_bytes: u64) -> Result<Self, StorageError> {
        let logs = || control.layout().logs(Topic::Queue);
        let sizes = logs().map(|log| IndexSize::read(control, log.partition));
        let owners: BTreeSet<_> = logs().map(|log| control.worker_of(log)).collect();
        Ok(Self {
            sizes: sizes.collect::<Result<_, _>>()?,
            node_bytes: node_bytes.max(1),
            present_nodes: owners.len() as u64,
        })
    }

    /// The rows for the partitions that replace these. They count on as many nodes as they need, so
    /// the first nodes to start drop nothing.
    pub(crate) fn rows_after_split(&self, sizes: Vec<IndexSize>) -> Vec<Row> {
        let split = Self { sizes, ..*self };
        let remembered = self.sizes.iter().map(|size| size.cluster_bytes);
        let cluster_bytes = remembered.fold(split.needed_bytes(), u64::max);
        let row = |(partition, size)| IndexSize { cluster_bytes, ..size }.row(partition);
        (0..).zip(split.sizes).map(row).collect()
    }

    pub(crate) fn of(&self, partition: u32) -> IndexSize {
        self.sizes[partition as usize]
    }

    /// The index memory of the nodes that are present.
    pub(crate) fn present_bytes(&self) -> u64 {
        self.present_nodes.saturating_mul(self.node_bytes)
    }

    /// The index memory of the fewest nodes that can hold the index with a quarter to spare.
    pub(crate) fn needed_bytes(&self) -> u64 {
        let most = self.sizes.len() as u64;
        let suffice = |nodes: &u64| self.largest_share(*nodes) <= self.node_bytes / 4 * 3;
        (1..most).find(suffice).unwrap_or(most).saturating_mul(self.node_bytes)
    }

    /// Smaller changes of a partition are not worth a row.
    pub(crate) fn precision(&self) -> u64 {
        self.node_bytes / 64 / self.sizes.len() as u64
    }

    /// Whether the index is too large even with all nodes. A restart or a failure does not change
    /// this, because it depends neither on the present nodes nor on their partitions.
    pub(crate) fn is_full(&self) -> bool {
        let (used, limit) = self.usage();
        used > limit
    }

    /// The bytes that decide [`Self::is_full`], and their limit.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.largest_share(self.all_nodes()), self.node_bytes)
    }

    pub(crate) fn are_nodes_away(&self) -> bool {
        self.present_nodes < self.all_nodes()
    }

    /// Whether the present nodes could hold twice the index.
    pub(crate) fn fits_easily(&self) -> bool {
        self.largest_share(self.present_nodes) <= self.node_bytes / 2
    }

    fn all_nodes(&self) -> u64 {
        let bytes = self.sizes.iter().map(|size| size.cluster_bytes).max().unwrap_or(0);
        // Machines of one type report slightly different amounts of memory.
        (bytes - bytes / 128).div_ceil(self.node_bytes).max(self.present_nodes)
    }

    /// The most that one of this many nodes can get, however the partitions are placed.
    fn largest_share(&self, nodes: u64) -> u64 {
        let mut sizes: Vec<_> = self.sizes.iter().map(|size| size.bytes).collect();
        sizes.sort_unstable();
        sizes.iter().rev().take((sizes.len() as u64).div_ceil(nodes) as usize).sum()
    }
}

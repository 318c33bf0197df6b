//! What a node needs to know before it reads the control log.

use std::time::Duration;

use sluice_cluster_services::Layout;
use sluice_storage::RunId;
use tokio::runtime::Handle;

use crate::tables::Resolve;

#[derive(Clone, Debug)]
pub struct Settings {
    pub node: String,
    /// A random number. The first run of a cluster also derives the log incarnation from it.
    pub run: RunId,
    /// For a new cluster. An existing cluster keeps its own.
    pub layout: Layout,
    pub resolve: Resolve,
    /// Startup fails if Kafka delivers nothing for this long.
    pub start_timeout: Duration,
    /// Records are deleted when they have been unneeded for this long, or up to twice as long. By
    /// then, the operating system has written the checkpoint that replaces them to Kafka's disk.
    pub retention: Duration,
    /// A runtime for the heartbeats and the reader of the control log. On the runtime that serves
    /// the clients, they would wait behind all other tasks, and a busy node would seem dead.
    pub urgent_runtime: Option<Handle>,
    /// How many threads apply the rows of different clients at the same time.
    pub row_threads: usize,
    /// This run is `sluice repair`: its logs can have gaps, nobody else sees what it appends, and
    /// no queue has an owner.
    pub is_repair: bool,
}

impl Settings {
    pub fn new(node: &str, run: RunId, layout: Layout, resolve: Resolve) -> Self {
        let (start_timeout, retention) = (Duration::from_secs(30), Duration::from_secs(70));
        Self {
            node: node.to_owned(),
            run,
            layout,
            resolve,
            start_timeout,
            retention,
            urgent_runtime: None,
            row_threads: 1,
            is_repair: false,
        }
    }
}

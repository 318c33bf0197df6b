//! Gives an import or a restore exclusive access to the storage of a stopped broker or cluster.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::cluster::Members;
use sluice_storage::{Peers, QueueKey, StorageError, Stores, Table};
use tokio::time::timeout;

use super::folder_owner::as_folder_owner;
use crate::broker::{Node, StorageEngine, WaitingFor};
use crate::config::{Config, EngineKind};
use crate::error::BoxError;

/// The name of this process in a cluster.
pub(super) const NODE_NAME: &str = "sluice-import";
/// How many users, sessions or retained messages are stored at a time.
pub(super) const CHUNK_SIZE: usize = 1000;
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the import waits for other nodes to leave the cluster.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens the configured storage, calls `store`, and then shuts the storage down.
pub(super) fn with_stores<T>(
    mut config: Config,
    store: impl AsyncFnOnce(&Config, Stores) -> Result<T, BoxError>,
) -> Result<T, BoxError> {
    if config.storage.engine == EngineKind::Cluster {
        // Do not use the configured node name: a running node with that name would be fenced.
        config.service.id = Arc::from(NODE_NAME);
        // Never repeat the checks of Kafka and Redis: the exit would wait for one that is running.
        config.storage.check_interval = Duration::MAX;
    }
    let run = |mut config: Config| -> Result<T, BoxError> {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        runtime.block_on(async {
            let (engine, stores) = open(&config).await?;
            engine.limit_packets(&mut config);
            let stored = engine.unless_fenced(Box::pin(store(&config, stores))).await;
            let stopped = engine.stop(STOP_TIMEOUT, |_| {}).await;
            // If both have failed, the first error is the cause.
            let stored = stored??;
            stopped.map(|()| stored)
        })
    };
    match config.storage.engine {
        EngineKind::Embedded => as_folder_owner(&config.storage.embedded.path.clone(), |path| {
            config.storage.embedded.path = path.to_owned();
            run(config)
        }),
        EngineKind::Cluster => run(config),
    }
}

/// Opens storage. If the last run has left messages in the log, they are routed first.
async fn open(config: &Config) -> Result<(StorageEngine, Stores), BoxError> {
    let open_storage = async || StorageEngine::open(config, &WaitingFor::default()).await;
    let (engine, stores) = open_storage().await?;
    if let Some(peers) = &stores.peers
        && let Err(error) = wait_until_only_node(peers).await
    {
        // Leave the cluster cleanly. As long as this process is a member, the running nodes expect
        // it to do part of the work.
        engine.stop(STOP_TIMEOUT, |_| {}).await?;
        return Err(error);
    }
    let (unrouted_bytes, _) = stores.log.lag();
    if unrouted_bytes == 0 {
        return Ok((engine, stores));
    }
    // Starting a node routes the remaining messages.
    let node_config = config.clone();
    let loaded = tokio::task::spawn_blocking(move || Node::load(&node_config, &stores)).await??;
    engine.unless_fenced(loaded.start()).await?.stop(STOP_TIMEOUT).await;
    engine.stop(STOP_TIMEOUT, |_| {}).await?;
    open_storage().await
}

/// Waits until this process is the only node of the cluster. Fails if another node is running,
/// because that node would route the imported messages, too. A node that has crashed counts as
/// running until it is declared failed.
async fn wait_until_only_node(peers: &Peers) -> Result<(), BoxError> {
    let mut members = peers.watch();
    let is_other = |name: &&str| *name != &**peers.node();
    let other_node =
        |members: &Members| members.alive().map(|(name, _)| name).find(is_other).map(str::to_owned);
    // A heartbeat shows that the other node has not crashed, so waiting longer would not help.
    let alone_or_other_is_alive = members
        .wait_for(|members| other_node(members).is_none() || peers.has_seen_other_heartbeat());
    drop(timeout(OTHER_NODES_TIMEOUT, alone_or_other_is_alive).await);
    match other_node(&peers.members()) {
        None => Ok(()),
        Some(node) => Err(format!("node {node} is running; stop all nodes first").into()),
    }
}

/// Fails if `length` exceeds the limit of DEVICE queues, because the queue would drop its oldest
/// messages.
pub(super) fn check_queue_length(
    config: &Config,
    queue: &QueueKey,
    length: usize,
) -> Result<(), BoxError> {
    let limit = config.storage.device_queue_messages;
    if length <= limit {
        return Ok(());
    }
    Err(format!(
        "{length} messages are waiting for {queue}, but \
         mqtt.persistent-session.device.persisted-messages.limit is {limit}: increase it, so that \
         no message is lost"
    )
    .into())
}

pub(super) fn stored_keys(stores: &Stores, table: Table) -> Result<HashSet<Vec<u8>>, StorageError> {
    let mut keys = HashSet::new();
    stores.tables.load(table, &mut |_, key, _| {
        keys.insert(key.to_vec());
    })?;
    Ok(keys)
}

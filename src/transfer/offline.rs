//! Gives an import or a restore exclusive access to the storage of a stopped broker or cluster.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{QueueKey, StorageError, Stores, Table};

use super::folder_owner::as_folder_owner;
#[cfg(feature = "cluster")]
use super::only_node::take_over;
use crate::broker::{Node, StorageEngine, WaitingFor};
use crate::config::{Config, EngineKind};
use crate::error::BoxError;

/// The name of this process in a cluster.
pub(super) const NODE_NAME: &str = "sluice-import";
/// How many users, sessions or retained messages are stored at a time.
pub(super) const CHUNK_SIZE: usize = 1000;
const STOP_TIMEOUT: Duration = Duration::from_mins(1);

/// Opens the configured storage, calls `store`, and then shuts the storage down.
pub(super) fn with_stores<T>(
    mut config: Config,
    store: impl AsyncFnOnce(&Config, Stores, &StorageEngine) -> Result<T, BoxError>,
) -> Result<T, BoxError> {
    // A volume that is too small must make the command fail, and not cost messages.
    config.storage.embedded.drop_when_full = false;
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
            let stored = engine.unless_fenced(Box::pin(store(&config, stores, &engine))).await;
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
    #[cfg(feature = "cluster")]
    if let Some(cluster) = engine.cluster() {
        if let Err(error) = engine.unless_fenced(take_over(&cluster)).await.flatten() {
            // Leave the cluster cleanly, so that running nodes need not declare this one failed.
            drop(engine.stop(STOP_TIMEOUT, |_| {}).await);
            return Err(error);
        }
        return Ok((engine, stores));
    }
    let (unrouted_bytes, _) = stores.log.lag();
    if unrouted_bytes == 0 {
        return Ok((engine, stores));
    }
    // Starting a node routes the remaining messages.
    let node_config = config.clone();
    let loaded =
        tokio::task::spawn_blocking(move || Node::load(&node_config, &stores, None)).await??;
    engine.unless_fenced(loaded.start()).await??.stop(STOP_TIMEOUT).await;
    engine.stop(STOP_TIMEOUT, |_| {}).await?;
    open_storage().await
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

/// Like [`check_queue_length`], for the limit in bytes, which only a cluster has.
pub(super) fn check_queue_bytes(
    config: &Config,
    queue: &QueueKey,
    bytes: u64,
) -> Result<(), BoxError> {
    let limit = config.storage.device_queue_bytes;
    if bytes <= limit || config.storage.engine != EngineKind::Cluster {
        return Ok(());
    }
    Err(format!(
        "{bytes} bytes are waiting for {queue}, but \
         mqtt.persistent-session.device.persisted-messages.limit-bytes is {limit}: increase it, so \
         that no message is lost"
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

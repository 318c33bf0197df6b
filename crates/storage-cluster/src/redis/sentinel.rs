//! Asks the Sentinels which server is the master.
//!
//! Asking the server is not enough. If a master is still running when it is replaced, it keeps
//! accepting writes for about ten seconds, and then discards them.

use std::collections::HashMap;
use std::time::Duration;

use sluice_storage::StorageError;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::{connect, unavailable};
use crate::redis_settings::{RedisAddress, RedisKind, RedisSettings, Secret};

/// How long to wait for the other Sentinels once the first one has answered.
const GRACE_PERIOD: Duration = Duration::from_millis(250);
/// Limits the query for the configuration epoch, so that unreachable Sentinels do not delay calls
/// to a healthy master.
const EPOCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Where to find a master.
#[derive(Debug)]
pub(super) struct MasterLocation {
    pub(super) address: RedisAddress,
    /// Sentinel's configuration epoch, which grows with every failover. `None` without Sentinel.
    pub(super) config_epoch: Option<u64>,
}

/// Returns the newest configuration epoch, or `None` if no Sentinel is configured or responds.
pub(super) async fn config_epoch(settings: &RedisSettings) -> Option<u64> {
    timeout(EPOCH_TIMEOUT, find_master(settings)).await.ok()?.ok()?.config_epoch
}

/// Asks all Sentinels, because some may not know about the latest failover yet.
pub(super) async fn find_master(settings: &RedisSettings) -> Result<MasterLocation, StorageError> {
    let mut queries = JoinSet::new();
    if let RedisKind::Sentinel { master, sentinels, password } = &settings.kind {
        for sentinel in sentinels {
            let settings = RedisSettings { db: 0, ..settings.clone() };
            queries.spawn(query(settings, sentinel.clone(), password.clone(), master.clone()));
        }
    }
    let mut last_error = unavailable("no Sentinel is configured");
    let mut newest = loop {
        match queries.join_next().await {
            Some(Ok(Ok(location))) => break location,
            Some(Ok(Err(error))) => last_error = error,
            Some(Err(_)) | None => return Err(last_error),
        }
    };
    let deadline = Instant::now() + GRACE_PERIOD;
    while let Ok(Some(answer)) = timeout_at(deadline, queries.join_next()).await {
        if let Ok(Ok(location)) = answer
            && location.config_epoch > newest.config_epoch
        {
            newest = location;
        }
    }
    Ok(newest)
}

async fn query(
    settings: RedisSettings,
    sentinel: RedisAddress,
    password: Option<Secret>,
    master: String,
) -> Result<MasterLocation, StorageError> {
    let mut connection = connect(&settings, &sentinel, password.as_ref(), None).await?;
    // During a failover, only the second command returns the new address. It comes last, so that
    // the address is never older than the epoch.
    let mut commands = redis::pipe();
    commands.cmd("SENTINEL").arg("MASTER").arg(&master);
    commands.cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(&master);
    let (state, (host, port)): (HashMap<String, String>, (String, u16)) = commands
        .query_async(&mut connection)
        .await
        .map_err(|error| unavailable(format!("Sentinel {sentinel}, master {master:?}: {error}")))?;
    let config_epoch = state.get("config-epoch").and_then(|epoch| epoch.parse().ok());
    Ok(MasterLocation { address: RedisAddress { host, port }, config_epoch })
}

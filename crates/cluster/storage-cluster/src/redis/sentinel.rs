//! Asks the Sentinels which server is the master.
//!
//! Asking a Redis server for its own role is not enough. If a master is still running when it is
//! replaced, it keeps accepting writes for about ten seconds, and then discards them. The Sentinel
//! client of the `redis` crate chooses that old master during a failover, and needs more ACL rights
//! than `redis.sentinel.username` lists (see `library_tests.rs`).

use std::collections::HashMap;
use std::time::Duration;

use sluice_storage::StorageError;
use sluice_telemetry::Throttle;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::connection::{connect, unavailable, wrong_mode};
use crate::redis_settings::{RedisAddress, RedisKind, RedisPassword, RedisSettings};

/// How long to wait for the other Sentinels once the first one has answered.
const GRACE_PERIOD: Duration = Duration::from_millis(250);
/// How long [`poll`] waits for an answer. This is short, so that unreachable Sentinels do not delay
/// requests to a healthy master.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

static POLL_LOG: Throttle = Throttle::per_minute();

/// One Sentinel's view of the master.
struct SentinelReply {
    address: RedisAddress,
    /// Sentinel's `config-epoch`, which increases with every failover.
    config_epoch: Option<u64>,
}

/// The master's addresses according to the most up-to-date Sentinels. There can be several, because
/// one Sentinel may use a host name and another an IP address.
pub(super) struct MasterAddresses(Vec<RedisAddress>);

impl MasterAddresses {
    /// Fails if the Sentinels name another server. Succeeds if no Sentinel has answered.
    pub(super) fn confirm(&self, address: &RedisAddress) -> Result<(), StorageError> {
        match self.0.first() {
            Some(master) if !self.0.contains(address) => {
                Err(unavailable(format!("Sentinel has promoted {master}")))
            }
            Some(_) | None => Ok(()),
        }
    }
}

pub(super) async fn find_master(settings: &RedisSettings) -> Result<RedisAddress, StorageError> {
    let addresses = query_all(settings, settings.connect_timeout + settings.read_timeout).await?;
    addresses.into_iter().next().ok_or_else(|| unavailable("no Sentinel is configured"))
}

/// Asks the Sentinels for the master's address, to detect a failover. The result is empty if no
/// Sentinel is configured, or if none answers.
pub(super) async fn poll(settings: &RedisSettings) -> MasterAddresses {
    let addresses = query_all(settings, POLL_TIMEOUT).await;
    if let Err(error) = &addresses
        && let Some(suppressed) = POLL_LOG.ready()
    {
        tracing::warn!(%error, suppressed, "cannot reach any Sentinel; a failover may go unnoticed");
    }
    MasterAddresses(addresses.unwrap_or_default())
}

/// Asks all Sentinels, and ignores those that do not know about the latest failover yet.
async fn query_all(
    settings: &RedisSettings,
    timeout: Duration,
) -> Result<Vec<RedisAddress>, StorageError> {
    let RedisKind::Sentinel { master, sentinels, username, password } = &settings.kind else {
        return Ok(Vec::new());
    };
    let mut queries = JoinSet::new();
    for sentinel in sentinels {
        // Sentinels have no databases, and reject SELECT.
        let settings = RedisSettings { db: 0, ..settings.clone() };
        let (username, password) = (username.clone(), password.clone());
        queries.spawn(query(settings, sentinel.clone(), username, password, master.clone()));
    }
    let mut deadline = Instant::now() + timeout;
    let mut answers = Vec::new();
    let mut last_error = unavailable("no Sentinel is responding");
    while let Ok(Some(Ok(result))) = timeout_at(deadline, queries.join_next()).await {
        match result {
            Ok(answer) => {
                answers.push(answer);
                deadline = deadline.min(Instant::now() + GRACE_PERIOD);
            }
            Err(error) => last_error = error,
        }
    }
    let newest = answers.iter().map(|answer| answer.config_epoch).max().ok_or(last_error)?;
    answers.retain(|answer| answer.config_epoch == newest);
    Ok(answers.into_iter().map(|answer| answer.address).collect())
}

async fn query(
    settings: RedisSettings,
    sentinel: RedisAddress,
    username: Option<String>,
    password: Option<RedisPassword>,
    master_name: String,
) -> Result<SentinelReply, StorageError> {
    let mut connection =
        connect(&settings, &sentinel, password.as_ref(), username.as_deref()).await?;
    // During a failover, only the second command returns the new address. It comes last, so that
    // the address is never older than `config-epoch`.
    let mut commands = redis::pipe();
    commands.cmd("SENTINEL").arg("MASTER").arg(&master_name);
    commands.cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(&master_name);
    let reply = commands.query_async(&mut connection).await;
    if reply.as_ref().is_err_and(|error| !error.is_io_error())
        && let Some(cause) = wrong_mode(connection, &settings.kind, &sentinel).await
    {
        return Err(unavailable(cause));
    }
    let (state, (host, port)): (HashMap<String, String>, (String, u16)) =
        reply.map_err(|error| {
            unavailable(format!("Sentinel {sentinel}, master {master_name:?}: {error}"))
        })?;
    let config_epoch = state.get("config-epoch").and_then(|epoch| epoch.parse().ok());
    Ok(SentinelReply { address: RedisAddress { host, port }, config_epoch })
}

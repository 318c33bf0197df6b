//! The Redis masters, the hash slots that they own, and the connections to them. In this module,
//! "slot" always means a Redis hash slot.
//!
//! The `redis` crate cannot keep these connections. Its `ConnectionManager` never replaces a silent
//! one, and its cluster client reports a wrong password as an I/O error (see `library_tests.rs`).

use std::sync::Arc;
use std::time::Duration;

use ahash::AHashMap;
use parking_lot::{Mutex, RwLock};
use redis::cluster_routing::Slot;
use sluice_storage::StorageError;
use tokio::time::Instant;

use super::connection::{MasterConnection, connect, unavailable};
use super::health::RedisHealth;
use super::sentinel;
use super::slots::{SlotRange, parse_slots};
use crate::redis_settings::{RedisAddress, RedisKind, RedisSettings};

/// The minimum time from a successful request for the slots of Redis Cluster to the next request.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How often every master is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The slots of Redis Cluster are refreshed after this many checks, and after each failed check.
const CHECKS_PER_REFRESH: u32 = 10;

/// What a connection is for. Each purpose has its own connection to every master, so that one kind
/// of call never waits behind another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPurpose {
    /// The cache's values, which can be large.
    Values,
    General,
}

/// A set of slots and their master. Without Redis Cluster, there is one shard with all slots, whose
/// master may change its address.
pub(super) struct Shard {
    /// The address of the master in Redis Cluster. `None` in other deployments.
    address: Option<RedisAddress>,
    /// Indexed by [`ConnectionPurpose`].
    connections: [ConnectionCell; 2],
}

#[derive(Default)]
struct ConnectionCell {
    current: Mutex<Option<Arc<MasterConnection>>>,
    /// Held while connecting, so that callers share one attempt.
    connecting: tokio::sync::Mutex<()>,
}

struct SlotTable {
    /// All shards that were ever known. A server that becomes a master again gets its old shard.
    shards: Vec<Arc<Shard>>,
    /// The indices of the shards that own slots.
    masters: Vec<u16>,
    /// For each slot, the index of its shard. A missing slot belongs to the first shard.
    slots: AHashMap<Slot, u16>,
}

pub(super) struct Shards {
    pub(super) settings: RedisSettings,
    table: RwLock<Arc<SlotTable>>,
    last_refresh: tokio::sync::Mutex<Option<Instant>>,
    pub(super) health: RedisHealth,
}

impl Shard {
    fn new(address: Option<RedisAddress>) -> Arc<Self> {
        Arc::new(Self { address, connections: Default::default() })
    }

    /// The name for logs and the health check.
    fn name(&self) -> String {
        self.address.as_ref().map_or_else(|| "master".to_owned(), ToString::to_string)
    }

    fn open_connections(&self) -> Vec<(ConnectionPurpose, Arc<MasterConnection>)> {
        [ConnectionPurpose::Values, ConnectionPurpose::General]
            .into_iter()
            .filter_map(|purpose| {
                let connection = self.connections[purpose as usize].current.lock().clone()?;
                Some((purpose, connection))
            })
            .collect()
    }

    /// Drops a connection that has failed, or whose server is no longer the master.
    pub(super) fn drop_connection(
        &self,
        purpose: ConnectionPurpose,
        connection: &Arc<MasterConnection>,
    ) {
        let mut current = self.connections[purpose as usize].current.lock();
        if current.as_ref().is_some_and(|current| Arc::ptr_eq(current, connection)) {
            *current = None;
        }
    }
}

impl Shards {
    pub(super) fn new(settings: RedisSettings) -> Self {
        let first_address = match &settings.kind {
            RedisKind::Standalone(_) | RedisKind::Sentinel { .. } => None,
            RedisKind::Cluster { nodes, .. } => nodes.first().cloned(),
        };
        let table = SlotTable {
            shards: vec![Shard::new(first_address)],
            masters: vec![0],
            slots: AHashMap::new(),
        };
        Self {
            table: RwLock::new(Arc::new(table)),
            last_refresh: tokio::sync::Mutex::default(),
            health: RedisHealth::default(),
            settings,
        }
    }

    pub(super) fn of_key(&self, key: &[u8]) -> Arc<Shard> {
        let table = self.table.read();
        let index = table.slots.get(&Slot::for_key(key)).copied().unwrap_or(0);
        Arc::clone(&table.shards[usize::from(index)])
    }

    /// The shards that own slots.
    pub(super) fn masters(&self) -> Vec<Arc<Shard>> {
        let table = self.table.read();
        table.masters.iter().map(|index| Arc::clone(&table.shards[usize::from(*index)])).collect()
    }

    // === connections ===

    /// Returns the connection to a shard's master, and connects if there is none.
    pub(super) async fn connection(
        &self,
        shard: &Shard,
        purpose: ConnectionPurpose,
    ) -> Result<Arc<MasterConnection>, StorageError> {
        let cell = &shard.connections[purpose as usize];
        let current = || cell.current.lock().clone();
        if let Some(connection) = current() {
            return Ok(connection);
        }
        let _connecting = cell.connecting.lock().await;
        if let Some(connection) = current() {
            return Ok(connection);
        }
        match self.connect(shard).await {
            Ok(connection) => {
                self.health.master_available(&shard.name());
                *cell.current.lock() = Some(Arc::clone(&connection));
                Ok(connection)
            }
            Err(error) => {
                self.health.master_unavailable(&shard.name(), &error);
                Err(error)
            }
        }
    }

    async fn connect(&self, shard: &Shard) -> Result<Arc<MasterConnection>, StorageError> {
        let address = self.master_address(shard).await?;
        let timeout = self.settings.connect_timeout + self.settings.read_timeout;
        let open = MasterConnection::open(&self.settings, &address);
        let connection = tokio::time::timeout(timeout, open)
            .await
            .map_err(|_| unavailable(format!("Redis at {address} is not responding")))??;
        self.health.saw_process(&shard.name(), connection.run_id());
        Ok(Arc::new(connection))
    }

    async fn master_address(&self, shard: &Shard) -> Result<RedisAddress, StorageError> {
        match &self.settings.kind {
            RedisKind::Standalone(address) => Ok(address.clone()),
            RedisKind::Cluster { .. } => {
                shard.address.clone().ok_or_else(|| unavailable("Redis Cluster has no nodes"))
            }
            RedisKind::Sentinel { .. } => sentinel::find_master(&self.settings).await,
        }
    }

    // === health ===

    /// Asks for the server's role on every open connection, and drops connections to servers that
    /// do not respond or are no longer the master. Returns whether all connections were healthy.
    async fn check(&self, shard: &Shard) -> bool {
        let mut connections = shard.open_connections();
        if connections.is_empty() {
            match self.connection(shard, ConnectionPurpose::General).await {
                Ok(connection) => connections.push((ConnectionPurpose::General, connection)),
                Err(_) => return false,
            }
        }
        let mut is_healthy = true;
        let master_addresses = sentinel::poll(&self.settings).await;
        for (purpose, connection) in connections {
            let is_master = async {
                master_addresses.confirm(connection.address())?;
                connection.is_master().await
            };
            let error = match is_master.await {
                Ok(true) => continue,
                Ok(false) => unavailable("the server is no longer the Redis master"),
                Err(error) => error,
            };
            is_healthy = false;
            shard.drop_connection(purpose, &connection);
            self.health.master_unavailable(&shard.name(), &error);
        }
        if is_healthy {
            self.health.master_available(&shard.name());
        }
        is_healthy
    }

    // === slots ===

    /// Asks Redis Cluster which master owns which slot. Without Redis Cluster, does nothing.
    pub(super) async fn refresh_slots(&self) {
        let RedisKind::Cluster { nodes, .. } = &self.settings.kind else { return };
        let mut last_refresh = self.last_refresh.lock().await;
        if last_refresh.is_some_and(|time| time.elapsed() < MIN_REFRESH_INTERVAL) {
            return;
        }
        let shards = self.table.read().shards.clone();
        let known = shards.iter().filter_map(|shard| shard.address.as_ref());
        for address in known.chain(nodes) {
            match self.query_slots(address).await {
                Ok(ranges) => {
                    *last_refresh = Some(Instant::now());
                    self.update_slots(ranges);
                    return;
                }
                Err(error) => {
                    tracing::debug!(%address, %error, "cannot get the slots of Redis Cluster");
                }
            }
        }
    }

    async fn query_slots(&self, address: &RedisAddress) -> Result<Vec<SlotRange>, StorageError> {
        let settings = &self.settings;
        let password = settings.password.as_ref();
        let username = settings.username.as_deref();
        let mut connection = connect(settings, address, password, username).await?;
        let reply = redis::cmd("CLUSTER").arg("SLOTS").query_async(&mut connection).await;
        let reply = reply.map_err(|error| unavailable(format!("Redis at {address}: {error}")))?;
        parse_slots(&reply, address)
            .filter(|ranges| !ranges.is_empty())
            .ok_or_else(|| unavailable(format!("Redis at {address} returned no slots")))
    }

    /// The caller holds `last_refresh`, so no other task changes the table meanwhile.
    fn update_slots(&self, ranges: Vec<SlotRange>) {
        let mut shards = self.table.read().shards.clone();
        let mut masters = Vec::new();
        let mut slots = AHashMap::new();
        for (first, last, address) in ranges {
            let known = shards.iter().position(|shard| shard.address.as_ref() == Some(&address));
            let index = known.unwrap_or_else(|| {
                let shard = Shard::new(Some(address));
                shards.push(shard);
                shards.len() - 1
            }) as u16;
            slots.extend((first..=last).filter_map(Slot::new).map(|slot| (slot, index)));
            if !masters.contains(&index) {
                masters.push(index);
            }
        }
        *self.table.write() = Arc::new(SlotTable { shards, masters, slots });
    }
}

/// Checks all masters regularly.
pub(super) async fn monitor(shards: Arc<Shards>) {
    let mut checks = 0_u32;
    loop {
        let masters = shards.masters();
        shards.health.retain(&masters.iter().map(|shard| shard.name()).collect::<Vec<_>>());
        let mut is_healthy = true;
        for shard in masters {
            is_healthy &= shards.check(&shard).await;
        }
        if is_healthy {
            shards.health.set_started();
        }
        checks += 1;
        if !is_healthy || checks.is_multiple_of(CHECKS_PER_REFRESH) {
            shards.refresh_slots().await;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

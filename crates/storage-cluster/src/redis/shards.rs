//! The Redis masters, the hash slots that they own, and the connections to them. In this module,
//! "slot" always means a Redis hash slot.
//!
//! A failover can lose the writes that have not reached a replica. This node therefore keeps its
//! *recent writes*, and *replays* them on a new master before it sends new ones.
//!
//! The cluster connection of the `redis` crate cannot replace this module, because it reconnects by
//! itself. After a failover, new writes would reach the new master before this node has replayed
//! its recent ones there, and a WAIT could use a different connection from the writes that it must
//! confirm.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use redis::{Pipeline, Value};
use sluice_storage::StorageError;
use sluice_telemetry::task;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::append::PIPELINE_BYTES;
use super::connection::{MasterConnection, MasterTerm, connect, refused, unavailable};
use super::health::RedisHealth;
use super::keys::SLOTS;
use super::open_queues::OpenQueues;
use super::pipeline::{CallPipeline, Reply, run_pipeline, script_call};
use super::recent_writes::{RecentWrite, RecentWrites, TakenWrites, first_seqs};
use super::script::Script;
use super::sentinel;
use super::slots::{SlotRange, parse_redirection, parse_slots};
use crate::redis_settings::{RedisAddress, RedisKind, RedisSettings};

/// The minimum time from a successful request for the slots of Redis Cluster to the next request.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How often every master is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The slots of Redis Cluster are refreshed after this many checks, and after each failed check.
const CHECKS_PER_REFRESH: u32 = 10;
/// The maximum number of attempts to run a script. It allows one retry after MOVED and one after
/// NOSCRIPT.
const SCRIPT_ATTEMPTS: usize = 3;
/// The maximum number of writes per pipeline during a replay.
const REPLAY_BATCH: usize = 256;

/// What a connection is for. Each purpose has its own connection to every master, so that one kind
/// of call never waits behind another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPurpose {
    /// Large batches of new messages.
    Append,
    /// Most other calls, for example those from sessions.
    General,
    /// Calls that complete only once a replica has the write.
    Durable,
}

/// A set of slots and their master. Without Redis Cluster, there is one shard with all slots, whose
/// master may change its address.
pub(super) struct Shard {
    /// The address of the master in Redis Cluster. `None` in other deployments.
    address: Option<RedisAddress>,
    /// Indexed by [`ConnectionPurpose`].
    connections: [ConnectionCell; 3],
    /// The current master. A write that any other server executes counts as failed. `None` before
    /// the first connection, and while recent writes are replayed on a new master.
    master: Mutex<Option<Master>>,
    recent_writes: RecentWrites,
    /// Held while recent writes are replayed. The master is not used until the replay is complete.
    replay_lock: tokio::sync::Mutex<()>,
    pub(super) general: CallPipeline,
    pub(super) durable: CallPipeline,
}

/// The state of a shard's current master.
#[derive(Clone, Copy, Debug)]
struct Master {
    /// Identifies the server process and its replication history. A restart or failover changes it.
    term: MasterTerm,
    /// When the replay of recent writes finished.
    replayed_at: Instant,
    last_reply: Instant,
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
    /// For each slot, the index of its shard. Empty: all slots belong to the first shard.
    slots: Vec<u16>,
}

pub(super) struct Shards {
    pub(super) settings: RedisSettings,
    table: RwLock<Arc<SlotTable>>,
    last_refresh: tokio::sync::Mutex<Option<Instant>>,
    pub(super) open_queues: OpenQueues,
    pub(super) health: RedisHealth,
    stopped: CancellationToken,
}

impl Shard {
    fn new(address: Option<RedisAddress>, settings: &RedisSettings) -> Arc<Self> {
        Arc::new(Self {
            address,
            connections: Default::default(),
            master: Mutex::default(),
            recent_writes: RecentWrites::new(settings.replica_lag),
            replay_lock: tokio::sync::Mutex::default(),
            general: CallPipeline::new(ConnectionPurpose::General),
            durable: CallPipeline::new(ConnectionPurpose::Durable),
        })
    }

    /// The name for logs and the health check.
    fn name(&self) -> String {
        self.address.as_ref().map_or_else(|| "master".to_owned(), ToString::to_string)
    }

    /// The pipeline for a purpose. Appends do not use a [`CallPipeline`]; `Append` returns the
    /// general one.
    pub(super) fn pipeline(&self, purpose: ConnectionPurpose) -> &CallPipeline {
        match purpose {
            ConnectionPurpose::Durable => &self.durable,
            ConnectionPurpose::General | ConnectionPurpose::Append => &self.general,
        }
    }

    fn open_connections(&self) -> Vec<(ConnectionPurpose, Arc<MasterConnection>)> {
        [ConnectionPurpose::Append, ConnectionPurpose::General, ConnectionPurpose::Durable]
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
            shards: vec![Shard::new(first_address, &settings)],
            masters: vec![0],
            slots: Vec::new(),
        };
        Self {
            table: RwLock::new(Arc::new(table)),
            last_refresh: tokio::sync::Mutex::default(),
            open_queues: OpenQueues::default(),
            health: RedisHealth::new(settings.replica_lag),
            stopped: CancellationToken::new(),
            settings,
        }
    }

    /// Starts the tasks that send the calls of a shard.
    pub(super) fn start_pipelines(self: &Arc<Self>, shard: &Arc<Shard>) {
        for purpose in [ConnectionPurpose::General, ConnectionPurpose::Durable] {
            let run = run_pipeline(Arc::clone(self), Arc::clone(shard), purpose);
            self.spawn("redis pipeline", run);
        }
    }

    /// Starts a task that runs until [`Self::stop`] is called.
    pub(super) fn spawn(&self, name: &'static str, run: impl Future<Output = ()> + Send + 'static) {
        task::spawn_essential(name, self.stopped.clone().run_until_cancelled_owned(run));
    }

    pub(super) fn stop(&self) {
        self.stopped.cancel();
    }

    pub(super) fn of_slot(&self, slot: u16) -> Arc<Shard> {
        let table = self.table.read();
        Arc::clone(&table.shards[table.index_of(slot)])
    }

    /// The index of the shard that owns a slot.
    pub(super) fn shard_index(&self, slot: u16) -> usize {
        self.table.read().index_of(slot)
    }

    /// The shards that own slots.
    pub(super) fn masters(&self) -> Vec<Arc<Shard>> {
        let table = self.table.read();
        table.masters.iter().map(|index| Arc::clone(&table.shards[usize::from(*index)])).collect()
    }

    // === connections ===

    /// Returns the connection to a shard's master, and connects if there is none. By the time this
    /// returns, recent writes have been replayed on that master.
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

    /// Runs a script directly, bypassing the call pipelines. Returns the reply and the connection
    /// that was used.
    pub(super) async fn run_script(
        self: &Arc<Self>,
        slot: u16,
        purpose: ConnectionPurpose,
        call: &Pipeline,
    ) -> Result<(Value, Arc<MasterConnection>), StorageError> {
        let mut last_error = unavailable("Redis is not responding");
        for _ in 0..SCRIPT_ATTEMPTS {
            let shard = self.of_slot(slot);
            let connection = self.connection(&shard, purpose).await?;
            let drop_connection = || shard.drop_connection(purpose, &connection);
            let replies = connection.run(call, 1).await.inspect_err(|_| drop_connection())?;
            let (reply, server) = match replies.into_iter().next().map(Reply::new) {
                Some(Reply::Ask(error)) => self.follow_ask(&error, &connection, call).await?,
                reply => (reply, Arc::clone(&connection)),
            };
            match reply {
                Some(Reply::Value(value)) => return Ok((value, server)),
                Some(Reply::NoScript) => server.load_scripts().await?,
                Some(Reply::Moved | Reply::Ask(_) | Reply::Migrating) => {
                    last_error = self.redirected();
                    self.refresh_slots().await;
                }
                Some(Reply::TryAgain { reason, must_reconnect }) => {
                    if must_reconnect {
                        drop_connection();
                    }
                    last_error = refused(reason);
                }
                Some(Reply::Failed(error)) => return Err(error),
                None => {}
            }
        }
        Err(last_error)
    }

    /// Repeats a call on the master that is importing its slot. That master may own no slot yet,
    /// and a migration is short, so the connection is not kept.
    async fn follow_ask(
        &self,
        error: &str,
        source: &MasterConnection,
        call: &Pipeline,
    ) -> Result<(Option<Reply>, Arc<MasterConnection>), StorageError> {
        let address = parse_redirection(error, &source.address).ok_or_else(|| refused(error))?;
        let target = MasterConnection::open(&self.settings, &address).await?;
        let mut asking = Pipeline::new();
        for command in call.cmd_iter() {
            asking.cmd("ASKING").add_command(command.clone());
        }
        let reply = target.run(asking.ignore_errors(), 2).await?.pop();
        Ok((reply.map(Reply::new), Arc::new(target)))
    }

    /// The error for a call that Redis keeps redirecting.
    pub(super) fn redirected(&self) -> StorageError {
        unavailable(match self.settings.kind {
            RedisKind::Cluster { .. } => "Redis Cluster is moving a slot",
            RedisKind::Standalone(_) | RedisKind::Sentinel { .. } => {
                "Redis runs in cluster mode: set REDIS_CONNECTION_TYPE=cluster, with REDIS_NODES"
            }
        })
    }

    async fn connect(&self, shard: &Shard) -> Result<Arc<MasterConnection>, StorageError> {
        let address = self.master_address(shard).await?;
        let timeout = self.settings.connect_timeout + self.settings.read_timeout;
        let open = MasterConnection::open(&self.settings, &address);
        let connection = tokio::time::timeout(timeout, open)
            .await
            .map_err(|_| unavailable(format!("Redis at {address} is not responding")))??;
        self.health.saw_term(connection.term);
        self.replay_recent_writes(shard, &connection).await?;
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

    // === recent writes ===

    /// Records writes that a server has executed. Fails if the server is a former master: its
    /// writes are lost, and must be sent again.
    pub(super) fn record_writes(
        &self,
        shard: &Shard,
        connection: &MasterConnection,
        writes: impl IntoIterator<Item = RecentWrite>,
    ) -> Result<(), StorageError> {
        // Keep the lock while adding, so that a concurrent replay either includes these writes or
        // makes this call fail.
        let mut master = shard.master.lock();
        let Some(master) = master.as_mut().filter(|master| master.term == connection.term) else {
            return Err(unavailable("the connection belongs to a former Redis master"));
        };
        master.last_reply = Instant::now();
        shard.recent_writes.add(writes);
        Ok(())
    }

    /// Redis can no longer lose writes that it executed before the returned time. Returns `None` if
    /// it may still lose any write.
    pub(super) fn durable_before(&self) -> Option<Instant> {
        let replica_lag = self.settings.replica_lag;
        let shard_durable_before = |shard: Arc<Shard>| {
            let master = (*shard.master.lock())?;
            let durable_before = master.last_reply.checked_sub(replica_lag)?;
            // Writes that were replayed on this master count as executed at `replayed_at`.
            (durable_before >= master.replayed_at || replica_lag.is_zero())
                .then_some(durable_before)
        };
        let times: Option<Vec<Instant>> =
            self.masters().into_iter().map(shard_durable_before).collect();
        times?.into_iter().min()
    }

    /// Replays this node's recent writes on a new master.
    async fn replay_recent_writes(
        &self,
        shard: &Shard,
        connection: &MasterConnection,
    ) -> Result<(), StorageError> {
        let _replaying = shard.replay_lock.lock().await;
        {
            let mut master = shard.master.lock();
            if master.is_some_and(|master| master.term == connection.term) {
                return Ok(());
            }
            // From here on, `record_writes` rejects writes that the former master has executed.
            *master = None;
        }
        // Include the writes that were sent to the previous owner of these slots.
        let shards = self.table.read().shards.clone();
        let is_in_shard = |slot| std::ptr::eq(&*self.of_slot(slot), shard);
        let mut writes: Vec<_> =
            shards.iter().flat_map(|other| other.recent_writes.take(is_in_shard)).collect();
        writes.sort_by_key(|(time, _)| *time);
        let count = writes.len();
        let started = Instant::now();
        // This guard always puts the writes back when it is dropped. The next replay needs them if
        // this one fails or is cancelled, or if the new master fails too.
        let taken = TakenWrites { writes, owner: &shard.recent_writes };
        replay(connection, &taken.writes).await?;
        drop(taken);
        if count > 0 {
            let ms = started.elapsed().as_millis();
            tracing::info!(
                master = shard.name(),
                writes = count,
                ms,
                "replayed recent writes to a new Redis master"
            );
        }
        let now = Instant::now();
        *shard.master.lock() =
            Some(Master { term: connection.term, replayed_at: now, last_reply: now });
        Ok(())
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
            let role = async {
                master_addresses.confirm(&connection.address)?;
                connection.role().await
            };
            let error = match role.await {
                Ok(role) if role.is_master && role.term == connection.term => {
                    // There are no writes to record; this only updates `last_reply`.
                    self.record_writes(shard, &connection, []).ok();
                    continue;
                }
                Ok(_) => unavailable("the server is no longer the Redis master"),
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
    pub(super) async fn refresh_slots(self: &Arc<Self>) {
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
                    let new_shards = self.update_slots(ranges);
                    new_shards.iter().for_each(|shard| self.start_pipelines(shard));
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

    /// Replaces the slot table. Returns the shards that are new.
    fn update_slots(&self, ranges: Vec<SlotRange>) -> Vec<Arc<Shard>> {
        let mut table = self.table.write();
        let mut shards = table.shards.clone();
        let mut new_shards = Vec::new();
        let mut masters = Vec::new();
        let mut slots = vec![0; usize::from(SLOTS)];
        for (first, last, address) in ranges {
            let known = shards.iter().position(|shard| shard.address.as_ref() == Some(&address));
            let index = known.unwrap_or_else(|| {
                let shard = Shard::new(Some(address), &self.settings);
                new_shards.push(Arc::clone(&shard));
                shards.push(shard);
                shards.len() - 1
            }) as u16;
            slots[usize::from(first)..=usize::from(last.min(SLOTS - 1))].fill(index);
            if !masters.contains(&index) {
                masters.push(index);
            }
        }
        *table = Arc::new(SlotTable { shards, masters, slots });
        new_shards
    }
}

impl SlotTable {
    fn index_of(&self, slot: u16) -> usize {
        self.slots.get(usize::from(slot)).map_or(0, |index| usize::from(*index))
    }
}

/// Sends recent writes to a new master. It may already have some of them, which is harmless because
/// they are idempotent.
async fn replay(
    connection: &MasterConnection,
    writes: &[(Instant, Arc<RecentWrite>)],
) -> Result<(), StorageError> {
    let mut first_seqs = first_seqs(writes);
    // After taking over a session, this node may have removed entries, and then repeated the append
    // that had added them. The old master skipped those entries as duplicates, but the new one may
    // store them. So run the removals once more at the end.
    let removals = writes.iter().filter(|(_, write)| write.removes_unacked_entries);
    let writes: Vec<_> = writes.iter().chain(removals).collect();
    for batch in replay_batches(&writes) {
        // Each write may need a `Restore` call before it.
        let mut pipeline = Pipeline::with_capacity(2 * batch.len());
        for (_, write) in batch {
            // The new master may lack the queue, or the entries before the first replayed write. So
            // first restore the queue and its next sequence number.
            if let Some(incarnation) = write.queue_before.map(|before| before.incarnation)
                && let Some(start) = first_seqs.remove(&(write.keys.tag, incarnation))
            {
                let mut restore = script_call(Script::Restore, &write.keys);
                restore.arg(&write.keys.identity).arg(&incarnation.get().to_le_bytes());
                restore.arg(start.seq).arg(write.keys.long_id().unwrap_or_default());
                restore.arg(u8::from(start.is_estimate));
                pipeline.add_command(restore);
            }
            pipeline.add_command(write.command.clone());
        }
        let count = pipeline.len();
        for value in connection.run(pipeline.ignore_errors(), count).await? {
            match Reply::new(value) {
                // If the slot has moved, the writes are replayed on its new master.
                Reply::Value(_) | Reply::Moved | Reply::Ask(_) => {}
                Reply::Migrating => return Err(unavailable("Redis Cluster is moving a slot")),
                Reply::Failed(error) => {
                    tracing::error!(%error, "Redis rejected a replayed write; it is lost");
                }
                Reply::NoScript => {
                    return Err(unavailable("Redis no longer has the scripts of this node"));
                }
                Reply::TryAgain { reason, .. } => return Err(refused(reason)),
            }
        }
    }
    Ok(())
}

/// Splits the writes of a replay into pipelines. Each must complete within one read timeout.
fn replay_batches<'a, 'b>(
    writes: &'a [&'b (Instant, Arc<RecentWrite>)],
) -> impl Iterator<Item = &'a [&'b (Instant, Arc<RecentWrite>)]> {
    let (mut bytes, mut count) = (0, 0);
    writes.chunk_by(move |(_, write), _| {
        // If the client or group ID is long, count it too, because a `Restore` call before the
        // write would contain it in full.
        bytes += write.bytes + write.keys.long_id().map_or(0, <[u8]>::len);
        count += 1;
        let fits = bytes < PIPELINE_BYTES && count < REPLAY_BATCH;
        if !fits {
            (bytes, count) = (0, 0);
        }
        fits
    })
}

/// Checks all masters regularly, until [`Shards::stop`] is called.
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

#[cfg(test)]
mod tests {
    use sluice_mqtt::ClientId;
    use sluice_storage::QueueKey;

    use super::super::keys::RedisKeys;
    use super::*;

    /// The lengths of the pipelines that replay `count` writes of this size.
    fn batch_lengths(count: usize, bytes: usize) -> Vec<usize> {
        let write = RecentWrite {
            keys: Arc::new(RedisKeys::new("", &QueueKey::Device(ClientId::new("c")))),
            command: redis::Cmd::new(),
            queue_before: None,
            duplicates: 0,
            removes_unacked_entries: false,
            opens_backlog: false,
            bytes,
        };
        let write = (Instant::now(), Arc::new(write));
        let writes = vec![&write; count];
        replay_batches(&writes).map(<[_]>::len).collect()
    }

    /// A pipeline that cannot complete within the read timeout would fail in every attempt.
    #[test]
    fn large_writes_make_the_pipelines_of_a_replay_shorter() {
        assert_eq!(batch_lengths(600, 100), [256, 256, 88]);
        assert_eq!(batch_lengths(10, 1 << 20), [4, 4, 2]);
        assert_eq!(batch_lengths(2, 10 << 20), [1, 1]);
    }
}

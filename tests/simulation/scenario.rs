//! The settings of a run, which are derived from its seed.

use std::sync::LazyLock;
use std::time::Duration;

use sluice::config::{self, Config};
use sluice_cluster_queues::Settings;
use sluice_cluster_services::Layout;
use sluice_storage::{HistoryConfig, HistoryPolicy};

use crate::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StorageKind {
    /// The embedded engine on a simulated disk.
    Disk,
    /// The in-memory engine. Its appends can be delayed, be rejected, or have an unknown outcome.
    Memory,
    /// Several nodes that share Kafka and Redis in memory.
    Cluster,
}

/// Which faults a run may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FaultKinds {
    /// Clients disconnect, are taken over and change their subscriptions.
    pub(crate) unreliable_clients: bool,
    /// The node loses power or is restarted.
    pub(crate) crashes: bool,
    /// Storage returns errors, or the outcome of an append is unknown.
    pub(crate) storage_errors: bool,
}

/// The settings that only a cluster has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterShape {
    pub(crate) layout: Layout,
    /// The longest time that a request to Kafka or Redis takes without a fault.
    pub(crate) delay: Duration,
    /// Short, so that logs are trimmed during a run.
    pub(crate) retention: Duration,
    pub(crate) queues: Settings,
}

impl Default for ClusterShape {
    fn default() -> Self {
        Self {
            layout: Layout { publish: 1, queue: 1 },
            delay: Duration::ZERO,
            retention: Duration::from_secs(70),
            queues: Settings::default(),
        }
    }
}

impl ClusterShape {
    fn random(rng: &mut Rng) -> Self {
        let mut partitions = || *rng.pick(&[1, 2, 2, 3]);
        Self {
            layout: Layout { publish: partitions(), queue: partitions() },
            delay: Duration::from_millis(*rng.pick(&[0, 0, 5])),
            retention: Duration::from_secs(*rng.pick(&[8, 70])),
            queues: Settings {
                checkpoint_bytes: *rng.pick(&[1 << 10, 8 << 10, 2 << 20]),
                payload_bytes: *rng.pick(&[96 << 10, 256 << 20]),
                burst_bytes: 1 << 20,
                ..Settings::default()
            },
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) storage_kind: StorageKind,
    pub(crate) nodes: usize,
    pub(crate) faults: FaultKinds,
    pub(crate) publishers: u32,
    pub(crate) persistent_subscribers: u32,
    pub(crate) non_persistent_subscribers: u32,
    pub(crate) will_clients: u32,
    /// Members of the shared subscription with persistent sessions.
    pub(crate) members: u32,
    /// Members whose sessions end with their connections.
    pub(crate) non_persistent_members: u32,
    /// The maximum number of messages per publisher.
    pub(crate) messages: u32,
    /// The longest pause of a subscriber between two actions, such as disconnecting.
    pub(crate) max_client_pause_ms: u64,
    /// In a cluster, the longest pause between two faults of a node. A worker saves a checkpoint
    /// only after several seconds without a fault, so some runs need long pauses.
    pub(crate) max_fault_pause_ms: u64,
    /// Redis is rolled back, emptied, full or unavailable. No check makes an exception for this.
    pub(crate) has_redis_faults: bool,
    /// The longest pause of a publisher between two bursts.
    pub(crate) max_publish_pause_ms: u64,
    pub(crate) shape: ClusterShape,
    /// The high-water mark of each connection's outbox.
    pub(crate) high_bytes: usize,
    /// The room for queued messages on the disk of a single node, if it is small.
    pub(crate) max_queued_bytes: Option<u64>,
    /// The message history is on, and reaches no limit.
    pub(crate) keeps_all_messages: bool,
    /// A rule rewrites some topics, and subscribers reject some messages.
    pub(crate) has_rewrites_and_rejections: bool,
    /// When the shared group gets several partitions, counted from the first message.
    pub(crate) spread_after: Option<Duration>,
    pub(crate) config: Config,
}

/// The maximum size of a packet that a client may send.
pub(crate) const MAX_PACKET_BYTES: usize = 8192;

impl Scenario {
    /// The scenario of a cluster with three to five nodes.
    pub(crate) fn cluster(rng: &mut Rng) -> Scenario {
        let nodes = *rng.pick(&[3, 3, 3, 4, 5]);
        let mut scenario =
            Scenario { storage_kind: StorageKind::Cluster, nodes, ..Scenario::new(rng) };
        if scenario.faults.unreliable_clients {
            // Most bugs in a cluster need several faults at once.
            scenario.faults.storage_errors |= rng.chance_per_mille(600);
        }
        if scenario.faults.storage_errors {
            // With this short timeout, a stalled node refuses a CONNECT long before it is declared
            // failed.
            scenario.config.session.claim_timeout = Duration::from_secs(*rng.pick(&[1, 2, 5]));
        }
        if scenario.non_persistent_members > 0 && rng.chance_per_mille(500) {
            // With just one persistent member, the non-persistent member is often the only one that
            // is connected.
            scenario.members = 1;
        }
        scenario.has_redis_faults = rng.chance_per_mille(650);
        scenario.shape = ClusterShape::random(rng);
        if rng.chance_per_mille(150) {
            scenario.overload(rng);
        }
        scenario
    }

    /// The message history is off in a quarter of the runs, and tiny in another quarter.
    pub(crate) fn with_history(mut self, seed: u64) -> Self {
        let (enabled, is_tiny) = (seed % 4 != 3, seed % 4 == 2);
        let (max_age_ms, max_bytes) =
            if is_tiny { (10_000, 64 << 10) } else { (1_200_000, 32 << 20) };
        let policy = HistoryPolicy { enabled, max_age_ms, max_bytes, ..HistoryPolicy::default() };
        self.config.message_history = HistoryConfig { policy, is_fixed: true };
        // The in-memory engine has no history.
        self.keeps_all_messages = enabled && !is_tiny && self.storage_kind != StorageKind::Memory;
        self.has_rewrites_and_rejections = self.keeps_all_messages && seed % 4 == 1;
        let is_spread = self.storage_kind == StorageKind::Cluster && !seed.is_multiple_of(3);
        self.spread_after = is_spread.then(|| Duration::from_millis(seed % 7 * seed % 11 * 500));
        self
    }

    /// The publishers send faster than the cluster can route, so that it must slow them down.
    fn overload(&mut self, rng: &mut Rng) {
        self.messages *= 4;
        self.max_publish_pause_ms = 2;
        self.shape.delay = Duration::from_millis(60);
        self.config.session.dispatch_lag_max_bytes = rng.between(1, 16) << 10;
    }

    pub(crate) fn new(rng: &mut Rng) -> Scenario {
        let storage_kind = *rng.pick(&[StorageKind::Disk, StorageKind::Memory]);
        let (unreliable_clients, crashes, storage_errors) = *rng.pick(&[
            (false, false, false),
            (true, false, false),
            (true, true, false),
            (true, true, false),
            (true, false, true),
            (true, true, true),
        ]);
        let high_bytes = rng.between(4, 24) as usize * 1024;
        Scenario {
            storage_kind,
            nodes: 1,
            faults: FaultKinds { unreliable_clients, crashes, storage_errors },
            publishers: rng.between(2, 4) as u32,
            persistent_subscribers: rng.between(2, 4) as u32,
            non_persistent_subscribers: rng.between(1, 3) as u32,
            will_clients: if unreliable_clients { rng.between(1, 2) as u32 } else { 0 },
            members: rng.between(2, 3) as u32,
            non_persistent_members: u32::from(rng.chance_per_mille(300)),
            messages: rng.between(20, 60) as u32,
            max_client_pause_ms: *rng.pick(&[400, 2000]),
            max_fault_pause_ms: *rng.pick(&[4000, 4000, 16_000]),
            has_redis_faults: false,
            max_publish_pause_ms: 400,
            shape: ClusterShape::default(),
            high_bytes,
            max_queued_bytes: None,
            keeps_all_messages: false,
            has_rewrites_and_rejections: false,
            spread_after: None,
            config: settings(rng, high_bytes),
        }
    }
}

/// Returns a configuration with limits so low that a few clients can reach them.
fn settings(rng: &mut Rng, high_bytes: usize) -> Config {
    static DEFAULTS: LazyLock<Config> = LazyLock::new(|| {
        config::load(None, &config::Env::new()).expect("the built-in settings are valid").config
    });
    let mut config = DEFAULTS.clone();
    config.delivery.write_buffer_high_bytes = high_bytes;
    config.delivery.write_buffer_low_bytes = high_bytes / 2;
    config.delivery.v3_receive_maximum = rng.between(2, 20) as u16;
    config.delivery.delayed_messages = rng.between(0, 12) as usize;
    config.session.receive_maximum = rng.between(4, 20) as u16;
    config.session.read_ahead_messages = rng.between(2, 20) as usize;
    config.session.read_ahead_bytes = rng.between(2, 16) as usize * 1024;
    config.session.inbound_budget_bytes = rng.between(16, 64) as usize * 1024;
    config.session.append_timeout = Duration::from_secs(30);
    config.storage.embedded.segment_bytes = rng.between(16, 256) << 10;
    config
}

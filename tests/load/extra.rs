//! Clients in addition to the steady load: reconnecting clients, new clients, idle clients, a QoS 0
//! flood, and a subscriber to all topics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_harness::load::connection::{Connection, ConnectionEnd, Failure, READ_BUFFER};
use sluice_harness::load::failover::Failover;
use sluice_harness::load::oracle::Ticks;
use sluice_harness::load::series::Series;
use sluice_harness::load::shared::{NODES, PAIRS, Shared};
use sluice_harness::support::{Connect, Level, Packet, wire as packets};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Interval in seconds at which each additional client connects.
const INTERVAL: u32 = 2;
/// Idle clients connect at this rate, per second.
const IDLE_RATE: u32 = 1000;
/// Read buffer of clients that receive no messages.
const SMALL_BUFFER: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdditionalLoad {
    /// Resumes this many persistent sessions per second, each on the next node.
    Resume(u32),
    /// Connects this many clients per second with a new session, and disconnects them.
    Connect(u32),
    /// One publisher per node sends at QoS 0 as fast as it can.
    Flood,
}

impl AdditionalLoad {
    fn connect(self, client: u32) -> Connect {
        match self {
            AdditionalLoad::Resume(_) => {
                Connect::v5(format!("resuming-{client}")).resume().expiry(3600)
            }
            AdditionalLoad::Connect(_) | AdditionalLoad::Flood => {
                Connect::v5(format!("new-{client}"))
            }
        }
    }
}

#[derive(Default)]
pub(crate) struct ExtraClients {
    is_over: AtomicBool,
    /// Idle clients that are connected.
    pub(crate) idle: AtomicUsize,
    /// How long each successful CONNECT of the additional load took.
    pub(crate) connect_times: Mutex<Vec<Ticks>>,
}

impl ExtraClients {
    pub(crate) fn stop(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    fn is_over(&self, shared: &Shared) -> bool {
        self.is_over.load(Ordering::Relaxed) || shared.is_over()
    }

    /// Creates the sessions that are resumed later.
    pub(crate) async fn prepare(shared: Arc<Shared>, load: AdditionalLoad) {
        let AdditionalLoad::Resume(per_second) = load else { return };
        for client in 0..per_second * INTERVAL {
            let (node, connect) = (client as usize % NODES, load.connect(client));
            if let Ok(mut connection) = shared.open(node, &connect, SMALL_BUFFER).await {
                connection.subscribe(&format!("resuming/{client}"), 1).await.ok();
                connection.send(&packets::DISCONNECT).await.ok();
            }
        }
    }

    /// Starts the additional load, which ends with `stop`.
    pub(crate) fn start(
        self: &Arc<Self>,
        handle: &Handle,
        shared: &Arc<Shared>,
        load: AdditionalLoad,
    ) {
        match load {
            AdditionalLoad::Resume(per_second) | AdditionalLoad::Connect(per_second) => {
                let begin = Instant::now();
                for client in 0..per_second * INTERVAL {
                    let first = begin + Duration::from_secs(1) * client / per_second;
                    let (extra, shared) = (Arc::clone(self), Arc::clone(shared));
                    handle.spawn(extra.reconnect(shared, load, client, first));
                }
            }
            AdditionalLoad::Flood => {
                for node in 0..NODES {
                    handle.spawn(Arc::clone(self).flood(Arc::clone(shared), node));
                }
            }
        }
    }

    /// Connects and disconnects one client at its interval.
    async fn reconnect(
        self: Arc<Self>,
        shared: Arc<Shared>,
        load: AdditionalLoad,
        client: u32,
        first: Instant,
    ) {
        let (connect, mut due, mut node) = (load.connect(client), first, client as usize);
        loop {
            sleep_until(due).await;
            if self.is_over(&shared) {
                return;
            }
            node = (node + 1) % NODES;
            let begin = shared.now();
            match shared.open(node, &connect, SMALL_BUFFER).await {
                Ok(mut connection) => {
                    self.connect_times.lock().push(shared.now() - begin);
                    connection.send(&packets::DISCONNECT).await.ok();
                }
                Err(failure) => shared.connect_failed(node, failure),
            }
            due = (due + Duration::from_secs(INTERVAL.into())).max(Instant::now());
        }
    }

    async fn flood(self: Arc<Self>, shared: Arc<Shared>, node: usize) {
        let connect = Connect::v5(format!("flood-{node}"));
        let message = packets::publish(Level::V5, 0, format!("flood/{node}"), 0, &[], [b'.'; 256]);
        let messages = message.repeat(100);
        while !self.is_over(&shared) {
            let Ok(mut connection) = shared.open(node, &connect, SMALL_BUFFER).await else {
                sleep(Duration::from_millis(500)).await;
                continue;
            };
            // After a timeout the last packet may be incomplete, so the client must reconnect.
            while !self.is_over(&shared)
                && timeout(Duration::from_secs(1), connection.send(&messages))
                    .await
                    .is_ok_and(|written| written.is_ok())
            {}
        }
    }

    /// Connects persistent clients to the first node. They neither publish nor receive messages.
    pub(crate) fn connect_idle(
        self: &Arc<Self>,
        handle: &Handle,
        shared: &Arc<Shared>,
        count: u32,
    ) {
        let begin = Instant::now();
        for client in 0..count {
            let (extra, shared) = (Arc::clone(self), Arc::clone(shared));
            handle.spawn(async move {
                sleep_until(begin + Duration::from_secs(1) * client / IDLE_RATE).await;
                extra.stay_connected(shared, client as usize).await;
            });
        }
    }

    async fn stay_connected(self: Arc<Self>, shared: Arc<Shared>, client: usize) {
        let connect = Connect::v5(format!("idle-{client}")).resume().expiry(3600);
        let mut failover = Failover::new(&shared, connect, 0, 1000 + client);
        while let Some(mut connection) = failover.connect(SMALL_BUFFER).await {
            let is_new = !connection.session_present;
            if is_new && connection.subscribe(&format!("idle/{client}"), 1).await.is_err() {
                continue;
            }
            self.idle.fetch_add(1, Ordering::Relaxed);
            let mut is_broken = false;
            while !is_broken && !self.is_over(&shared) {
                // These clients receive nothing, so the timeout is needed to check `is_over`.
                is_broken = connection.recv_within(Duration::from_secs(5)).await.is_err();
            }
            self.idle.fetch_sub(1, Ordering::Relaxed);
            if self.is_over(&shared) {
                connection.send(&packets::DISCONNECT).await.ok();
                return;
            }
            failover.next_node(ConnectionEnd::Closed).await;
        }
    }
}

/// Resumes the same session on one node twice a second, and reports each result.
pub(crate) async fn probe(shared: Arc<Shared>, node: usize, report: impl Fn(Option<Failure>)) {
    let connect = Connect::v5(format!("probe-{node}")).resume().expiry(3600);
    while !shared.is_over() {
        match shared.open(node, &connect, SMALL_BUFFER).await {
            Ok(mut connection) => {
                report(None);
                connection.send(&packets::DISCONNECT).await.ok();
            }
            Err(failure) => report(Some(failure)),
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// A persistent subscriber to the topics of all publishers, which is offline for a while.
pub(crate) struct WildcardSubscriber {
    shared: Arc<Shared>,
    offline: AtomicBool,
    /// For each publisher, the number of the next message.
    next: Mutex<Vec<Option<u32>>>,
    /// The number of messages that had not arrived when a later one from the same publisher did.
    pub(crate) missing: AtomicUsize,
    pub(crate) received: AtomicUsize,
}

impl WildcardSubscriber {
    pub(crate) fn start(handle: &Handle, shared: &Arc<Shared>) -> Arc<WildcardSubscriber> {
        let subscriber = Arc::new(WildcardSubscriber {
            shared: Arc::clone(shared),
            offline: AtomicBool::new(false),
            next: Mutex::new(vec![None; PAIRS]),
            missing: AtomicUsize::new(0),
            received: AtomicUsize::new(0),
        });
        handle.spawn(Arc::clone(&subscriber).run());
        subscriber
    }

    pub(crate) fn set_offline(&self, offline: bool) {
        self.offline.store(offline, Ordering::Relaxed);
    }

    /// The age of the oldest message that this subscriber has not received.
    pub(crate) fn lag(&self) -> Ticks {
        let now = self.shared.now();
        let age = |(pair, next): (usize, &Option<u32>)| {
            let sent = self.shared.histories[pair].lock().sent_at((*next)?)?;
            Some(now.saturating_sub(sent))
        };
        self.next.lock().iter().enumerate().filter_map(age).max().unwrap_or(0)
    }

    async fn run(self: Arc<Self>) {
        let connect = Connect::v5("wildcard").resume().expiry(3600);
        let mut failover = Failover::new(&self.shared, connect, 1, 999);
        while let Some(mut connection) = failover.connect(READ_BUFFER).await {
            let result = self.serve(&mut connection).await;
            while self.offline.load(Ordering::Relaxed) && !self.shared.is_over() {
                sleep(Duration::from_millis(20)).await;
            }
            if let Err(end) = result {
                failover.next_node(end).await;
            }
        }
    }

    async fn serve(&self, connection: &mut Connection) -> Result<(), ConnectionEnd> {
        if !connection.session_present {
            connection.subscribe("load/+/1", 1).await?;
        }
        let mut acks = Vec::new();
        while !self.offline.load(Ordering::Relaxed) && !self.shared.is_over() {
            acks.clear();
            let mut next = connection.recv_within(Duration::from_millis(200)).await?;
            while let Some(Packet::Publish(publish)) = next {
                self.record(&publish.payload);
                acks.extend(packets::ack(4, publish.id));
                next = connection.buffered()?;
            }
            connection.send(&acks).await?;
        }
        connection.send(&packets::DISCONNECT).await
    }

    fn record(&self, payload: &[u8]) {
        let (series, number) = Series::read(payload).expect("a valid payload");
        let next = &mut self.next.lock()[series.publisher];
        let expected = next.unwrap_or(number);
        if number >= expected {
            self.missing.fetch_add((number - expected) as usize, Ordering::Relaxed);
            *next = Some(number + 1);
        }
        self.received.fetch_add(1, Ordering::Relaxed);
    }
}

//! Runs in which a cluster runs out of room, and must still lose nothing (INV-2, INV-4, DEV-5).
//!
//! The random clients queue too little for this, so these follow a script. They all use the first
//! of three nodes. The seed decides on the settings, and on when and how the other nodes fail.

use std::assert_matches;
use std::ops::Range;
use std::time::Duration;

use sluice_cluster_services::Layout;
use sluice_cluster_services::memory::Servers;
use sluice_harness::support::wire::{self, QOS_1};
use sluice_harness::support::{Connect, Level, Packet, prop};
use sluice_mqtt::ClientId;
use sluice_storage::QueueKey;
use tokio::time::{sleep, timeout};

use crate::connection::{Connection, try_open_at};
use crate::host::{Running, StoppedStorage};
use crate::rng::Rng;
use crate::run::{Simulation, dropped_copies};
use crate::scenario::Scenario;

const LAYOUT: Layout = Layout { publish: 1, queue: 3 };
const QUEUE_LIMIT: usize = 10;
/// The offline clients in each partition. A message for them takes 480 bytes of the index.
const FLEET: usize = 8;
/// The index of one node holds this many such messages.
const INDEX_MESSAGES: usize = 840;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    Cache,
    QueueLimit,
    NodeMemory,
}

impl Shortage {
    pub(crate) fn of_seed(seed: u64) -> Option<Self> {
        [Self::Cache, Self::QueueLimit, Self::NodeMemory].get(seed as usize % 19).copied()
    }

    pub(crate) fn scenario(self, rng: &mut Rng) -> Scenario {
        let mut scenario = Scenario { nodes: 3, ..Scenario::cluster(rng) };
        scenario.config.session.receive_maximum = 1000;
        let shape = &mut scenario.shape;
        (shape.layout, shape.delay) = (LAYOUT, rng.ms(0, 5));
        match self {
            Self::Cache => {}
            Self::QueueLimit => shape.queues.limits.messages = QUEUE_LIMIT as u64,
            Self::NodeMemory => shape.queues.index_bytes = 480 * INDEX_MESSAGES as u64,
        }
        scenario
    }

    pub(crate) async fn run(self, sim: &Simulation, mut rng: Rng) {
        let servers = Servers::new(rng.next());
        let mut nodes = Nodes { sim, servers, running: Default::default(), rng: rng.fork() };
        nodes.start_all().await;
        match self {
            Self::Cache => full_cache(sim, &mut nodes, rng).await,
            Self::QueueLimit => burst(sim, &mut nodes, rng).await,
            Self::NodeMemory => nodes_away(sim, &mut nodes).await,
        }
        for (host, running) in sim.hosts.iter().zip(nodes.running) {
            drop(running.map(|running| host.crash(running)));
        }
    }
}

/// Offline clients collect several times what Redis can hold.
async fn full_cache(sim: &Simulation, nodes: &mut Nodes<'_>, mut rng: Rng) {
    let (max_bytes, count) = (rng.between(60_000, 90_000), 100);
    nodes.servers.limit_cache(Some(max_bytes));
    let clients = [("k0", "t"), ("k1", "t"), ("g0", "$share/g/t")];
    for (id, filter) in clients {
        Client::subscriber(sim, id, filter).await.leave().await;
    }
    Client::connect(sim, "p0").await.publish("t", 0..count, 1000).await;
    nodes.restart_one().await;
    sleep(Duration::from_secs(10)).await;
    let percent = nodes.servers.cache_bytes() * 100 / max_bytes;
    for (id, _) in clients {
        Client::connect(sim, id).await.expect(0..count, Duration::ZERO).await;
    }
    assert!((80..100).contains(&percent), "the cache used {percent} % of its memory");
}

/// A slow subscriber and a slow group get a burst. Those that do not acknowledge keep their limit.
async fn burst(sim: &Simulation, nodes: &mut Nodes<'_>, mut rng: Rng) {
    let count = rng.between(200, 250) as usize;
    let idle = [("k1", "t", QUEUE_LIMIT), ("g1", "$share/idle/t", 2 * QUEUE_LIMIT)];
    for (id, filter, _) in idle {
        Client::subscriber(sim, id, filter).await.leave().await;
    }
    let mut subscriber = Client::subscriber(sim, "k0", "t").await;
    let mut member = Client::subscriber(sim, "g0", "$share/g/t").await;
    let mut publisher = Client::connect(sim, "p0").await;
    let publish = async {
        publisher.publish("t", 0..count / 2, 8).await;
        sleep(Duration::from_secs(2)).await;
        publisher.publish("t", count / 2..count, 8).await;
    };
    let restart = async {
        nodes.restart_one().await;
        sleep(sluice_storage::burst::ACK_TIMEOUT + Duration::from_secs(10)).await;
    };
    tokio::join!(
        biased;
        publish,
        restart,
        subscriber.expect(0..count, rng.ms(50, 400)),
        member.expect(0..count, rng.ms(50, 400)),
    );
    for (id, _, kept) in idle {
        Client::connect(sim, id).await.expect(count - kept..count, Duration::ZERO).await;
    }
}

/// The last node has room for only two partitions. The third gets more copies than a dispatcher may
/// have unapplied, while other clients exchange alarms.
async fn nodes_away(sim: &Simulation, nodes: &mut Nodes<'_>) {
    let (stored, count) = (INDEX_MESSAGES * 73 / 100, INDEX_MESSAGES * 98 / 100);
    let dropped = dropped_copies();
    let fleet = |partition| {
        let ids = (0..1000).map(|number| format!("k{number}"));
        let log = |id: &str| LAYOUT.queue_log(&QueueKey::Device(ClientId::new(id)));
        ids.filter(move |id| log(id).partition == partition).take(FLEET)
    };
    for id in (0..LAYOUT.queue).flat_map(fleet) {
        Client::subscriber(sim, &id, "t").await.leave().await;
    }
    let mut feeder = Client::connect(sim, "p0").await;
    feeder.publish("t", 0..stored, 8).await;
    sleep(Duration::from_secs(3)).await;
    nodes.end(1).await;
    nodes.end(2).await;
    sleep(Duration::from_secs(8)).await;
    let cluster = sim.hosts[0].cluster().expect("the first node runs");
    let waiting = (0..LAYOUT.queue).find(|number| cluster.queues().is_waiting_for_memory(*number));
    let waiting = waiting.expect("a partition waits for memory");
    let alarms = async {
        let mut watcher = Client::subscriber(sim, "q0", "alarm").await;
        let mut sensor = Client::connect(sim, "p1").await;
        for number in 0..10 {
            sleep(Duration::from_secs(1)).await;
            let alarm = async {
                sensor.publish("alarm", number..number + 1, 8).await;
                watcher.expect(number..number + 1, Duration::ZERO).await;
            };
            timeout(Duration::from_secs(5), alarm).await.expect("an alarm does not wait");
        }
        assert_eq!(cluster.control().damage(), None);
        nodes.start_all().await;
    };
    tokio::join!(biased; feeder.publish("t", stored..count, 7500), alarms);
    let id = fleet(waiting).next().expect("each partition has clients");
    Client::connect(sim, &id).await.expect(0..count, Duration::ZERO).await;
    assert_eq!(dropped_copies(), dropped);
}

struct Nodes<'a> {
    sim: &'a Simulation,
    servers: Servers,
    running: [Option<Running>; 3],
    rng: Rng,
}

impl Nodes<'_> {
    async fn start_all(&mut self) {
        let all = self.sim.hosts.iter().zip(&mut self.running);
        for (host, running) in all.filter(|(_, running)| running.is_none()) {
            let storage = StoppedStorage::Cluster(self.servers.clone());
            *running = Some(host.start(&self.sim.scenario, storage, &mut self.rng).await);
            self.sim.trace.note(&host.name, "runs");
        }
    }

    /// Stops a node within a few seconds, or cuts its power.
    async fn end(&mut self, number: usize) {
        sleep(self.rng.ms(0, 4000)).await;
        let (host, running) = (&self.sim.hosts[number], self.running[number].take());
        let (running, is_clean) = (running.expect("the node runs"), self.rng.below(2) == 0);
        self.sim.trace.note(&host.name, if is_clean { "stops" } else { "loses power" });
        drop(if is_clean { host.stop(running).await } else { host.crash(running) });
    }

    async fn restart_one(&mut self) {
        let number = self.rng.between(1, 2) as usize;
        self.end(number).await;
        sleep(self.rng.ms(0, 8000)).await;
        self.start_all().await;
    }
}

/// Sends and receives numbers at QoS 1.
struct Client<'a> {
    sim: &'a Simulation,
    id: &'a str,
    connection: Connection,
}

impl<'a> Client<'a> {
    async fn connect(sim: &'a Simulation, id: &'a str) -> Self {
        let connect = Connect::v5(id).keep_alive(0).with(prop::receive_maximum(16));
        let connect = if id.starts_with(['k', 'g']) { connect.persistent() } else { connect };
        let accepted = try_open_at(&sim.hosts[0], sim, id, &connect, 64 << 10).await;
        Self { sim, id, connection: accepted.expect("the first node accepts clients").0 }
    }

    async fn subscriber(sim: &'a Simulation, id: &'a str, filter: &str) -> Self {
        let mut client = Self::connect(sim, id).await;
        client.connection.send(&wire::subscribe(Level::V5, 1, &[], &[(filter.as_bytes(), 1)]));
        assert_matches!(client.recv().await, Packet::Suback { .. });
        client
    }

    async fn leave(self) {
        self.connection.disconnect(self.sim, self.id).await;
    }

    async fn recv(&mut self) -> Packet {
        match timeout(Duration::from_mins(1), self.connection.recv(self.sim, self.id)).await {
            Ok(Ok(packet)) => packet,
            failure => panic!("{} has received nothing: {failure:?}", self.id),
        }
    }

    async fn publish(&mut self, topic: &str, numbers: Range<usize>, bytes: usize) {
        for (number, id) in numbers.clone().zip(1..) {
            let payload = format!("{number:08}{}", "x".repeat(bytes - 8));
            self.connection.send(&wire::publish(Level::V5, QOS_1, topic, id, &[], payload));
        }
        for _ in numbers {
            let answer = self.recv().await;
            assert_matches!(answer, Packet::Ack { code: 0, .. });
        }
    }

    /// Expects exactly these numbers, and takes `pause` for each.
    async fn expect(&mut self, numbers: Range<usize>, pause: Duration) {
        for number in numbers.clone() {
            let Packet::Publish(message) = self.recv().await else { panic!("expected PUBLISH") };
            let received = &message.payload()[..8];
            assert!(received.parse() == Ok(number), "{} got {received}, not {number}", self.id);
            self.connection.send(&wire::ack(4, message.id));
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
        self.sim.trace.note(self.id, format_args!("has received {numbers:?}"));
    }
}

//! Runs in which one tenant takes all that it can get. A quiet tenant must lose nothing, and be
//! refused nothing within its share (QTA-8, QTA-9).
//!
//! Each tenant has a listener. Neither has quotas. The seed decides on the limits, on the order of
//! the hostile requests, and on whether the quiet tenant starts only when the limits are reached.
//! While the quiet tenant has queued messages, the hostile one fills the disk or the index.

use std::assert_matches;
use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;

use sluice::config::{self, Config};
use sluice_harness::support::wire::{self, QOS_1, RETAIN};
use sluice_harness::support::{Connect, Level, Packet, Publish};
use sluice_limits::{DataLimit, guaranteed_share};
use sluice_mqtt::mount::TenantName;
use sluice_telemetry::ListenerKind;
use sluice_tenants::Quotas;
use tokio::time::{sleep, timeout};

use crate::connection::Connection;
use crate::host::{StoppedStorage, empty_storage};
use crate::rng::Rng;
use crate::run::Simulation;
use crate::scenario::{Scenario, StorageKind};

const QUIET: ListenerKind = ListenerKind::Tcp;
const HOSTILE: ListenerKind = ListenerKind::Ws;
const TENANTS: [&str; 2] = ["quiet", "hostile"];
const QUOTA_EXCEEDED: u8 = 0x97;
/// Upper bounds of what the broker counts for the quiet tenant's sessions, subscriptions and delayed
/// messages, and for the topic of a retained message.
const SESSION_BYTES: u64 = 1024;
const SUBSCRIPTION_BYTES: u64 = 360;
const DELAYED_BYTES: u64 = 700;
const TOPIC_BYTES: u64 = 10;
/// The hostile tenant spreads its messages over this many queues.
const HOARDERS: usize = 40;
const HOARDED_BYTES: usize = 1000;
/// The queues of the quiet tenant stay within its guaranteed share of the smallest disk.
const QUEUED_BYTES: usize = 80;

pub(crate) fn scenario(is_cluster: bool, rng: &mut Rng) -> Scenario {
    static WITH_TENANTS: LazyLock<Config> = LazyLock::new(|| {
        let settings = [
            ("LISTENER_TCP_TENANT", TENANTS[0]),
            ("LISTENER_WS_ENABLED", "true"),
            ("LISTENER_WS_TENANT", TENANTS[1]),
        ];
        let env = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
        config::load(None, &env.into()).expect("the settings are valid").config
    });
    let mut scenario = if is_cluster {
        Scenario { nodes: 3, ..Scenario::cluster(rng) }
    } else {
        Scenario { storage_kind: StorageKind::Disk, ..Scenario::new(rng) }
    };
    scenario.max_queued_bytes = Some(rng.between(150_000, 250_000));
    scenario.shape.queues.index_bytes = 144 * rng.between(300, 400);
    scenario.shape.delay = rng.ms(0, 5);
    let config = &mut scenario.config;
    config.security = WITH_TENANTS.security.clone();
    config.session.receive_maximum = 1000;
    config.session.sessions_limit = Some(rng.between(72, 96)).into();
    let mut limit = |low, high| {
        let total = rng.between(low, high);
        DataLimit { total, per_client: total }
    };
    config.session.sessions_max_bytes = Some(limit(150_000, 250_000)).into();
    config.routing.retained_max_count = Some(limit(48, 96));
    config.routing.retained_max_bytes = Some(limit(10_000, 40_000));
    config.routing.delayed_max_bytes = limit(40_000, 60_000);
    scenario
}

pub(crate) async fn run(sim: &Simulation, mut rng: Rng) {
    let mut storage = vec![empty_storage(&sim.scenario, &mut rng)];
    if let StoppedStorage::Cluster(servers) = &storage[0] {
        storage = sim.hosts.iter().map(|_| StoppedStorage::Cluster(servers.clone())).collect();
    }
    let mut nodes = Vec::new();
    for (host, storage) in sim.hosts.iter().zip(storage) {
        nodes.push(host.start(&sim.scenario, storage, &mut rng).await);
    }
    for name in TENANTS {
        let name = TenantName::new(name).expect("the name is valid");
        let created = nodes[0].node.security().tenants().create(name, Quotas::default()).await;
        created.expect("storage has no faults");
    }
    while nodes.iter().any(|running| running.node.security().tenants().len() < TENANTS.len()) {
        sleep(Duration::from_millis(10)).await;
    }

    for number in 0..HOARDERS {
        let mut hoarder = Client::resume(sim, HOSTILE, &number.to_string(), &mut rng).await;
        assert_eq!(hoarder.subscribe(&format!("hoard/{number}")).await, 1);
        hoarder.connection.disconnect(sim, "hoarder").await;
    }
    let hoarding = Client::resume(sim, HOSTILE, "hoarding", &mut rng).await;
    let hostile = Hostile { sim, refusals: Default::default(), is_quiet_done: Cell::new(false) };
    let [a, b, c, mut own] = [(); 4].map(|()| rng.fork());
    let quiet = async {
        let comes_last = own.chance_per_mille(600);
        while comes_last && !hostile.has_reached_all_limits() {
            sleep(Duration::from_millis(100)).await;
        }
        use_whole_share(sim, &mut own, hoard(hoarding)).await;
        hostile.is_quiet_done.set(true);
    };
    tokio::join!(biased; hostile.work("a", a), hostile.work("b", b), hostile.work("c", c), quiet);
    for (host, running) in sim.hosts.iter().zip(nodes) {
        drop(host.crash(running));
    }
}

/// The hostile requests that a limit must refuse in the end.
#[derive(Clone, Copy)]
enum Request {
    Session,
    Subscription,
    Group,
    Retained,
    Delayed,
}

struct Hostile<'a> {
    sim: &'a Simulation,
    /// By [`Request`].
    refusals: [Cell<u32>; 5],
    is_quiet_done: Cell<bool>,
}

impl Hostile<'_> {
    fn has_reached_all_limits(&self) -> bool {
        self.refusals.iter().all(|count| count.get() >= 5)
    }

    fn note(&self, request: Request, code: u8) {
        assert_matches!(code, 0 | 1 | QUOTA_EXCEEDED, "the hostile tenant got {code:#x}");
        let count = &self.refusals[request as usize];
        count.set(count.get() + u32::from(code == QUOTA_EXCEEDED));
    }

    /// Requests become smaller after refusals, so that they also use up the last bytes.
    fn text(&self, request: Request, largest: u64, rng: &mut Rng) -> String {
        let largest = largest >> (2 * self.refusals[request as usize].get()).min(8);
        "x".repeat(rng.between(1, largest.max(1)) as usize)
    }

    async fn work(&self, id: &str, mut rng: Rng) {
        let mut client = Client::resume(self.sim, HOSTILE, id, &mut rng).await;
        for step in 0..5000 {
            if self.has_reached_all_limits() && self.is_quiet_done.get() {
                return;
            }
            sleep(rng.ms(0, if self.has_reached_all_limits() { 500 } else { 30 })).await;
            match rng.below(8) {
                0 | 1 => {
                    let connect = Connect::v5(format!("{id}{step}")).persistent();
                    let opened = Client::open(self.sim, HOSTILE, connect, &mut rng).await;
                    self.note(Request::Session, opened.err().unwrap_or(0));
                }
                2 => {
                    let filter =
                        format!("{step}/{}", self.text(Request::Subscription, 3000, &mut rng));
                    self.note(Request::Subscription, client.subscribe(&filter).await);
                }
                3 => {
                    let name = self.text(Request::Group, 2000, &mut rng);
                    let code = client.subscribe(&format!("$share/{id}{step}{name}/t")).await;
                    self.note(Request::Group, code);
                }
                4 | 5 => {
                    let topic = format!("r/{}", rng.below(200));
                    let payload = self.text(Request::Retained, 400, &mut rng);
                    self.note(Request::Retained, client.publish(RETAIN, &topic, &payload).await);
                }
                6 => {
                    let payload = self.text(Request::Delayed, 1000, &mut rng);
                    self.note(
                        Request::Delayed,
                        client.publish(0, "$delayed/9000/t", &payload).await,
                    );
                }
                _ if rng.chance_per_mille(150) => client.flood().await,
                // The tenant's devices can always return.
                _ => client = Client::resume(self.sim, HOSTILE, id, &mut rng).await,
            }
        }
        panic!(
            "the hostile tenant was not refused, or the quiet one is stuck: {:?}",
            self.refusals
        );
    }
}

/// Fills queues until messages for them have been refused in several rounds.
async fn hoard(mut client: Client<'_>) {
    let (payload, mut rounds_with_refusals) = ("x".repeat(HOARDED_BYTES), 0);
    for _ in 0..100 {
        let mut is_refused = false;
        for number in 0..HOARDERS {
            let code = client.publish(0, &format!("hoard/{number}"), &payload).await;
            assert_matches!(code, 0 | QUOTA_EXCEEDED);
            is_refused |= code == QUOTA_EXCEEDED;
        }
        sleep(Duration::from_millis(300)).await;
        rounds_with_refusals += u32::from(is_refused);
        if rounds_with_refusals == 2 {
            return;
        }
    }
    panic!("the queues have not reached the limit of the storage");
}

/// Takes the guaranteed share of each limit, under the same names as the hostile tenant, and
/// expects every message after `absence`.
async fn use_whole_share(sim: &Simulation, rng: &mut Rng, absence: impl Future<Output = ()>) {
    let Config { session, routing, .. } = &sim.scenario.config;
    let share = |limit: Option<u64>| guaranteed_share(limit.expect("it is set"), TENANTS.len());
    let share_of = |limit: Option<DataLimit>| share(limit.map(|limit| limit.total));
    let sessions = share(session.sessions_limit.get());
    let memory = share_of(session.sessions_max_bytes.get()) - sessions * SESSION_BYTES;
    let retained = share_of(routing.retained_max_count);
    let state =
        "s".repeat((share_of(routing.retained_max_bytes) / retained - TOPIC_BYTES) as usize);

    let readers = [("b", "t"), ("c", "$share/g/t")];
    for (id, filter) in readers {
        let mut reader = Client::resume(sim, QUIET, id, rng).await;
        assert_eq!(reader.subscribe(filter).await, 1, "{filter}");
        reader.connection.disconnect(sim, id).await;
    }
    for number in 3..sessions {
        Client::resume(sim, QUIET, &format!("a{number}"), rng).await;
    }
    let mut device = Client::resume(sim, QUIET, "a", rng).await;
    for number in 3..memory / SUBSCRIPTION_BYTES {
        assert_eq!(device.subscribe(&format!("{number}/x")).await, 1, "subscription {number}");
    }
    for number in 0..retained {
        for payload in ["first", &state] {
            assert_eq!(
                device.publish(RETAIN, &format!("r/{number}"), payload).await,
                0,
                "retained"
            );
        }
    }
    for _ in 0..share_of(Some(routing.delayed_max_bytes)) / DELAYED_BYTES {
        assert_eq!(device.publish(0, "$delayed/9000/t", "later").await, 0, "delayed");
    }
    let payload = |number| format!("{number:QUEUED_BYTES$}");
    let mut numbers = Vec::from_iter((0..rng.between(25, 30)).map(payload));
    for number in &numbers {
        assert_eq!(device.publish(0, "t", number).await, 0);
        sleep(rng.ms(0, 50)).await;
    }
    absence.await;
    numbers.push(payload(numbers.len() as u64));
    assert_eq!(device.publish(0, "t", &numbers[numbers.len() - 1]).await, 0, "short of room");

    for (id, _) in readers {
        let mut reader = Client::resume(sim, QUIET, id, rng).await;
        for number in &numbers {
            assert_eq!(reader.message().await.payload(), *number, "{id}");
        }
    }
    assert_eq!(device.subscribe("r/#").await, 1);
    for _ in 0..retained {
        assert_eq!(device.message().await.payload(), state);
    }
    sim.trace.note("quiet", format_args!("has received {} messages", numbers.len()));
}

struct Client<'a> {
    sim: &'a Simulation,
    connection: Connection,
}

impl<'a> Client<'a> {
    /// Connects to any node. An error is the code in the CONNACK.
    async fn open(
        sim: &'a Simulation,
        listener: ListenerKind,
        connect: Connect,
        rng: &mut Rng,
    ) -> Result<Self, u8> {
        let host = sim.pick_host(rng).await;
        let connection = Connection::new(host, listener, Level::V5, 64 << 10).await;
        let mut client = Self { sim, connection };
        match client.request(&connect.keep_alive(0).bytes()).await {
            0 => Ok(client),
            code => Err(code),
        }
    }

    async fn resume(sim: &'a Simulation, listener: ListenerKind, id: &str, rng: &mut Rng) -> Self {
        let opened = Self::open(sim, listener, Connect::v5(id).persistent(), rng).await;
        opened.unwrap_or_else(|code| panic!("{id} was refused on {listener:?}: {code:#x}"))
    }

    async fn subscribe(&mut self, filter: &str) -> u8 {
        self.request(&wire::subscribe(Level::V5, 1, &[], &[(filter.as_bytes(), 1)])).await
    }

    async fn publish(&mut self, flags: u8, topic: &str, payload: &str) -> u8 {
        self.request(&wire::publish(Level::V5, QOS_1 | flags, topic, 1, &[], payload)).await
    }

    /// A flood is slowed, and refused only if its queues have no room.
    async fn flood(&mut self) {
        let ids = 1..=10;
        for id in ids.clone() {
            self.connection.send(&wire::publish(Level::V5, QOS_1, "t", id, &[], "flood"));
        }
        for _ in ids {
            assert_matches!(self.request(&[]).await, 0 | QUOTA_EXCEEDED);
        }
    }

    /// Returns the code of the next answer. Messages before it stay unacknowledged.
    async fn request(&mut self, packet: &[u8]) -> u8 {
        self.connection.send(packet);
        loop {
            match self.recv().await {
                Packet::Connack { code, .. } | Packet::Ack { code, .. } => return code,
                Packet::Suback { codes, .. } => return codes[0],
                Packet::Publish(_) => {}
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    async fn message(&mut self) -> Publish {
        let Packet::Publish(message) = self.recv().await else { panic!("expected PUBLISH") };
        self.connection.send(&wire::ack(4, message.id));
        message
    }

    async fn recv(&mut self) -> Packet {
        match timeout(Duration::from_mins(1), self.connection.recv(self.sim, "tenant")).await {
            Ok(Ok(packet)) => packet,
            failure => panic!("a client has received nothing: {failure:?}"),
        }
    }
}

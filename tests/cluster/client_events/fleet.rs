//! Devices connect and disconnect while a node is killed. A table of events has their final states.

use std::collections::BTreeMap;
use std::net::{SocketAddrV4, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use sluice_harness::databases::{DatabaseServer, PASSWORD, USER};
use sluice_harness::operator::Operator;
use sluice_harness::support::{
    Broker, Client, ClientStream, Connect, Packet, Random, TIMEOUT, Transport, wire,
};

const THREADS: usize = 50;

/// As in docs/integrations.md.
const TABLE: &str = "CREATE TABLE events (number bigserial, time timestamptz, device text, \
                     event text, session uuid, PRIMARY KEY (session, event))";
const STATES: &str =
    "SELECT DISTINCT ON (device) device, event FROM events ORDER BY device, number DESC";

struct Device {
    id: String,
    /// How many CONNACKs have accepted it.
    accepted: usize,
    /// With the index of its node.
    connection: Option<(usize, Client)>,
}

fn try_connect(address: SocketAddrV4, connect: &Connect) -> Option<Client> {
    let stream = ClientStream::over(TcpStream::connect(address).ok()?, Transport::Tcp);
    let mut client = Client::over(stream, connect.level);
    client.try_send(&connect.bytes());
    let answer = client.recv_or_end(TIMEOUT).ok()??;
    matches!(answer, Packet::Connack { code: 0, .. }).then_some(client)
}

impl Device {
    /// Connects to any node, and then stays, disconnects, or closes the socket.
    fn act(&mut self, nodes: &[SocketAddrV4], random: &mut Random) {
        let connect = match random.below(2) {
            0 => Connect::v311(&self.id).keep_alive(0),
            _ => Connect::v5(&self.id).persistent().keep_alive(600),
        };
        let mut attempts = (random.below(nodes.len())..).map(|n| n % nodes.len()).take(20);
        let connected = attempts.find_map(|node| Some((node, try_connect(nodes[node], &connect)?)));
        let (node, mut client) = connected.expect("a node accepts the device");
        self.accepted += 1;
        let choice = random.below(3);
        if choice == 0 {
            client.try_send(&wire::DISCONNECT);
        }
        self.connection = (choice == 1).then_some((node, client));
    }
}

fn create_integration(node: &Broker, database: &DatabaseServer) {
    database.run(TABLE);
    let configuration = json!({
        "lifecycleEventTypes": ["CLIENT_CONNECTED", "CLIENT_DISCONNECTED"],
        "fields": { "time": "payload.ts", "device": "clientId", "event": "eventType",
                    "session": "payload.sessionId" },
        "clientConfiguration": {
            "host": "127.0.0.1", "port": database.port(), "database": "postgres", "table": "events",
            "credentials": { "type": "basic", "username": USER, "password": PASSWORD },
        },
    });
    let body = json!({ "name": "table", "type": "POSTGRESQL", "configuration": configuration });
    Operator::login(node).post("/api/integration", &body).ok();
}

/// Kills the first node, which also runs the integration.
pub(super) fn run(nodes: &mut [Broker], database: &DatabaseServer, count: usize) {
    create_integration(&nodes[0], database);
    super::catch_up(nodes);
    let device = |n| Device { id: format!("device-{n}"), accepted: 0, connection: None };
    let mut devices = Vec::from_iter((0..count).map(device));
    let addresses = &Vec::from_iter(nodes.iter().map(Broker::address));
    let actions = &AtomicUsize::new(0);
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (seed, part) in (1..).zip(devices.chunks_mut(count / THREADS)) {
            threads.push(scope.spawn(move || {
                let mut random = Random::seeded(seed);
                for index in (0..part.len()).chain(0..part.len()) {
                    part[index].act(addresses, &mut random);
                    actions.fetch_add(1, Ordering::Relaxed);
                }
            }));
        }
        while actions.load(Ordering::Relaxed) < count * 3 / 2
            && !threads.iter().all(|thread| thread.is_finished())
        {
            thread::sleep(Duration::from_millis(1));
        }
        nodes[0].kill();
    });
    let deadline = Instant::now() + 2 * TIMEOUT;
    while let Err(fault) = compare(database, &devices) {
        assert!(Instant::now() < deadline, "{fault}");
        thread::sleep(Duration::from_millis(500));
    }
}

fn compare(database: &DatabaseServer, devices: &[Device]) -> Result<(), String> {
    let states = database.run(STATES);
    let states = BTreeMap::from_iter(states.lines().filter_map(|line| line.split_once('|')));
    let rows = database.run("SELECT device, event, session FROM events ORDER BY number");
    let mut histories: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
    for (device, rest) in rows.lines().filter_map(|line| line.split_once('|')) {
        histories.entry(device).or_default().extend(rest.split_once('|'));
    }
    for Device { id, accepted, connection } in devices {
        let history = histories.remove(id.as_str()).unwrap_or_default();
        for pair in history.chunks(2) {
            let expected = ["CLIENT_CONNECTED", "CLIENT_DISCONNECTED"].map(|e| (e, pair[0].1));
            assert!(expected.starts_with(pair), "{id}: {history:?}");
        }
        let is_online = connection.as_ref().is_some_and(|(node, _)| *node != 0);
        let state = if is_online { "CLIENT_CONNECTED" } else { "CLIENT_DISCONNECTED" };
        if states.get(id.as_str()) != Some(&state) || history.len().div_ceil(2) < *accepted {
            return Err(format!("{id} should end with {state}: {history:?}"));
        }
    }
    Ok(())
}

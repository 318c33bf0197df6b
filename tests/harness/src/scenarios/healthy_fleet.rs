//! Ten minutes of ordinary life raise no problem. The nodes need the default `problems.window-s`,
//! and logins with passwords.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::operator::Operator;
use crate::problem_watcher::Watcher;
use crate::support::{Broker, Client, Connect, Level, prop, wire};

const DEVICES: usize = 61;
const DURATION: Duration = Duration::from_mins(10);
const STEP: Duration = Duration::from_millis(500);
/// Early enough for the time of a planned absence to run out.
const FIRST_RESTART: Duration = Duration::from_secs(90);
const BETWEEN_RESTARTS: Duration = Duration::from_secs(40);

fn login(id: &str) -> Connect {
    Connect::v5(id).user("fleet").password("p").keep_alive(300)
}

fn subscriber(node: &Broker, connect: &Connect, filter: &str) -> Client {
    let mut client = Client::connect(node, connect);
    client.subscribe(filter, 1);
    client
}

/// The devices, followed by two backends. Every second client has a persistent session.
struct Fleet {
    /// With the index of its node.
    clients: Vec<Option<(usize, Client)>>,
}

impl Fleet {
    fn connect(&mut self, n: usize, nodes: &[Broker], node: usize) {
        let connect = login(&format!("client-{n}"));
        let connect = if n.is_multiple_of(2) { connect.persistent() } else { connect };
        let filter = if n < DEVICES { format!("commands/{n}") } else { format!("readings/{n}/#") };
        self.clients[n] = Some((node, subscriber(&nodes[node], &connect, &filter)));
    }

    fn client(&mut self, n: usize) -> &mut Client {
        &mut self.clients[n].as_mut().unwrap().1
    }

    /// The clients of a cluster node move to the next one while it is away.
    fn restart(&mut self, nodes: &mut [Broker], node: usize) {
        let next = (node + 1) % nodes.len();
        if next == node {
            nodes[node].restart()
        } else {
            nodes[node].stop()
        }
        for n in 0..self.clients.len() {
            if self.clients[n].as_ref().is_some_and(|(on, _)| *on == node) {
                self.connect(n, nodes, next);
            }
        }
        if next != node {
            nodes[node].start_again();
        }
    }

    /// One device leaves, with a command on its way, and another one returns.
    fn step(&mut self, step: usize, nodes: &[Broker]) {
        let (n, node) = (step % DEVICES, step / 3 % nodes.len());
        let (_, leaving) = self.clients[n].take().unwrap();
        self.client(DEVICES).publish(format!("commands/{n}"), "report", 1);
        match step % 3 {
            0 => leaving.disconnect(),
            1 => leaving.reset(),
            // It changes its network, and takes over its own session.
            _ => self.connect(n, nodes, node),
        }
        if step.is_multiple_of(20) {
            let expiry = prop::message_expiry(1);
            self.client(DEVICES).publish_with(format!("commands/{n}"), "now", wire::QOS_1, &expiry);
        }
        let back = (step + DEVICES - 8) % DEVICES;
        if self.clients[back].is_none() {
            self.connect(back, nodes, node);
        }
        self.client(back).drain(STEP);
        self.client(back).publish("nobody/listens", "1", 1);
        // A sensor wakes up with a new ID, and switches off without DISCONNECT.
        let backend = DEVICES + step % 2;
        let mut sensor = Client::connect(&nodes[node], &login(&format!("sensor-{step}")));
        sensor.publish(format!("readings/{backend}/{step}"), "1", 1);
        self.client(backend).drain_at_least(1, Duration::from_millis(1));
    }
}

/// A phone with bad reception, a few strangers, and an operator who looks at all topics.
fn disturb(node: &Broker, step: usize) {
    let phone: Vec<Client> = (0..7).map(|_| Client::connect(node, &login("phone"))).collect();
    drop(phone);
    for n in 0..12 {
        let mut stranger = Client::open(node, Level::V5);
        stranger.send(&login(&format!("stranger-{step}-{n}")).password("guess").bytes());
        stranger.expect_connect_refused(&[0x86]);
    }
    subscriber(node, &login("operator"), "#").disconnect();
}

pub fn notifies_nobody(watcher: &Watcher, nodes: &mut [Broker]) {
    let credential = json!({ "userName": "fleet", "password": "p" });
    Operator::login(&nodes[0]).credential("fleet", &credential);
    let mut fleet = Fleet { clients: (0..DEVICES + 2).map(|_| None).collect() };
    (0..DEVICES + 2).for_each(|n| fleet.connect(n, nodes, 0));
    let (start, mut restarted) = (Instant::now(), 0);
    for step in (0..).take_while(|_| start.elapsed() < DURATION) {
        fleet.step(step, nodes);
        if step.is_multiple_of(200) {
            disturb(&nodes[0], step);
        }
        let due = FIRST_RESTART + BETWEEN_RESTARTS * restarted as u32;
        if restarted < nodes.len() && start.elapsed() >= due {
            fleet.restart(nodes, restarted);
            restarted += 1;
        }
        assert_eq!(watcher.bodies().first(), None);
    }
    assert_eq!(restarted, nodes.len());
    for node in nodes {
        assert_eq!(Operator::login(node).get("/api/problems/history").ok()["data"], json!([]));
        assert!(!node.log().contains("problem found"));
        assert!(node.metric("problemChecks_seconds_count") > Some(100.0));
    }
}

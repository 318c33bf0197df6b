//! Nodes, Kafka brokers and Redis masters fail one after another under load. No acknowledged
//! message may be lost or reordered. The publishers and subscribers are those of `tests/crash`.
//!
//! `SLUICE_CLUSTER_FAULTS=30` runs the long version. `SLUICE_CRASH_SEED=…` repeats a run with the
//! same faults.

use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::metadata::{Metadata, MetadataTopic};
use rustix::process::Signal;
use serde_json::json;
use sluice_harness::load::strict::Clients;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::services::Services;
use sluice_harness::support::{Broker, Level, Random, Start};

use crate::nodes::nodes_from;
use crate::redis_server::send_command;

const NODES: usize = 3;
const PUBLISHERS: usize = 3;
const SUBSCRIBERS: [(Level, u8); 3] = [(Level::V311, 1), (Level::V5, 2), (Level::V5, 1)];
/// After the last fault, deliveries must not stall for longer than this.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Kafka needs 5 s of CPU time to start. With a load average of 110 on two cores, this takes 200 s.
const KAFKA_START_TIMEOUT: Duration = Duration::from_mins(15);
/// Restarted Kafka brokers and Redis servers must be in sync within this time.
const SYNC_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// SIGKILL, and a restart after a random time.
    KillNode,
    /// SIGKILL of two nodes at the same time.
    KillTwoNodes,
    /// SIGSTOP until the other nodes declare the node failed, SIGCONT, and a restart.
    SuspendNode,
    /// SIGSTOP for half a second, which is too short to count as a failure.
    PauseNode,
    /// A clean shutdown, and a restart.
    RestartNode,
    /// The node is drained through another node's REST API until it has no clients, then resumed.
    DrainNode,
    /// A rolling restart of all nodes.
    RollingRestart,
    /// SIGKILL of one of three Kafka brokers.
    KillKafka,
    /// SIGKILL of a Redis master. Sentinel or the cluster promotes a replica.
    KillRedis,
}

const NODE_FAULTS: [Fault; 5] = [
    Fault::KillNode,
    Fault::SuspendNode,
    Fault::KillTwoNodes,
    Fault::RestartNode,
    Fault::PauseNode,
];
const REDIS_CLUSTER_FAULTS: [Fault; 3] = [Fault::KillRedis, Fault::KillNode, Fault::KillTwoNodes];
const ALL_FAULTS: [Fault; 8] = [
    Fault::KillKafka,
    Fault::KillRedis,
    Fault::KillNode,
    Fault::SuspendNode,
    Fault::RollingRestart,
    Fault::KillTwoNodes,
    Fault::RestartNode,
    Fault::PauseNode,
];

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Returns the seed of a run, and prints it.
fn seed() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    let seed = env_number("SLUICE_CRASH_SEED").unwrap_or(now.as_nanos() as u64 % 1_000_000);
    eprintln!("seed: SLUICE_CRASH_SEED={seed}");
    seed
}

fn wait_until(description: &str, condition: impl FnMut() -> bool) {
    wait_at_most(SYNC_TIMEOUT, description, condition);
}

fn wait_at_most(timeout: Duration, description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + timeout;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Kafka and Redis, some of whose servers can fail.
struct FaultyServices {
    services: Services,
    redis_ports: Vec<u16>,
    /// The number of Redis masters, and of replicas per master.
    masters: usize,
    replicas: usize,
}

impl FaultyServices {
    /// Three Kafka brokers, and one Redis master with two replicas and three Sentinels.
    fn with_sentinels() -> Self {
        let services = Services::start(&["--kafka", "3", "--redis", "sentinel"]).unwrap();
        FaultyServices { redis_ports: services.redis_ports(), services, masters: 1, replicas: 2 }
    }

    /// One Kafka broker, and a Redis Cluster of three masters with one replica each.
    fn with_redis_cluster() -> Self {
        let services = Services::start(&["--kafka", "1", "--redis", "cluster"]).unwrap();
        FaultyServices { redis_ports: services.redis_ports(), services, masters: 3, replicas: 1 }
    }

    /// What the Kafka broker with this index reports, or `None` if it does not answer.
    fn kafka_metadata(&self, index: usize) -> Option<Metadata> {
        let address = self.services.kafka().split(',').nth(index).unwrap();
        let client: BaseConsumer =
            ClientConfig::new().set("bootstrap.servers", address).create().unwrap();
        client.fetch_metadata(None, Duration::from_secs(5)).ok()
    }

    /// Whether all replicas of all partitions are in sync. Asks the restarted broker, because the
    /// others may not have noticed yet that it was killed.
    fn kafka_is_in_sync(&self, restarted: usize) -> bool {
        let Some(metadata) = self.kafka_metadata(restarted) else { return false };
        let is_in_sync = |topic: &MetadataTopic| {
            topic
                .partitions()
                .iter()
                .all(|partition| partition.isr().len() == partition.replicas().len())
        };
        metadata.brokers().len() == 3 && metadata.topics().iter().all(is_in_sync)
    }

    /// The indices of the Redis masters. Empty while some replicas are not in sync.
    fn redis_masters(&self) -> Vec<usize> {
        let has_fields = |port: u16, words: &[&str]| {
            let info = send_command(port, &["INFO", "replication"]).unwrap_or_default();
            words.iter().all(|word| info.contains(word))
        };
        let count = format!("connected_slaves:{}", self.replicas);
        let mut master_fields = vec!["role:master", &count];
        master_fields.extend(&["slave0:", "slave1:"][..self.replicas]);
        let servers = || self.redis_ports.iter().enumerate();
        let masters = servers()
            .filter(|(_, port)| has_fields(**port, &master_fields))
            .map(|(index, _)| index);
        let masters: Vec<usize> = masters.collect();
        let replica_fields = ["role:slave", "master_link_status:up"];
        let replicas = servers().filter(|(_, port)| has_fields(**port, &replica_fields)).count();
        let are_in_sync = masters.len() == self.masters && replicas == self.masters * self.replicas;
        if are_in_sync { masters } else { Vec::new() }
    }

    fn redis_is_in_sync(&self) -> bool {
        !self.redis_masters().is_empty()
    }

    fn inject(&self, fault: Fault, random: &mut Random) {
        let min_ms = if fault == Fault::KillKafka { 1000 } else { 3000 };
        let pause = Duration::from_millis(min_ms + random.below(6000) as u64);
        let (kind, index) = if fault == Fault::KillKafka {
            ("kafka", random.below(3))
        } else {
            let mut masters = Vec::new();
            wait_until("all Redis replicas are in sync", || {
                masters = self.redis_masters();
                !masters.is_empty()
            });
            ("redis", *random.pick(&masters))
        };
        let name = format!("{kind}{}", index + 1);
        eprintln!("{fault:?}: {name} for {pause:?}");
        self.services.control("kill", &name);
        std::thread::sleep(pause);
        self.services.control("start", &name);
        // A second failure before the first one is repaired could lose the only copy of a message.
        match fault {
            Fault::KillKafka => {
                let answers = || self.kafka_metadata(index).is_some();
                wait_at_most(KAFKA_START_TIMEOUT, "Kafka has started again", answers);
                wait_until("all Kafka replicas are in sync", || self.kafka_is_in_sync(index));
            }
            _ => wait_until("all Redis replicas are in sync", || self.redis_is_in_sync()),
        }
    }
}

/// Three nodes and their clients.
struct Run {
    nodes: Vec<Broker>,
    random: Random,
    clients: Clients,
    /// Declared after the nodes, so that it is dropped last.
    faulty_services: Option<FaultyServices>,
}

impl Run {
    fn start(seed: u64, faulty_services: Option<FaultyServices>) -> Run {
        Run::start_from(Start::new(), seed, faulty_services)
    }

    fn start_from(base: Start, seed: u64, faulty_services: Option<FaultyServices>) -> Run {
        // Failing nodes cause warnings. The only expected error comes from a suspended node, when
        // it finds that the cluster has excluded it.
        let allowed = ["WARN", "excluded this node"];
        // More messages than the default queue limit can arrive while a subscriber waits for a
        // suspended node.
        let base = base
            .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 1_000_000)
            .env("SECURITY_ADMIN_PASSWORD", PASSWORD);
        let services = faulty_services.as_ref().map(|faulty| faulty.services.settings());
        let nodes = nodes_from(&base, &vec![services.unwrap_or_default(); NODES], &allowed);
        let mut random = Random::seeded(seed);
        let addresses = nodes.iter().map(Broker::address);
        let mut clients = Clients::subscribe(addresses, &SUBSCRIBERS, PUBLISHERS, &mut random);
        clients.start();
        Run { nodes, random, clients, faulty_services }
    }

    fn set_addresses_without(&self, failed: Option<usize>) {
        let available = self.nodes.iter().enumerate().filter(|(node, _)| Some(*node) != failed);
        self.clients.shared.set_addresses(available.map(|(_, node)| node.address()));
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::KillKafka | Fault::KillRedis => {
                let faulty_services =
                    self.faulty_services.as_ref().expect("this fault needs services that can fail");
                faulty_services.inject(fault, &mut self.random);
            }
            Fault::RollingRestart => {
                (0..NODES).for_each(|node| self.fail_node(Fault::RestartNode, node))
            }
            Fault::KillTwoNodes => self.kill_two_nodes(),
            Fault::DrainNode => self.drain_node(),
            Fault::KillNode | Fault::SuspendNode | Fault::PauseNode | Fault::RestartNode => {
                let node = self.random.below(NODES);
                self.fail_node(fault, node);
            }
        }
    }

    fn kill_two_nodes(&mut self) {
        let remaining = self.random.below(NODES);
        eprintln!("KillTwoNodes: all but node {remaining}");
        self.clients.shared.set_addresses([self.nodes[remaining].address()]);
        let mut killed: Vec<usize> = (0..NODES).filter(|node| *node != remaining).collect();
        killed.iter().for_each(|node| self.nodes[*node].signal(Signal::KILL));
        killed.iter().for_each(|node| _ = self.nodes[*node].await_exit());
        std::thread::sleep(Duration::from_millis(self.random.below(9000) as u64));
        if self.random.below(2) == 0 {
            killed.reverse();
        }
        killed.iter().for_each(|node| self.nodes[*node].start_again());
        self.set_addresses_without(None);
    }

    /// Clients keep trying the drained node's address, so this also tests that the node refuses
    /// them.
    fn drain_node(&mut self) {
        let index = self.random.below(NODES);
        eprintln!("DrainNode: node {index}");
        let (node, other) = (&self.nodes[index], &self.nodes[(index + 1) % NODES]);
        let operator = Operator::login(other);
        let name = ["a", "b", "c"][index];
        let request = |action: &str| {
            let path = format!("/api/nodes/{name}/{action}");
            other.eventually("the node is known", |_| {
                operator.post(&path, &json!({})).status == 200
            });
        };
        request("drain");
        other.eventually("the node has no clients", |_| {
            let overview = operator.get("/api/overview").ok();
            let mut nodes = overview["nodes"].as_array().unwrap().iter();
            let node = nodes.find(|node| node["nodeId"] == name).unwrap();
            node["draining"] == true && node["connections"] == 0
        });
        request("resume");
        node.eventually("the node has clients again", |node| {
            node.metric("connectedSessions") > Some(0.0)
        });
    }

    fn fail_node(&mut self, fault: Fault, node: usize) {
        eprintln!("{fault:?}: node {node}");
        self.set_addresses_without(Some(node));
        let pause = Duration::from_millis(self.random.below(6000) as u64);
        let node = &mut self.nodes[node];
        match fault {
            Fault::KillNode => {
                node.kill();
                std::thread::sleep(pause);
                node.start_again();
            }
            Fault::SuspendNode => {
                let rejoins = node.log().matches("restarting to rejoin").count();
                node.pause();
                std::thread::sleep(Duration::from_secs(14));
                node.resume();
                crate::nodes::await_rejoin(node, rejoins + 1);
            }
            Fault::PauseNode => {
                node.pause();
                std::thread::sleep(Duration::from_millis(500));
                node.resume();
            }
            Fault::RestartNode => {
                node.stop();
                node.start_again();
            }
            Fault::DrainNode
            | Fault::RollingRestart
            | Fault::KillTwoNodes
            | Fault::KillKafka
            | Fault::KillRedis => {}
        }
        self.set_addresses_without(None);
    }

    /// Injects `faults` faults: first those in `kinds` in order, then random ones of these kinds.
    /// Checks all clients at the end.
    fn run_with_faults(mut self, kinds: &[Fault], faults: usize) {
        for round in 0..faults {
            std::thread::sleep(Duration::from_millis(500 + self.random.below(2000) as u64));
            let fault = kinds.get(round).copied();
            let fault = fault.unwrap_or_else(|| *self.random.pick(kinds));
            self.inject(fault);
            if self.clients.shared.is_over() {
                break;
            }
        }
        let (errors, received) = self.clients.finish(TIMEOUT);
        assert!(errors.is_empty(), "{}", errors.join("\n"));
        assert!(received > 100, "only {received} messages were delivered");
    }
}

/// CLU-1, CLU-3, INV-1, INV-3, SES-6, QOS-1: whatever happens to the nodes, acknowledged
/// messages arrive in order, at QoS 1 at least once and at QoS 2 exactly once. No session is lost,
/// even though publishers and subscribers move between nodes.
#[test]
fn acknowledged_messages_survive_node_failures() {
    let run = Run::start(seed(), None);
    run.run_with_faults(&NODE_FAULTS, env_number("SLUICE_CLUSTER_FAULTS").unwrap_or(5) as usize);
}

/// CLU-1, INV-1, INV-3, with the partitions and timeouts that a cluster has by default.
#[test]
fn a_cluster_with_default_settings_loses_no_message_when_a_node_is_killed() {
    let defaults = Start::new().default_partitions().default_timeouts();
    Run::start_from(defaults, seed(), None).run_with_faults(&[Fault::KillNode], 1);
}

/// ADM-11: the clients of a drained node move to the others, and lose no acknowledged message.
#[test]
fn acknowledged_messages_survive_draining_a_node() {
    let run = Run::start(seed(), None);
    run.run_with_faults(&[Fault::DrainNode], 1);
}

/// No acknowledged message is lost when Kafka brokers and Redis masters fail, too (STO-1, STO-3,
/// docs/decisions/013). A message is acknowledged only after at least two Kafka brokers have stored
/// it.
#[test]
fn acknowledged_messages_survive_kafka_and_redis_failures() {
    let run = Run::start(seed(), Some(FaultyServices::with_sentinels()));
    run.run_with_faults(&ALL_FAULTS, env_number("SLUICE_CLUSTER_FAULTS").unwrap_or(3) as usize);
}

mod long {
    use super::*;

    /// No acknowledged message is lost when masters of a three-master Redis Cluster fail (STO-3,
    /// docs/decisions/013).
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn acknowledged_messages_survive_redis_cluster_failures() {
        let run = Run::start(seed(), Some(FaultyServices::with_redis_cluster()));
        run.run_with_faults(
            &REDIS_CLUSTER_FAULTS,
            env_number("SLUICE_CLUSTER_FAULTS").unwrap_or(2) as usize,
        );
    }
}

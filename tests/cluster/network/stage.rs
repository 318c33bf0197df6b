//! Three nodes, Kafka and Redis on hosts of their own, under a steady load that checks each message.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::metadata::Metadata;
use sluice_harness::load::latency::{Latency, seconds};
use sluice_harness::load::oracle::{TICKS_PER_SECOND, Ticks};
use sluice_harness::load::publisher::Publisher;
use sluice_harness::load::shared::{NODES, PAIRS, Phase, Shared, WINDOW, Window};
use sluice_harness::load::subscriber::Subscriber;
use sluice_harness::operator::PASSWORD;
use sluice_harness::services::Services;
use sluice_harness::support::{Broker, Start};
use tokio::runtime::{Builder, Runtime};

use super::hosts::{Host, Link};

/// Messages per second. A build without optimization must keep up, beside three Kafka brokers.
const RATE: u32 = 200;
/// The service has resumed when no message is older than this for a second.
const NORMAL_LATENCY: Ticks = TICKS_PER_SECOND;
/// Well below the 60 seconds after which a request to Kafka times out.
pub(super) const RESUME_TIMEOUT: Duration = Duration::from_secs(35);
const CONTROL_LOG: &str = "tbmq.msg.all";

/// The fields are dropped in this order.
pub(super) struct Stage {
    _clients: Runtime,
    load: Arc<Shared>,
    pub(super) nodes: [Broker; NODES],
    pub(super) services: Services,
    pub(super) node_hosts: [Host; NODES],
    pub(super) kafka_hosts: Vec<Host>,
    /// Runs Redis and the clients.
    pub(super) bridge: Host,
}

impl Stage {
    /// `timings` are those of Kafka: `default` or `compose`.
    pub(super) fn start(brokers: u8, timings: &str) -> Self {
        let bridge = Host::bridge();
        let kafka_hosts: Vec<_> = (1..=brokers).map(|number| Host::attached(10 + number)).collect();
        let node_hosts = [21, 22, 23].map(Host::attached);
        let mut options = vec![
            format!("--kafka={brokers}"),
            format!("--kafka-timings={timings}"),
            bridge.option_for("redis1"),
            "--redis-option=protected-mode=no".to_owned(),
        ];
        let names = (1..).map(|number| format!("kafka{number}"));
        options.extend(kafka_hosts.iter().zip(names).map(|(host, name)| host.option_for(&name)));
        let services =
            Services::start(&Vec::from_iter(options.iter().map(String::as_str))).unwrap();
        let start = (services.settings().iter())
            .fold(Start::new().optimised_if_built(), |start, (name, value)| start.env(name, value))
            .env("STORAGE_TYPE", "cluster")
            .env("SECURITY_ADMIN_PASSWORD", PASSWORD)
            .env("SECURITY_ALLOW_ANONYMOUS", true)
            .env("SECURITY_MQTT_BASIC_ENABLED", true)
            .allow_log("WARN")
            .allow_log("publish log cannot store messages");
        let nodes = node_hosts.each_ref().map(|host| {
            let start = start.clone().host(host.address).env("TB_SERVICE_ID", host.address);
            host.within(|| start.start())
        });
        let load = Arc::new(Shared::steady(nodes.each_ref().map(|node| node.address().into())));
        let clients = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        for pair in 0..PAIRS {
            clients.spawn(Subscriber::new(&load, pair, false).run());
            clients.spawn(Publisher::new(&load, pair, 1).run());
        }
        clients.spawn(sample(Arc::clone(&load)));
        nodes[0].eventually("the clients connect", |_| load.missing_connections() == 0);
        load.set_rate(RATE);
        let stage =
            Self { _clients: clients, load, nodes, services, node_hosts, kafka_hosts, bridge };
        stage.await_service(stage.now(), 3 * RESUME_TIMEOUT);
        stage
    }

    pub(super) fn now(&self) -> Ticks {
        self.load.now()
    }

    /// Waits until all clients are connected, and their messages arrive promptly. Returns the
    /// seconds from `since` until then.
    #[track_caller]
    pub(super) fn await_service(&self, since: Ticks, timeout: Duration) -> f64 {
        let deadline = Instant::now() + timeout;
        // A fault takes this long to show.
        let mut from = since + NORMAL_LATENCY;
        loop {
            while from + TICKS_PER_SECOND + WINDOW < self.now() {
                if self.load.with_windows(|windows| is_normal_second(windows, from)) {
                    return seconds(from - since);
                }
                from += WINDOW;
            }
            assert!(
                Instant::now() < deadline,
                "the service has not resumed in {timeout:?}:\n{}",
                self.describe_seconds(since)
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// One line for each second: what [`Self::await_service`] looks at.
    fn describe_seconds(&self, since: Ticks) -> String {
        let describe = |from: Ticks| {
            self.load.with_windows(|windows| {
                let Latency { rate, max, .. } = Latency::of(windows, from, from + TICKS_PER_SECOND);
                let absent = windows.get((from / WINDOW) as usize).map_or(0, |it| it.disconnected);
                format!(
                    "{rate} messages, up to {:.1} s old; {absent} clients absent\n",
                    seconds(max)
                )
            })
        };
        (since..self.now()).step_by(TICKS_PER_SECOND as usize).map(describe).collect()
    }

    /// The longest time that a message has waited, in seconds.
    pub(super) fn longest_delay(&self, since: Ticks) -> f64 {
        seconds(self.load.with_windows(|windows| Latency::of(windows, since, self.now())).max)
    }

    /// The view of one broker, or `None` if it does not answer.
    fn metadata(&self, broker: usize) -> Option<Metadata> {
        let server = self.services.kafka().split(',').nth(broker).unwrap();
        let client: BaseConsumer =
            ClientConfig::new().set("bootstrap.servers", server).create().unwrap();
        client.fetch_metadata(Some(CONTROL_LOG), Duration::from_millis(500)).ok()
    }

    /// The index of the broker that leads the control log, according to `witness`.
    pub(super) fn leader(&self, witness: usize) -> Option<usize> {
        let id = self.metadata(witness)?.topics().first()?.partitions().first()?.leader();
        usize::try_from(id - 1).ok()
    }

    /// The connections of a node to Kafka, the busiest first.
    pub(super) fn kafka_links(&self, node: usize) -> Vec<Link> {
        let mut links = self.node_hosts[node].links();
        links.retain(|link| self.kafka_hosts.iter().any(|host| host.address == *link.to.ip()));
        links.sort_by_key(|link| std::cmp::Reverse(link.bytes));
        links
    }

    /// Checks that every node is healthy, and that every message has arrived, in order.
    pub(super) fn finish(self) {
        for node in &self.nodes {
            node.eventually("the node is healthy", |node| node.get("/actuator/health").0 == 200);
        }
        self.load.set_rate(0);
        self.nodes[0].eventually("all messages arrive", |_| self.load.all_received());
        self.load.advance_to(Phase::End);
        let counts = self.load.counts();
        assert!(counts.acked > 0, "{counts:?}");
        assert_eq!(
            (counts.lost, counts.reordered, self.load.sessions_lost()),
            (0, 0, 0),
            "{counts:?}"
        );
    }
}

fn is_normal_second(windows: &[Window], from: Ticks) -> bool {
    let latency = Latency::of(windows, from, from + TICKS_PER_SECOND);
    let second = windows.iter().skip((from / WINDOW) as usize);
    let mut second = second.take((TICKS_PER_SECOND / WINDOW) as usize);
    latency.rate > 0 && latency.max <= NORMAL_LATENCY && second.all(|it| it.disconnected == 0)
}

async fn sample(load: Arc<Shared>) {
    loop {
        load.sample();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

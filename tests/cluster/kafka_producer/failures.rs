//! The producer keeps docs/decisions/020 and 021 while three Kafka brokers fail in different ways.

use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use sluice_cluster_services::{LogId, Topic, WriteError};
use sluice_harness::services::Services;
use sluice_harness::support::free_port;
use sluice_storage_cluster::{Kafka, KafkaSettings};
use sluice_telemetry::metrics;

use super::load::{Load, Oracle, RECORD_BYTES};
use super::{PLAIN_LOGIN, admin, wait_for, wait_until};
use crate::kafka_logs::settings;
use crate::tcp_proxy::TcpProxy;

const CLIENT_ID: &str = "writers";
const SESSION: Duration = Duration::from_secs(2);
/// Kafka refuses this log in some cases. It is the only one of its topic.
const REFUSED: LogId = LogId::RETAINED;

struct Setup {
    /// Connected through the proxies.
    kafka: Kafka,
    oracle: Oracle,
    /// Every broker leads several of these. The first one is [`REFUSED`].
    logs: Vec<LogId>,
    proxies: Vec<TcpProxy>,
    services: Services,
}

/// The cases share one test, because three brokers start slowly.
#[test]
fn appends_are_stored_once_and_in_order_while_kafka_fails() {
    let setup = Setup::start();
    let cases: [(&str, fn(&Setup)); 8] = [
        ("forgotten producer ID", forgotten_producer_id),
        ("lost answers", lost_answers),
        ("refused partition", refused_partition),
        ("refusal after a lost answer", refusal_after_a_lost_answer),
        ("expiring sessions", expiring_sessions),
        ("quota", quota),
        ("frozen leader", frozen_leader),
        ("killed leader", killed_leader_and_too_few_replicas),
    ];
    for (name, case) in cases {
        let started = Instant::now();
        case(&setup);
        eprintln!("{name}: passed in {:.1?}", started.elapsed());
    }
}

fn forgotten_producer_id(setup: &Setup) {
    setup.oracle.expect_all_stored(setup.load(&setup.logs));
    setup.logs.iter().step_by(4).for_each(|log| setup.oracle.delete_records(*log));
    let servers = setup.servers();
    admin::configure(&servers, None, "producer.id.expiration.ms", "1");
    for log in &setup.logs {
        let topic = setup.topic(*log);
        wait_until("Kafka forgets the producer", || {
            servers.iter().all(|server| admin::knows_no_producer(server, &topic, log.partition))
        });
    }
    admin::configure(&servers, None, "producer.id.expiration.ms", "86400000");
    setup.oracle.expect_all_stored(setup.load(&setup.logs));
}

fn lost_answers(setup: &Setup) {
    let leaders = setup.leaders();
    for (broker, proxy) in setup.proxies.iter().enumerate() {
        let logs = |is_led: bool| -> Vec<LogId> {
            let all = setup.logs.iter().zip(&leaders);
            all.filter(|(_, leader)| (**leader == broker) == is_led).map(|(log, _)| *log).collect()
        };
        // On a busy machine, a broker can lose all its partitions.
        if logs(true).is_empty() {
            continue;
        }
        let (led, others) = (setup.load(&logs(true)), setup.load(&logs(false)));
        proxy.discard_answers();
        others.advance();
        setup.oracle.await_unconfirmed(&led);
        proxy.disconnect();
        setup.oracle.expect_all_stored(led);
        setup.oracle.expect_all_stored(others);
    }
}

fn refused_partition(setup: &Setup) {
    let (refused, others) = (setup.load(&[REFUSED]), setup.load(&setup.logs[1..]));
    setup.limit_batches(RECORD_BYTES);
    refused.advance();
    others.advance();
    // The failed writers must store nothing more, although Kafka would accept it.
    setup.limit_batches(2 << 20);
    refused.advance();
    assert_eq!(setup.oracle.check(refused).first(), Some(&(REFUSED, WriteError::NotStored)));
    setup.oracle.expect_all_stored(setup.load(&[REFUSED]));
    setup.oracle.expect_all_stored(others);
}

/// Kafka checks the size of a batch before it looks for a duplicate, so it refuses a stored batch.
fn refusal_after_a_lost_answer(setup: &Setup) {
    let load = setup.load(&[REFUSED]);
    setup.proxies.iter().for_each(TcpProxy::discard_answers);
    setup.oracle.await_unconfirmed(&load);
    setup.limit_batches(RECORD_BYTES);
    setup.proxies.iter().for_each(TcpProxy::disconnect);
    load.advance();
    assert_eq!(setup.oracle.check(load).first(), Some(&(REFUSED, WriteError::InDoubt)));
    setup.limit_batches(2 << 20);
    // If these records reused the batch's sequence numbers, Kafka would not store them.
    setup.oracle.expect_all_stored(setup.load(&setup.logs));
}

fn expiring_sessions(setup: &Setup) {
    let mut settings = KafkaSettings::clone(setup.kafka.settings());
    let login = PLAIN_LOGIN.split(';').filter_map(|pair| pair.split_once(':'));
    let login = login.chain([("security.protocol", "SASL_PLAINTEXT")]);
    settings.config.common = login.map(|(key, value)| (key.into(), value.into())).collect();
    settings.config.servers = setup.services.kafka_with_sasl().into();
    let kafka = open(&settings);
    let load = Load::start(&kafka, &setup.logs);
    load.advance();
    std::thread::sleep(SESSION);
    setup.oracle.expect_all_stored(load);
}

fn quota(setup: &Setup) {
    let (load, before) = (setup.load(&setup.logs), metrics::KAFKA_THROTTLED.totals().0);
    admin::set_quota(setup.servers()[0], ("client-id", CLIENT_ID), Some(30_000));
    wait_until("Kafka throttles", || metrics::KAFKA_THROTTLED.totals().0 > before);
    load.advance();
    admin::set_quota(setup.servers()[0], ("client-id", CLIENT_ID), None);
    setup.oracle.expect_all_stored(load);
}

fn frozen_leader(setup: &Setup) {
    let (load, leader) = (setup.load(&setup.logs), setup.leaders()[1]);
    setup.control("stop", leader);
    load.advance();
    // The former leader now handles the requests that the producer has since sent elsewhere.
    setup.control("cont", leader);
    setup.leaders();
    setup.oracle.expect_all_stored(load);
}

fn killed_leader_and_too_few_replicas(setup: &Setup) {
    let (load, leader) = (setup.load(&setup.logs), setup.leaders()[1]);
    setup.control("kill", leader);
    setup.oracle.expect_all_stored(load);

    let (mut servers, topic) = (setup.servers(), setup.topic(REFUSED));
    servers.remove(leader);
    admin::configure(&servers, Some(&topic), "min.insync.replicas", "3");
    let (others, refused) = (setup.load(&setup.logs[1..]), Load::start(&setup.kafka, &[REFUSED]));
    (0..3).for_each(|_| others.advance());
    assert_eq!(refused.completed(), 0);
    admin::configure(&servers, Some(&topic), "min.insync.replicas", "2");
    setup.oracle.expect_all_stored(refused);
    setup.oracle.expect_all_stored(others);
}

/// Retries like a starting node.
fn open(settings: &KafkaSettings) -> Kafka {
    let open = || Kafka::open(settings.clone()).inspect_err(|error| eprintln!("{error}")).ok();
    wait_for("Kafka is available", open)
}

impl Setup {
    fn start() -> Self {
        let ports = [(); 3].map(|()| free_port());
        let proxied = ports.map(|port| format!("--kafka-proxy-port={port}"));
        let expiry = format!("--kafka-property=connections.max.reauth.ms={}", SESSION.as_millis());
        let mut options = vec![
            "--kafka=3",
            "--redis=none",
            "--kafka-sasl=SASL_PLAINTEXT",
            "--kafka-property=producer.id.expiration.check.interval.ms=500",
            "--kafka-property=quota.window.num=2",
            &expiry,
        ];
        options.extend(proxied.iter().map(String::as_str));
        let services = Services::start(&options).unwrap();
        let targets = services.setting("KAFKA_BEHIND_PROXY").split(',');
        let targets = targets.map(|server| server.rsplit(':').next().unwrap().parse().unwrap());
        let proxies = targets.zip(ports).map(|(to, port)| TcpProxy::start(port, to)).collect();

        let mut settings = settings(&services);
        settings.config.publish_partitions = Some(3);
        let oracle = Oracle::new(open(&settings));
        settings.config.servers = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
        settings.config.common = vec![("client.id".into(), CLIENT_ID.into())];
        let kafka = open(&settings);
        let topics =
            [REFUSED.topic, Topic::Control, Topic::Publish, Topic::Downlink, Topic::History];
        let logs = topics.into_iter().flat_map(|topic| kafka.layout().logs(topic)).collect();
        Self { kafka, oracle, logs, proxies, services }
    }

    /// Starts a load, and waits until it runs.
    #[track_caller]
    fn load(&self, logs: &[LogId]) -> Load {
        let load = Load::start(&self.kafka, logs);
        load.advance();
        load
    }

    fn servers(&self) -> Vec<&str> {
        self.services.kafka().split(',').collect()
    }

    fn topic(&self, log: LogId) -> String {
        self.kafka.settings().log_topic(log.topic)
    }

    fn control(&self, action: &str, broker: usize) {
        self.services.control(action, &format!("kafka{}", broker + 1));
    }

    fn limit_batches(&self, bytes: usize) {
        let topic = self.topic(REFUSED);
        admin::configure(&self.servers(), Some(&topic), "max.message.bytes", &bytes.to_string());
    }

    /// Waits until all replicas are in sync, and returns the index of each log's leader.
    fn leaders(&self) -> Vec<usize> {
        let view = |server: &str| -> Option<Vec<usize>> {
            let client: BaseConsumer =
                ClientConfig::new().set("bootstrap.servers", server).create().unwrap();
            let metadata = client.fetch_metadata(None, Duration::from_secs(5)).ok()?;
            let leader = |log: &LogId| {
                let topic = metadata.topics().iter().find(|it| it.name() == self.topic(*log))?;
                let found = topic.partitions().iter().find(|it| it.id() == log.partition as i32)?;
                usize::try_from(found.leader() - 1).ok().filter(|_| found.isr().len() == 3)
            };
            self.logs.iter().map(leader).collect()
        };
        // A broker that was frozen has an outdated view at first.
        wait_for("all brokers agree that all replicas are in sync", || {
            self.servers().into_iter().map(view).reduce(|a, b| if a == b { a } else { None })?
        })
    }
}

//! More nodes do not read a message more often.

use sluice_harness::services::Services;
use sluice_harness::support::{Broker, free_port};

use super::setup::{
    await_spread, cluster, expect_payloads, numbered, persistent, publish_all, start_nodes,
};
use crate::tcp_proxy::TcpProxy;

const PAIRS: usize = 16;
const ROUNDS: usize = 10;
const MESSAGES_PER_ROUND: usize = 200;

/// All bytes that the nodes receive from Kafka, including heartbeats and Kafka's protocol.
fn bytes_per_message(nodes: &[Broker], kafka: &TcpProxy) -> f64 {
    await_spread(nodes);
    let pair = |number: usize| {
        let topic = format!("{}/{number}", nodes.len());
        let mut subscriber = persistent(&nodes[(number + 1) % nodes.len()], &format!("s{topic}"));
        subscriber.subscribe(&topic, 1);
        (persistent(&nodes[number % nodes.len()], &format!("p{topic}")), subscriber, topic)
    };
    let mut pairs: Vec<_> = (0..PAIRS).map(pair).collect();
    let payloads = &numbered(0..MESSAGES_PER_ROUND, 256);
    let before = kafka.bytes_from_server();
    std::thread::scope(|scope| {
        for (publisher, subscriber, topic) in &mut pairs {
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    publish_all(publisher, topic, payloads);
                    expect_payloads(subscriber, payloads);
                }
            });
        }
    });
    (kafka.bytes_from_server() - before) as f64 / (PAIRS * ROUNDS * MESSAGES_PER_ROUND) as f64
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn four_times_the_nodes_read_at_most_30_percent_more_per_message() {
        let port = free_port();
        let services = Services::start(&["--kafka-proxy-port", &port.to_string()]).unwrap();
        let kafka = TcpProxy::start(port, services.port("KAFKA_BEHIND_PROXY"));
        let cluster = cluster(&services, 16).env("TB_KAFKA_SERVERS", format!("127.0.0.1:{port}"));
        let mut nodes = Vec::new();
        let bytes = [2, 4, 8, 16].map(|count| {
            nodes.extend(start_nodes(&cluster, nodes.len()..count));
            bytes_per_message(&nodes, &kafka)
        });
        let [two, four, eight, sixteen] = bytes;
        assert!(two > 256.0 && eight <= 1.3 * two && sixteen <= 1.3 * four, "{bytes:?}");
    }
}

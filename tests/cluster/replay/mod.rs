//! Replays of past messages in a cluster.

use sluice_harness::scenarios::replay::cases;
use sluice_harness::scenarios::replay::million;

use crate::nodes::nodes_with;

#[test]
fn clients_replay_the_messages_of_another_node() {
    let mut nodes = nodes_with(2, &cases::SETTINGS, &["WARN"]);
    cases::run_all(&mut nodes);
}

mod long {
    use std::time::{Duration, Instant};

    use rdkafka::config::ClientConfig;
    use rdkafka::consumer::{BaseConsumer, Consumer};
    use sluice_harness::services::services;
    use sluice_harness::support::TIMEOUT;

    use super::{cases, million, nodes_with};

    /// A cluster deletes records about once a minute, and needs several rounds.
    const DELETION_TIMEOUT: Duration = Duration::from_secs(400);

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_replay_never_skips_deleted_messages_silently() {
        let services = services();
        let prefix = services.prefix();
        let own = [("TB_KAFKA_PREFIX", prefix.as_str()), ("TB_KAFKA_PUBLISH_PARTITIONS", "1")];
        let settings = [&cases::SETTINGS[..], &own].concat();
        let nodes = nodes_with(1, &settings, &["open access", cases::OVERTAKEN]);
        let kafka: BaseConsumer =
            ClientConfig::new().set("bootstrap.servers", services.kafka()).create().unwrap();
        let topic = format!("{prefix}tbmq.msg.all.publish");
        let bounds = || kafka.fetch_watermarks(&topic, 0, TIMEOUT).unwrap();
        cases::an_overtaken_client_is_told(&nodes, |publisher, _| {
            let (started, (_, end)) = (Instant::now(), bounds());
            while bounds().0 < end {
                assert!(started.elapsed() < DELETION_TIMEOUT, "the log is not being deleted");
                publisher.publish("filler", vec![0; 100_000], 1);
                std::thread::sleep(Duration::from_secs(1));
            }
        });
    }

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_million_messages_are_replayed_beside_live_traffic() {
        let nodes = nodes_with(2, &cases::SETTINGS, &["WARN"]);
        million::run(&nodes);
    }
}

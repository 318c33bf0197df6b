//! The producer of the logs, on real Kafka brokers.

pub(crate) mod admin;
mod compression;
mod failures;
mod load;
mod long;
mod security;

use std::time::{Duration, Instant};

use sluice_harness::services::Services;
use sluice_harness::support::Start;

use crate::kafka_logs::TIMEOUT;

/// The user that `tests/services` creates.
const PLAIN_LOGIN: &str = "sasl.mechanism:PLAIN;sasl.username:sluice;sasl.password:secret";

/// The settings for the nodes of a new cluster.
fn cluster(services: &Services, servers: &str, properties: &str) -> Start {
    let (prefix, settings) = (services.prefix(), services.settings());
    settings
        .iter()
        .fold(Start::new().optimised_if_built(), |start, (name, value)| start.env(name, value))
        .env("TB_KAFKA_PREFIX", &prefix)
        .env("CACHE_PREFIX", &prefix)
        .env("TB_KAFKA_SERVERS", servers)
        .env("TB_KAFKA_DEFAULT_PRODUCER_CONSUMER_CONFIG", properties)
}

#[track_caller]
fn wait_for<T>(description: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[track_caller]
fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, || condition().then_some(()));
}

//! Nodes crash at chosen points while they process messages, and the others continue.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use sluice_harness::load::strict::Clients;
use sluice_harness::support::{Broker, Level, Random};

use crate::nodes::nodes_with_own_settings;

const SUBSCRIBERS: [(Level, u8); 3] = [(Level::V311, 1), (Level::V5, 2), (Level::V5, 1)];
const TIMEOUT: Duration = Duration::from_secs(90);
/// The fail points (see `sluice_telemetry::fail_point`), and how many times a node must reach each
/// one before it can crash there.
const FAIL_POINTS: [(&str, u32); 7] = [
    ("claim.stored", 4),
    ("publish.stored", 60),
    ("queue.appending", 60),
    ("queue.appended", 60),
    ("batch.dispatched", 100),
    ("commit.written", 8),
    ("delivery.acknowledged", 60),
];

/// Makes a node crash at `point` while the file `trigger` exists.
fn settings(point: (&str, u32), trigger: &std::path::Path) -> Vec<(String, String)> {
    let text = format!("{}:{}:{}", point.0, point.1, trigger.display());
    // The publishers are faster than the subscribers, and a fail point can take long to reach.
    let limit = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    vec![("SLUICE_FAIL_POINT".to_owned(), text), (limit.to_owned(), "1000000".to_owned())]
}

/// Each node crashes at its own fail point. When all have crashed once, checks that the subscribers
/// have received every acknowledged message.
fn crash_at(points: &[(&str, u32)]) {
    let folder = tempfile::tempdir().unwrap();
    let triggers: Vec<PathBuf> = points.iter().map(|(name, _)| folder.path().join(name)).collect();
    let node_settings: Vec<_> =
        points.iter().zip(&triggers).map(|(point, trigger)| settings(*point, trigger)).collect();
    let mut nodes = nodes_with_own_settings(&node_settings, &["WARN", "excluded this node"]);
    let addresses = nodes.iter().map(Broker::address);
    let mut clients = Clients::subscribe(addresses, &SUBSCRIBERS, 3, &mut Random::seeded(7));
    triggers.iter().for_each(|trigger| std::fs::write(trigger, "").unwrap());
    clients.start();
    let deadline = Instant::now() + TIMEOUT;
    while triggers.iter().any(|trigger| trigger.exists()) && !clients.shared.is_over() {
        assert!(Instant::now() < deadline, "not all of {points:?} were reached");
        std::thread::sleep(Duration::from_millis(50));
        for (node, trigger) in nodes.iter_mut().zip(&triggers) {
            if trigger.exists() && !node.is_running() {
                std::fs::remove_file(trigger).unwrap();
                node.start_again();
            }
        }
        clients.shared.set_addresses(nodes.iter().map(Broker::address));
    }
    std::thread::sleep(Duration::from_secs(1));
    let (errors, received) = clients.finish(TIMEOUT);
    assert!(errors.is_empty(), "{points:?}: {}", errors.join("\n"));
    assert!(received > 100, "only {received} messages were delivered");
}

/// INV-1, INV-2, QOS-1, STO-3: the nodes crash after they have stored a claim, and before and
/// after they append to a queue.
#[test]
fn nodes_crash_while_they_append_to_queues() {
    crash_at(&[FAIL_POINTS[0], FAIL_POINTS[2], FAIL_POINTS[3]]);
}

/// The nodes crash before PUBACK, at the end of a batch, and after a commit.
#[test]
fn nodes_crash_before_or_after_a_commit() {
    crash_at(&[FAIL_POINTS[1], FAIL_POINTS[4], FAIL_POINTS[5]]);
}

/// One node crashes before a subscriber's acknowledgement is stored in its queue. The other crashes
/// before it acknowledges a PUBLISH.
#[test]
fn nodes_crash_before_they_store_an_acknowledgement() {
    crash_at(&[FAIL_POINTS[6], FAIL_POINTS[1]]);
}

//! A node shuts down while Kafka and Redis are healthy.

use crate::services::services;
use crate::support::Start;

/// The time allowed for connections to end does not limit the wait for pending writes.
#[test]
fn a_node_that_does_not_wait_for_connections_stops_cleanly() {
    if services().is_none() {
        return;
    }
    let mut node = Start::new()
        .env("ACTORS_SYSTEM_DISCONNECT_WAIT_TIMEOUT_MS", 0)
        // The harness opens a connection to find out whether the node is listening.
        .allow_log("connections that did not end in time")
        .start();
    node.stop();
}

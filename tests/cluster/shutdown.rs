//! A node shuts down while Kafka and Redis are healthy.

use crate::services::services;
use crate::support::Start;

/// A node waits for its pending writes at shutdown, even if it gives its connections no time to
/// end.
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

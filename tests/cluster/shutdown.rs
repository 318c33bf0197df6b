//! A node shuts down while Kafka and Redis are healthy.

use rustix::process::Signal;
use sluice_harness::support::{Client, Connect, Start};

use crate::nodes::nodes_with;

/// A node waits for its pending writes at shutdown, even if it gives its connections no time to
/// end.
#[test]
fn a_node_that_does_not_wait_for_connections_stops_cleanly() {
    let mut node = Start::new()
        .env("ACTORS_SYSTEM_DISCONNECT_WAIT_TIMEOUT_MS", 0)
        // The harness opens a connection to find out whether the node is listening. That connection
        // may still be open at shutdown.
        .allow_log("connections that did not end in time")
        .start();
    node.stop();
}

/// CLU-7: a node is declared failed while it disconnects its clients gradually.
#[test]
fn a_node_that_is_fenced_during_its_shutdown_exits_with_an_error() {
    let settings = [("ACTORS_SYSTEM_DISCONNECTS_PER_SECOND", "1")];
    let mut nodes = nodes_with(2, &settings, &["WARN", "excluded this node"]);
    // Disconnecting these clients takes ten seconds.
    let connect = |number: usize| Client::connect(&nodes[0], &Connect::v5(format!("c{number}")));
    let _clients: Vec<Client> = (0..10).map(connect).collect();
    nodes[0].signal(Signal::TERM);
    nodes[0].eventually("the shutdown begins", |node| node.log().contains("received SIGTERM"));
    nodes[0].pause();
    nodes[1].eventually("the node is fenced", |node| node.log().contains("was declared failed"));
    nodes[0].resume();
    let status = nodes[0].await_exit();
    let log = nodes[0].log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("excluded this node"), "{log}");
}

//! A CONNECT waits in a node that is cut off, while its client connects again.

use std::assert_matches;
use std::time::Duration;

use sluice_cluster_services::memory::{LinkFaults, Servers, Traffic};
use sluice_harness::support::{Connect, Packet, wire};
use tokio::time::sleep;

use crate::host::{Host, Running, StoppedStorage};
use crate::rng::Rng;
use crate::scenario::Scenario;
use crate::script::{Client, run};

const SECOND: Duration = Duration::from_secs(1);
const CUTS: [&[Traffic]; 3] = [Traffic::KAFKA, &[Traffic::ControlWrites], &[Traffic::ControlReads]];

/// The session of the client before its first attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Before {
    Missing,
    Offline,
    Connected,
}

struct Nodes {
    slow: Host,
    other: Host,
    running: [Running; 2],
}

impl Nodes {
    async fn start() -> Self {
        let (mut rng, servers) = (Rng::new(1), Servers::new(1));
        let mut scenario = Scenario::new(&mut rng);
        scenario.config.session.claim_timeout = 5 * SECOND;
        let (slow, other) = (Host::new(1), Host::new(2));
        let running = [
            slow.start(&scenario, StoppedStorage::Cluster(servers.clone()), &mut rng).await,
            other.start(&scenario, StoppedStorage::Cluster(servers), &mut rng).await,
        ];
        sleep(SECOND).await;
        Self { slow, other, running }
    }

    /// Applies to the slow node.
    fn block(&self, blocked: &'static [Traffic]) {
        let node = self.running[0].backend.cluster_node().expect("a node of a cluster");
        node.set_faults(LinkFaults { blocked, ..LinkFaults::default() });
    }
}

/// TKO-2.
#[test]
fn a_connect_that_was_given_up_never_ends_a_newer_session() {
    for blocked in CUTS {
        for before in [Before::Missing, Before::Offline, Before::Connected] {
            for is_closed in [true, false] {
                run(give_up_and_connect_again(blocked, before, is_closed));
            }
        }
    }
}

/// `is_closed`: whether the node sees the end of the first attempt's connection.
async fn give_up_and_connect_again(blocked: &'static [Traffic], before: Before, is_closed: bool) {
    let nodes = Nodes::start().await;
    let persistent = Connect::v5("device").persistent();
    let _oldest = match before {
        Before::Missing => None,
        Before::Offline | Before::Connected => {
            let client = Client::connect(&nodes.other, &persistent).await;
            (before == Before::Connected).then_some(client)
        }
    };
    sleep(SECOND).await;

    nodes.block(blocked);
    let first = Client::begin(&nodes.slow, &Connect::v5("device")).await;
    sleep(Duration::from_millis(if is_closed { 100 } else { 2600 })).await;
    let _first = (!is_closed).then_some(first);
    let mut second = Client::connect(&nodes.other, &persistent).await;
    nodes.block(&[]);

    sleep(10 * SECOND).await;
    let case = format!("{blocked:?}, {before:?}, closed: {is_closed}");
    assert!(second.try_send(&wire::PINGREQ).await, "{case}");
    assert_eq!(second.try_recv().await, Some(Packet::Pingresp), "{case}");
}

/// TKO-1: the slow node learns of the older connection only after the newer one has arrived.
#[test]
fn a_client_can_move_to_a_node_that_is_behind() {
    for (lag, expected) in [(SECOND, 0), (3 * SECOND, 0x88)] {
        run(async {
            let (nodes, connect) = (Nodes::start().await, Connect::v5("device"));
            nodes.block(&[Traffic::ControlReads]);
            let mut old = Client::connect(&nodes.other, &connect).await;
            let mut new = Client::begin(&nodes.slow, &connect).await;
            sleep(lag).await;
            nodes.block(&[]);
            assert_matches!(new.recv().await, Packet::Connack { code, .. } if code == expected);
            let _next = Client::connect(&nodes.slow, &connect).await;
            assert_matches!(old.recv().await, Packet::Disconnect { code: 0x8E, .. });
        });
    }
}

/// TKO-7: a node knows the order of its own CONNECTs, however late it stores their claims.
#[test]
fn a_slow_claim_does_not_keep_out_the_next_connect_on_its_node() {
    run(async {
        let (nodes, connect) = (Nodes::start().await, Connect::v5("device"));
        nodes.block(&[Traffic::ControlWrites]);
        let _first = Client::begin(&nodes.slow, &connect).await;
        sleep(SECOND / 10).await;
        let mut second = Client::begin(&nodes.slow, &connect).await;
        sleep(3 * SECOND).await;
        nodes.block(&[]);
        assert_matches!(second.recv().await, Packet::Connack { code: 0, .. });
    });
}

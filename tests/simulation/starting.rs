//! Kafka stops answering while a node that has joined the cluster is still starting.

use std::time::Duration;

use sluice::broker::Node;
use sluice_cluster_services::memory::{LinkFaults, Servers, Traffic};
use tokio::time::{Instant, sleep};

use crate::cluster::ClusterNode;
use crate::rng::Rng;
use crate::scenario::{ClusterShape, Scenario};
use crate::script::run;

/// Longer than any single request waits.
const OUTAGE: Duration = Duration::from_secs(40);
const DELAY: Duration = Duration::from_millis(10);

/// STO-7: whichever step the outage interrupts, the node waits.
#[test]
fn a_starting_node_waits_through_an_outage() {
    for blocked in Traffic::KAFKA.chunks(1).chain([Traffic::KAFKA]) {
        run(async {
            let mut after = Duration::ZERO;
            while start_with_outage(blocked, after).await > after {
                after += DELAY / 4;
            }
        });
    }
}

/// Returns how long the start has taken.
async fn start_with_outage(blocked: &'static [Traffic], after: Duration) -> Duration {
    let mut rng = Rng::new(1);
    let config = Scenario::new(&mut rng).config;
    let shape = ClusterShape { delay: DELAY, ..ClusterShape::default() };
    let (storage, stores) = ClusterNode::open(&Servers::new(1), &config, &shape, &mut rng).await;
    let loaded = Node::load(&config, &stores, Some(storage.cluster.for_sessions()));
    let loaded = loaded.expect("an empty cluster can be loaded");
    let began = Instant::now();
    let start = async { (loaded.start().await, began.elapsed()) };
    let outage = async {
        sleep(after).await;
        storage.set_faults(LinkFaults { blocked, delay: DELAY, ..LinkFaults::default() });
        sleep(OUTAGE).await;
        storage.set_faults(LinkFaults::default());
    };
    let ((started, time), ()) = tokio::join!(biased; start, outage);
    started.unwrap_or_else(|error| panic!("{blocked:?} after {after:?}: {error}")).abort();
    storage.exit();
    time
}

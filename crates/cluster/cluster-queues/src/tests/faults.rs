//! Random faults change nothing that a client sees.

use std::time::Duration;

use futures_util::future::{join, join_all};
use sluice_cluster_services::memory::{LinkFaults, Traffic};
use sluice_storage_testing::contract::text;
use tokio::time::{sleep, timeout};

use super::harness::{Cluster, Node, PAYLOAD_LOG, QUEUE_LOG, pass, random};

const SEEDS: u64 = 16;
const MESSAGES: u64 = 60;
/// Each client, and the second at which it connects.
const CLIENTS: [(&str, u64); 3] = [("early", 0), ("middle", 12), ("late", 25)];

/// Like a connection, it reads only when it has heard of more messages.
async fn receive_all(node: &Node, client: &str, start: u64) -> Vec<String> {
    pass(start).await;
    node.open(client).await;
    let (mut texts, mut after) = (Vec::new(), 0);
    loop {
        let page = node.page(client, after, 3).await;
        for queued in &page.messages {
            texts.push(text(&queued.message));
            after = queued.seq;
            node.ack(client, after);
        }
        if after == MESSAGES {
            return texts;
        }
        if after + 1 >= page.next_seq {
            node.sink.0.wait_for(|heard| (heard.get(client)?.end > after + 1).then_some(())).await;
        }
    }
}

async fn run(seed: u64) {
    let (mut cluster, mut below) = (Cluster::new(seed), random(seed));
    cluster.settings.checkpoint_bytes = 1 << below(14);
    cluster.settings.payload_bytes = 1 << (10 + below(8));
    let names = CLIENTS.map(|(client, _)| client);
    let (mut owner, node) = (cluster.owner(&names).await, cluster.node(&[]).await);
    let delay = Duration::from_millis(below(30));
    let faults = LinkFaults { delay, in_doubt_per_mille: 20, ..LinkFaults::default() };
    node.connection.set_faults(faults);
    let mut second = None;
    let publishing = async {
        for number in 0..MESSAGES {
            cluster.publish(&node, &names, &number.to_string()).await;
            sleep(Duration::from_millis(below(800))).await;
            match below(24) {
                0 => owner = cluster.owner(&[]).await,
                1 => second = Some(cluster.second_owner().await),
                2 => second = None,
                3 | 4 => cluster.servers.save_cache(),
                5 | 6 => cluster.servers.roll_back_cache(),
                7 => cluster.servers.empty_cache(),
                8 => cluster.servers.compact(PAYLOAD_LOG),
                9 => cluster.servers.elect(QUEUE_LOG),
                10 => owner.block(&[Traffic::Cache]),
                11 | 12 => owner.connection.set_faults(faults),
                _ => {}
            }
        }
        owner.block(&[]);
    };
    let receiving = join_all(CLIENTS.map(|(client, start)| receive_all(&node, client, start)));
    let finished = timeout(Duration::from_mins(2), join(publishing, receiving)).await;
    let ((), received) = finished.unwrap_or_else(|_| panic!("seed {seed} stalls"));
    for (client, texts) in names.into_iter().zip(received) {
        assert_eq!(texts, Vec::from_iter((0..MESSAGES).map(|n| n.to_string())), "seed {seed}");
        assert_eq!(node.depth(client).await, Some(0), "seed {seed}");
    }
    assert_eq!(node.control.damage(), None, "seed {seed}");
    if seed.is_multiple_of(8) {
        drop((node, second));
        pass(11 * 60).await;
        assert_eq!(cluster.saved_payloads(), 0, "seed {seed} leaves garbage");
    }
}

#[tokio::test(start_paused = true)]
async fn crashes_second_owners_and_a_forgetful_cache_change_nothing() {
    for seed in 0..SEEDS {
        run(seed).await;
    }
}

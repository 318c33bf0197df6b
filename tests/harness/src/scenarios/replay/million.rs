//! Replays a million messages while their publishers continue.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;

use super::cases::{connect, prepare, publish_numbers, replay, set_history};
use crate::support::{Broker, Connect, SetOnDrop};

const PUBLISHERS: usize = 4;
const PAST_MESSAGES: usize = 1_000_000;
/// The replayed messages take more than 100 MiB.
const TOPIC_PADDING: usize = 100;
const MAX_GROWTH_KIB_PER_PART: u64 = 3 << 10;

pub fn run(nodes: &[Broker]) {
    set_history(&prepare(nodes), &json!({ "maxBytes": 1 << 30 }));
    let (is_replayed, node) = (AtomicBool::new(false), &nodes[nodes.len() - 1]);
    let topic = |n: usize| format!("p/{n}/{}", "x".repeat(TOPIC_PADDING));
    let mut publishers: Vec<_> = (0..PUBLISHERS)
        .map(|n| (connect(&nodes[n % nodes.len()], Connect::v5(n.to_string())), topic(n)))
        .collect();
    let mut published = 0;
    let mut publish = |count: usize| {
        for (publisher, topic) in &mut publishers {
            publish_numbers(publisher, topic, published..published + count);
        }
        published += count;
        published * PUBLISHERS
    };
    while publish(1000) < PAST_MESSAGES {}

    let mut live = connect(node, Connect::v5("live"));
    live.subscribe("p/#", 1);
    // A persistent session also stores its position.
    let mut client = connect(node, Connect::v5("reader").persistent());
    assert_eq!(replay(&mut client, "$stream/plant", "earliest"), 1);
    let mut next = [0; PUBLISHERS];
    let mut receive = |count: usize| {
        for _ in 0..count {
            let message = client.recv_and_ack();
            let expected = &mut next[usize::from(message.topic[2] - b'0')];
            assert_eq!(message.payload(), expected.to_string());
            *expected += 1;
        }
        node.rss_kib()
    };
    let memory = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_replayed.load(Ordering::Relaxed) {
                publish(5);
                (0..5 * PUBLISHERS).for_each(|_| drop(live.recv_and_ack()));
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        let _stop = SetOnDrop(&is_replayed);
        [PAST_MESSAGES / 10; 10].map(&mut receive)
    });
    receive(publish(1) - PAST_MESSAGES);
    client.expect_silence(Duration::from_millis(500));
    assert_eq!(next, [published; PUBLISHERS]);
    // The first parts fill the caches. That of a cluster's history holds 48 MiB.
    let (warm_up, rest) = memory.split_at(if nodes.len() > 1 { 4 } else { 2 });
    let limit = warm_up[warm_up.len() - 1] + MAX_GROWTH_KIB_PER_PART * rest.len() as u64;
    assert!(rest.iter().all(|kib| *kib < limit), "{memory:?} KiB");
}

//! Tests the messages of integrations with storage that fails.

use std::sync::Arc;

use sluice_limits::{BATCH_BYTES, RateWindows};
use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{Epoch, Incarnation, Publisher};
use sluice_storage_testing::Faults;

use super::support::*;
use crate::testing::Node;
use crate::{AtLimit, Progress, PublishError, ServerMessage};

fn message(topic: &str, payload: Vec<u8>) -> ServerMessage {
    let (topic, qos) = (topic.to_owned(), QoS::AtMostOnce);
    ServerMessage { topic, payload, qos, retain: false, expiry_s: None, properties: Vec::new() }
}

async fn publish(node: &Node, messages: &[ServerMessage]) -> Progress {
    let client_id = ClientId::new("bridge");
    let publisher = Publisher { client_id, incarnation: Incarnation::NONE, epoch: Epoch::NONE };
    let server = node.sessions.publisher();
    server.publish_in_order(&Arc::new(publisher), messages.to_vec(), AtLimit::Reject).await
}

/// INT-6
#[tokio::test(start_paused = true)]
async fn no_message_of_an_integration_overtakes_one_that_was_not_stored() {
    let node = Node::new(1 << 20);
    let mut subscriber = node.connect(5, b's').await;
    subscriber.subscribe().await;
    // The large messages make the list need many records, and the last of each group is rejected.
    let large = message("large", vec![0; BATCH_BYTES / 2]);
    let group = |number: u8| [message("t", vec![number]), large.clone(), message("#", Vec::new())];
    let messages = Vec::from_iter((0..20).flat_map(group));
    node.memory.set_faults(Faults { not_stored_per_mille: 500, ..Faults::default() });
    let (mut outcomes, mut failures) = (Vec::new(), 0);
    while outcomes.len() < messages.len() {
        let progress = publish(&node, &messages[outcomes.len()..]).await;
        outcomes.extend(progress.outcomes.iter().map(Result::is_ok));
        failures += usize::from(progress.error.is_some());
    }
    node.clear_faults();
    assert!(failures > 0);
    assert_eq!(outcomes, [true, true, false].repeat(20));
    for number in 0..20 {
        assert_eq!(subscriber.expect(PUBLISH_QOS0).await.last(), Some(&number));
    }
    subscriber.expect_silence().await;
}

/// QUO-2
#[tokio::test(start_paused = true)]
async fn the_quota_is_refunded_only_if_the_messages_are_certainly_not_stored() {
    let node = Node::new(1 << 20);
    let limit = RateWindows::parse_counts("5:86400");
    node.dependencies.limits.throughput.set(limit.as_ref(), None, None);
    let messages = vec![message("t", Vec::new()); 3];
    node.reject_appends();
    assert_eq!(publish(&node, &messages).await.error, Some(PublishError::NotConfirmed));
    node.memory.set_faults(Faults { in_doubt_per_mille: 1000, ..Faults::default() });
    assert_eq!(publish(&node, &messages).await.error, Some(PublishError::NotConfirmed));
    node.clear_faults();
    let Progress { outcomes, error } = publish(&node, &messages).await;
    assert_eq!((outcomes.len(), error), (2, Some(PublishError::QuotaExceeded)));
}

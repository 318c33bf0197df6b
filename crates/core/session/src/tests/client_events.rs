//! Tests client events when storage accepts table rows but rejects messages.

use std::time::Duration;

use sluice_mqtt::{EventType, TopicFilter};
use sluice_telemetry::clock;

use crate::testing::Node;

const TYPES: [EventType; 2] = [EventType::Connected, EventType::Disconnected];
/// The CONNECT of an MQTT 3.1.1 client with a clean session.
const CLEAN: [u8; 13] = [0, 4, b'M', b'Q', b'T', b'T', 4, 2, 0, 0, 0, 1, b'c'];
const QUIET_PERIOD: Duration = Duration::from_secs(5);

async fn queued_events(node: &Node) -> Vec<EventType> {
    let integrations = node.sessions.integrations();
    let queue = integrations.open("i").await.expect("the queue opens");
    let page = integrations.queues().read(&queue.key, queue.incarnation, 0, 100, 1 << 20).await;
    let messages = page.expect("the queue is readable").messages;
    messages.iter().filter_map(|one| EventType::from_topic(one.message.view().topic)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_limited_number_of_events_wait_in_the_row_until_the_log_accepts_them() {
    for crashes in [false, true] {
        let mut node = Node::new(1 << 20);
        let filters = TYPES.map(|event| TopicFilter::new(event.topic()).expect("it is valid"));
        let integrations = node.sessions.integrations();
        integrations.open("i").await.expect("the queue opens");
        integrations.set_filters("i", &filters, None).await.expect("they are stored");
        node.sessions.wanted_events().set(&TYPES);
        node.reject_messages();
        for _ in 0..8 {
            node.connect_with(4, &CLEAN).await.expect_end().await;
            tokio::time::sleep(QUIET_PERIOD).await;
        }
        let server_unavailable = 3;
        assert_eq!(node.try_connect(4, &CLEAN).await.1, server_unavailable);
        node.clear_faults();
        if crashes {
            node = node.crash(Duration::ZERO);
        }
        let tasks = node.sessions.start();
        // The timers of sessions follow the real clock. Only the integration's session remains.
        let deadline_ms = clock::steady_ms() + 30_000;
        while node.sessions.total() > 1 {
            assert!(clock::steady_ms() < deadline_ms, "the client's session does not end");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        tokio::time::sleep(QUIET_PERIOD).await;
        assert_eq!(queued_events(&node).await, TYPES.repeat(8), "crashes: {crashes}");
        tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

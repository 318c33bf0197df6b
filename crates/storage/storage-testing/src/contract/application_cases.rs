//! Test cases for the queues of APPLICATION clients and their shared groups. An engine may append
//! an entry again after a replay, as long as no client receives it twice. These cases therefore do
//! not check whether `append` detects duplicates.

use std::assert_matches;
use std::sync::Arc;

use sluice_mqtt::ClientId;
use sluice_storage::{Appended, Incarnation, QueueKey, StorageError};

use super::harness::{device_queue, id_range};
use super::{Factory, Harness, Options};

/// A name that needs escaping in Kafka and Redis.
const NAME: &str = "$share/g/+/{x} ü/#";

/// The queues of a client and of a shared group with the same name.
fn queue_keys() -> [QueueKey; 2] {
    [QueueKey::Application(ClientId::new(NAME)), QueueKey::ApplicationGroup(Arc::from(NAME))]
}

fn texts(queue: &[(u64, String)]) -> Vec<&str> {
    queue.iter().map(|entry| entry.1.as_str()).collect()
}

/// APP-1, APP-3, SHR-4: messages are read in order and acknowledged in any order, and their number
/// is not limited. A client's queue and a group's queue with the same name are different.
pub async fn application_queues_are_read_in_order(factory: &dyn Factory) {
    let options = Options { queue_limit: 3, ..Options::default() };
    let mut harness = Harness::with(factory, options).await;
    for (index, key) in queue_keys().into_iter().enumerate() {
        let incarnation = Incarnation::new(7 + index as u64);
        let state = harness.open(&key, incarnation).await;
        assert_eq!((state.incarnation, state.next_seq, state.id_ranges.len()), (incarnation, 1, 0));
        harness.publish(&["a", "b", "c"]).await;
        harness.publish(&["d", "e"]).await;
        for result in harness.route(&key, incarnation).await {
            assert_matches!(result, Appended::Added { .. }, "{key}");
        }
        let found = harness.queue(&key, incarnation).await;
        assert_eq!(texts(&found), ["a", "b", "c", "d", "e"], "{key}");
        assert_eq!(harness.stores.queues.inspect.depth(&key), 5);
        harness.stores.queues.session.ack(
            &key,
            incarnation,
            &[found[3].0, found[0].0],
            found[4].0 + 1,
        );
        assert_eq!(texts(&harness.queue(&key, incarnation).await), ["b", "c", "e"], "{key}");
        assert_eq!(harness.stores.queues.inspect.depth(&key), 3);
        let state = harness.open(&key, incarnation).await;
        assert_eq!((state.next_seq, state.sent_below), (found[4].0 + 1, found[4].0 + 1));
        assert_eq!(texts(&harness.queue(&key, incarnation).await), ["b", "c", "e"], "{key}");
    }
    let other =
        harness.stores.queues.session.read(&queue_keys()[0], Incarnation::new(8), 0, 9, 9999).await;
    assert_matches!(other, Err(StorageError::Fenced), "the queue has another incarnation");
    assert_eq!(harness.stores.queues.inspect.depth(&device_queue(NAME)), 0);
}

/// APP-2, SHR-4: after a clean restart and after a crash, a queue contains only the unacknowledged
/// messages. It remembers their packet IDs, and for which of them the client has sent PUBREC.
pub async fn application_queues_survive_restarts(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    for key in queue_keys() {
        harness.open(&key, Incarnation::new(3)).await;
        harness.publish(&["a", "b", "c", "d"]).await;
        harness.route(&key, Incarnation::new(3)).await;
        let seqs: Vec<u64> =
            harness.queue(&key, Incarnation::new(3)).await.iter().map(|entry| entry.0).collect();
        harness.reserve(&key, Incarnation::new(3), id_range(1, 1, 4)).await;
        harness.stores.queues.session.ack(&key, Incarnation::new(3), &seqs[..2], 5);
        harness.mark_received(&key, Incarnation::new(3), &[seqs[2]]).await;
        harness.commit("four");
        harness.restart().await;
        let state = harness.open(&key, Incarnation::new(3)).await;
        assert_eq!((state.next_seq, &state.id_ranges[..]), (5, &[id_range(1, 1, 4)][..]), "{key}");
        let page = harness.page(&key, Incarnation::new(3), 0, 9).await;
        let has_pubrec: Vec<(u64, bool)> =
            page.messages.iter().map(|message| (message.seq, message.has_pubrec)).collect();
        assert_eq!(has_pubrec, [(seqs[2], true), (seqs[3], false)], "{key}");
        harness.publish(&["e"]).await;
        harness.route(&key, Incarnation::new(3)).await;
        harness.crash().await;
        harness.open(&key, Incarnation::new(3)).await;
        harness.route(&key, Incarnation::new(3)).await;
        let found = harness.queue(&key, Incarnation::new(3)).await;
        assert_eq!(texts(&found), ["c", "d", "e"], "{key}");
    }
}

/// SHR-5: removing entries does not change the send position (`sent_below`), so messages that were
/// never sent do not get the DUP flag.
pub async fn application_queues_keep_their_send_position(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let [key, _] = queue_keys();
    harness.open(&key, Incarnation::new(3)).await;
    harness.publish(&["a", "b", "c", "d"]).await;
    harness.route(&key, Incarnation::new(3)).await;
    assert_eq!(texts(&harness.queue(&key, Incarnation::new(3)).await), ["a", "b", "c", "d"]);
    harness.reserve(&key, Incarnation::new(3), id_range(1, 1, 4)).await;
    // The connection ends after it has sent only "a".
    harness.stores.queues.session.close(&key, Incarnation::new(3), 2);
    harness
        .stores
        .queues
        .append
        .remove_entries(&key, Incarnation::new(3), &[3])
        .await
        .expect("the entry can be removed");
    assert_eq!(harness.open(&key, Incarnation::new(3)).await.sent_below, 2);
    assert_eq!(texts(&harness.queue(&key, Incarnation::new(3)).await), ["a", "b", "d"]);
}

/// DEV-8: a queue ends with its session or group. The next one with the same name starts empty.
pub async fn application_queues_end_with_their_session(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    for key in queue_keys() {
        harness.open(&key, Incarnation::new(5)).await;
        harness.publish(&["a", "b"]).await;
        harness.route(&key, Incarnation::new(5)).await;
        harness.stores.queues.session.remove(&key, Incarnation::new(5));
        let state = harness.open(&key, Incarnation::new(6)).await;
        assert_eq!((state.incarnation.get(), state.next_seq), (6, 1), "{key}");
        assert!(harness.queue(&key, Incarnation::new(6)).await.is_empty(), "{key}");
        harness.publish(&["c"]).await;
        harness.route(&key, Incarnation::new(6)).await;
        assert_eq!(texts(&harness.queue(&key, Incarnation::new(6)).await), ["c"], "{key}");
        assert_eq!(harness.stores.queues.inspect.depth(&key), 1);
    }
}

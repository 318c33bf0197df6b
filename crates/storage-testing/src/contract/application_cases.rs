//! Queues of APPLICATION clients and groups. An engine may append an entry again after a replay, as
//! long as no client receives it twice, so these cases do not check whether `append` detects
//! duplicates.

use std::sync::Arc;

use sluice_mqtt::ClientId;
use sluice_storage::{Appended, QueueKey, StorageError};

use super::harness::{client, id_range};
use super::{Factory, Harness, Options};

/// The queues of a client and of a shared group, with a name that needs escaping in Kafka and
/// Redis.
fn logs() -> [QueueKey; 2] {
    let name = "$share/g/+/{x} ü/#";
    [QueueKey::Application(ClientId::new(name)), QueueKey::ApplicationGroup(Arc::from(name))]
}

fn texts(queue: &[(u64, String)]) -> Vec<&str> {
    queue.iter().map(|one| one.1.as_str()).collect()
}

/// APP-1, APP-3, SHR-4: messages are read in order and acknowledged in any order, and their number
/// is not limited. A client's queue and a group's queue with the same name are different.
pub async fn application_queues_are_read_in_order(factory: &dyn Factory) {
    let options = Options { queue_limit: 3, ..Options::default() };
    let mut harness = Harness::with(factory, options).await;
    for (at, log) in logs().into_iter().enumerate() {
        let number = 7 + at as u64;
        let state = harness.open(&log, number).await;
        assert_eq!((state.incarnation, state.next_seq, state.id_ranges.len()), (number, 1, 0));
        harness.publish(&["a", "b", "c"]).await;
        harness.publish(&["d", "e"]).await;
        for result in harness.route(&log, number).await {
            assert!(matches!(result, Appended::Added { .. }), "{log}: {result:?}");
        }
        let found = harness.queue(&log, number).await;
        assert_eq!(texts(&found), ["a", "b", "c", "d", "e"], "{log}");
        assert_eq!(harness.stores.queues.depth(&log), 5);
        harness.stores.queues.ack(&log, number, &[found[3].0, found[0].0], found[4].0 + 1);
        assert_eq!(texts(&harness.queue(&log, number).await), ["b", "c", "e"], "{log}");
        assert_eq!(harness.stores.queues.depth(&log), 3);
        let state = harness.open(&log, number).await;
        assert_eq!((state.next_seq, state.sent_below), (found[4].0 + 1, found[4].0 + 1));
        assert_eq!(texts(&harness.queue(&log, number).await), ["b", "c", "e"], "{log}");
    }
    let other = harness.stores.queues.read(&logs()[0], 8, 0, 9, 9999).await;
    assert!(matches!(other, Err(StorageError::Fenced)), "the queue has another incarnation");
    assert_eq!(harness.stores.queues.depth(&client("$share/g/+/{x} ü/#")), 0);
}

/// APP-2, SHR-4: after a clean restart and after a crash, a queue contains only the unacknowledged
/// messages. It remembers their packet ids, and for which of them the client has sent PUBREC.
pub async fn application_queues_survive_restarts(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    for log in logs() {
        harness.open(&log, 3).await;
        harness.publish(&["a", "b", "c", "d"]).await;
        harness.route(&log, 3).await;
        let seqs: Vec<u64> = harness.queue(&log, 3).await.iter().map(|one| one.0).collect();
        harness.reserve(&log, 3, id_range(1, 1, 4)).await;
        harness.stores.queues.ack(&log, 3, &seqs[..2], 5);
        harness.mark_received(&log, 3, &[seqs[2]]).await;
        harness.commit("four");
        harness.restart().await;
        let state = harness.open(&log, 3).await;
        assert_eq!((state.next_seq, &state.id_ranges[..]), (5, &[id_range(1, 1, 4)][..]), "{log}");
        let page = harness.page(&log, 3, 0, 9).await;
        let marks: Vec<(u64, bool)> =
            page.messages.iter().map(|one| (one.seq, one.received)).collect();
        assert_eq!(marks, [(seqs[2], true), (seqs[3], false)], "{log}");
        harness.publish(&["e"]).await;
        harness.route(&log, 3).await;
        harness.crash().await;
        harness.open(&log, 3).await;
        harness.route(&log, 3).await;
        let found = harness.queue(&log, 3).await;
        assert_eq!(texts(&found), ["c", "d", "e"], "{log}");
    }
}

/// DEV-8: a queue ends with its session or group. The next one with the same name starts empty.
pub async fn application_queues_end_with_their_session(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    for log in logs() {
        harness.open(&log, 5).await;
        harness.publish(&["a", "b"]).await;
        harness.route(&log, 5).await;
        harness.stores.queues.remove(&log, 5);
        let state = harness.open(&log, 6).await;
        assert_eq!((state.incarnation, state.next_seq), (6, 1), "{log}");
        assert!(harness.queue(&log, 6).await.is_empty(), "{log}");
        harness.publish(&["c"]).await;
        harness.route(&log, 6).await;
        assert_eq!(texts(&harness.queue(&log, 6).await), ["c"], "{log}");
        assert_eq!(harness.stores.queues.depth(&log), 1);
    }
}

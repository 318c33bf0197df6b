//! Test cases for queues and commits after crashes and restarts.
//!
//! `sent_below` is a sequence number. The messages below it may have been sent already, so the next
//! connection sends them with DUP=1.

use sluice_storage::Durability;

use super::harness::{FIRST, SECOND, device_queue, entry, id_range, messages, text};
use super::{Factory, Harness};

/// After a crash, the recovered position and state come from the same commit, though not
/// necessarily the latest one.
pub async fn commit_and_state_match_after_a_crash(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let mut commits = vec![(harness.committed.position, String::new())];
    for n in 0..30_u64 {
        harness.publish(&[&n.to_string()]).await;
        harness.drain().await;
        harness.commit(&n.to_string());
        commits.push((harness.read, n.to_string()));
        // Crash after every seventh commit.
        if n % 7 != 6 {
            continue;
        }
        harness.crash().await;
        let found = String::from_utf8_lossy(&harness.committed.state).into_owned();
        let index = commits.iter().position(|commit| commit.1 == found).expect("a committed state");
        // The recovered position may be higher than the committed one: an engine may skip records
        // that it does not pass to the log consumer, such as table rows.
        assert!(harness.committed.position >= commits[index].0);
        commits.truncate(index + 1);
        // The state is the number of the last committed message, or empty before the first commit.
        let next = found.parse::<u64>().map_or(0, |state| state + 1);
        let next = (next <= n).then(|| next.to_string());
        let replayed = harness.drain().await;
        assert_eq!(replayed.first().cloned(), next, "the replay starts after the commit");
        assert_eq!(replayed.last().cloned().unwrap_or(found), n.to_string());
        harness.commit(&n.to_string());
        commits.push((harness.read, n.to_string()));
    }
}

/// DEV-8: if a crash loses the end of a queue, the committed position rolls back with it. The
/// replay adds the missing messages with the same sequence numbers.
pub async fn the_replay_restores_a_queue_lost_in_a_crash(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    harness.open(&queue, FIRST).await;
    let mut expected = Vec::new();
    for n in 0..60_u64 {
        let payload = n.to_string();
        harness.publish(&[&payload, "-"]).await;
        harness.route(&queue, FIRST).await;
        expected.extend([(2 * n + 1, payload), (2 * n + 2, "-".to_owned())]);
        if n % 3 == 0 {
            harness.commit("state");
        }
        if n % 11 == 10 {
            harness.crash().await;
            harness.route(&queue, FIRST).await;
            assert_eq!(
                harness.queue(&queue, FIRST).await,
                expected,
                "after the crash in round {n}"
            );
        }
    }
    harness.restart().await;
    harness.route(&queue, FIRST).await;
    assert_eq!(harness.queue(&queue, FIRST).await, expected);
    assert_eq!(harness.stores.queues.inspect.depth(&queue), 120);
}

/// MQTT-4.3.3, docs/decisions/016: a PUBREC and a range of packet IDs are durable once their writes
/// have completed, even if the message itself must be restored by the replay.
pub async fn pubrecs_and_packet_ids_survive_a_crash(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    harness.open(&queue, FIRST).await;
    harness.publish(&["a", "b", "c"]).await;
    harness.route(&queue, FIRST).await;
    harness.reserve(&queue, FIRST, id_range(1, 10, 8)).await;
    harness.mark_received(&queue, FIRST, &[2]).await;
    for round in 0..3 {
        harness.crash().await;
        harness.route(&queue, FIRST).await;
        let state = harness.open(&queue, FIRST).await;
        assert_eq!(state.id_ranges, [id_range(1, 10, 8)], "round {round}");
        assert!(state.sent_below >= 4, "round {round}: a resend carries DUP=1");
        let page = harness.page(&queue, FIRST, 0, 9).await;
        let found: Vec<(u64, String, bool)> = page
            .messages
            .iter()
            .map(|entry| (entry.seq, text(&entry.message), entry.has_pubrec))
            .collect();
        let expected =
            [(1, "a".to_owned(), false), (2, "b".to_owned(), true), (3, "c".to_owned(), false)];
        assert_eq!(found, expected, "round {round}");
        // Report that only messages below 2 were sent. After the next crash, the engine must ignore
        // this report, because more messages may have been sent since.
        harness.stores.queues.session.close(&queue, FIRST, 2);
        harness.commit("");
    }
}

/// A clean restart keeps acknowledgements, `sent_below` and the commit.
pub async fn acknowledgements_survive_a_clean_restart(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    harness.open(&queue, FIRST).await;
    harness.publish(&["a", "b", "c", "d"]).await;
    harness.route(&queue, FIRST).await;
    harness.commit("");
    harness.reserve(&queue, FIRST, id_range(1, 1, 4)).await;
    harness.stores.queues.session.ack(&queue, FIRST, &[1, 3], 4);
    harness.stores.queues.session.close(&queue, FIRST, 4);
    for _ in 0..2 {
        harness.restart().await;
        assert_eq!(harness.queue(&queue, FIRST).await, [(2, "b".into()), (4, "d".into())]);
    }
    assert_eq!(harness.open(&queue, FIRST).await.sent_below, 4);
}

/// FLO-10: messages sent before a crash are sent with DUP=1, even if the client connects only after
/// a later clean restart.
pub async fn messages_sent_before_a_crash_still_get_dup_after_a_second_restart(
    factory: &dyn Factory,
) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    harness.open(&queue, FIRST).await;
    harness.publish(&["a", "b", "c"]).await;
    harness.route(&queue, FIRST).await;
    harness.commit("");
    harness.reserve(&queue, FIRST, id_range(1, 10, 8)).await;
    harness.stores.queues.session.close(&queue, FIRST, 1);
    harness.restart().await;
    assert_eq!(harness.open(&queue, FIRST).await.sent_below, 1, "nothing was sent yet");
    // Assume that all three messages are sent now, and that the node crashes before it reports a
    // new `sent_below`.
    harness.crash().await;
    harness.restart().await;
    assert!(harness.open(&queue, FIRST).await.sent_below >= 4);
}

/// A crash undoes neither the new incarnation of a queue nor the removal of a queue. The replay
/// does not add the messages of the previous incarnation to the new one.
pub async fn opened_and_removed_queues_survive_crashes(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let (kept, removed) = (device_queue("kept"), device_queue("gone"));
    harness.open(&kept, FIRST).await;
    harness.open(&removed, FIRST).await;
    harness.publish(&["for the first"]).await;
    harness.route(&kept, FIRST).await;
    harness.open(&kept, SECOND).await;
    harness.stores.queues.session.remove(&removed, FIRST);
    harness.publish(&["for the second"]).await;
    harness.route(&kept, SECOND).await;
    for round in 0..3 {
        harness.append(&["filler"], Durability::Unsynced);
        harness.crash().await;
        let state = harness.open(&kept, SECOND).await;
        assert_eq!(state.incarnation, SECOND, "round {round}");
        // The replay also contains the first message, which belongs to the previous incarnation.
        let mut found_second = false;
        while !found_second {
            let batch = harness.next().await;
            for (source, message) in messages(&batch) {
                let text = text(&message);
                let incarnation = if text == "for the first" { FIRST } else { SECOND };
                found_second |= text == "for the second";
                let entries = vec![entry(source, message)];
                if text != "filler" {
                    harness.enqueue(&kept, incarnation, entries).await;
                }
            }
        }
        let found = harness.queue(&kept, SECOND).await;
        assert_eq!(found, [(1, "for the second".to_owned())], "round {round}");
        assert_eq!(harness.stores.queues.inspect.depth(&removed), 0, "round {round}");
        let read = harness.stores.queues.session.read(&removed, FIRST, 0, 9, 9).await;
        assert!(read.is_err(), "round {round}");
    }
}

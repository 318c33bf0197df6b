//! Tests of the single steps of a worker.

mod holding;

use std::assert_matches;

use serde_json::json;
use sluice_integrations::{TargetRestrictions, TemporaryError, open};
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_routing::SharedSubscriptions;
use sluice_rules::RuleStore;
use sluice_storage::{
    Batch, Incarnation, IntegrationProgress, LogIncarnation, MessageRef, Position, QueueAppend,
    QueueEntry, QueueKey, SourceId,
};
use sluice_storage_testing::contract::batch_of;
use sluice_storage_testing::{Faults, Memory, MemoryConfig};
use sluice_telemetry::task;
use tokio_util::sync::CancellationToken;

use super::sender::Blame;
use super::*;
use crate::integrations::status::IntegrationState;
use crate::integrations::store::Store;

fn no_rules() -> Arc<RuleStore> {
    let tables = Memory::new(MemoryConfig::default()).stores().tables;
    RuleStore::new(tables, Arc::<SharedSubscriptions>::default())
}

/// One batch of messages that are not JSON objects.
fn waiting_messages(count: usize) -> Vec<WaitingMessage> {
    let batch = batch_of("publisher", &vec!["x".repeat(100).as_str(); count], None);
    let rules = no_rules();
    let waiting = |index: usize| {
        let (seq, stored) = (index as u64 + 1, MessageRef::new(Arc::clone(&batch), index));
        WaitingMessage {
            seq,
            stream: 0,
            message: to_target_message(Incarnation::new(1), seq, &stored, &rules),
            stored,
        }
    };
    (0..count).map(waiting).collect()
}

fn rejecting_sender(storage: &Memory) -> IntegrationSender {
    // The field `*` needs a payload that is a JSON object, so the target rejects the message
    // without sending anything.
    let configuration = json!({
        "fields": { "*": "payload" },
        "clientConfiguration": { "restEndpointUrl": "http://127.0.0.1:1/" },
    });
    IntegrationSender {
        id: Arc::from("id"),
        target: open("HTTP", &configuration, &TargetRestrictions::default())
            .expect("valid settings"),
        store: Store::load(storage.stores().tables).expect("an empty table"),
        status: Arc::default(),
        rules: no_rules(),
        payloads: None,
        journal: Default::default(),
        stop: CancellationToken::new(),
    }
}

fn entry(message: MessageRef, index: u32) -> QueueEntry {
    QueueEntry {
        source: SourceId {
            incarnation: LogIncarnation::new(1),
            position: Position::default(),
            index,
        },
        message,
        delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
        subscription_ids: Arc::from([1_u32]),
        expires_at_ms: None,
        group: None,
    }
}

/// A worker whose queue contains the first `count` messages of `batch`.
async fn worker_of(storage: &Memory, batch: &Arc<Batch>, count: u32) -> Worker {
    let queues = storage.stores().queues;
    let key = QueueKey::Application(ClientId::new("id"));
    let state = queues.integration.open(&key, Incarnation::new(1)).await.expect("the queue opens");
    let entry = |index: u32| entry(MessageRef::new(Arc::clone(batch), index as usize), index);
    let entries = (0..count).map(entry).collect();
    let append = QueueAppend { queue: key.clone(), incarnation: Incarnation::new(1), entries };
    queues.append.append(vec![append]).await.expect("the messages are added");
    let publisher = batch.publisher().as_ref().clone();
    let queue = IntegrationQueue { key, incarnation: Incarnation::new(1), state, publisher };
    let settings = IntegrationSettings::read("HTTP", &json!({ "topicFilters": ["a/#"] }))
        .expect("valid settings");
    Worker::new(rejecting_sender(storage), settings, queues.integration, queue, 1, 32 << 20)
}

async fn worker_after_read(storage: &Memory, batch: &Arc<Batch>, count: u32) -> Worker {
    let mut worker = worker_of(storage, batch, count).await;
    assert_eq!(worker.read().await.expect("the queue can be read"), count as usize);
    worker
}

/// INV-5: the byte limit counts only the messages, so they must not keep much larger batches in
/// memory.
#[tokio::test]
async fn waiting_messages_share_their_batch_only_if_they_are_a_large_part_of_it() {
    let payload = "x".repeat(100);
    let batch = batch_of("publisher", &[payload.as_str(); 100], None);
    for (count, is_shared) in [(1, false), (10, false), (50, true), (100, true)] {
        let storage = Memory::new(MemoryConfig::default());
        let worker = worker_after_read(&storage, &batch, count).await;
        for waiting in worker.send_queues.iter().flat_map(SendQueue::waiting) {
            assert_eq!(Arc::ptr_eq(waiting.stored.batch(), &batch), is_shared, "{count}");
            let start = waiting.message.payload.as_ptr();
            assert_eq!(batch.body().as_ptr_range().contains(&start), is_shared, "{count}");
            assert_eq!(waiting.message.payload, payload);
        }
    }
}

#[tokio::test]
async fn completed_messages_count_while_an_earlier_one_holds_their_batch() {
    let storage = Memory::new(MemoryConfig::default());
    let batch = batch_of("publisher", &["a", "b"], None);
    let mut worker = worker_after_read(&storage, &batch, 2).await;
    let bytes = worker.pending.bytes();
    worker.pending.complete(&[2]);
    assert_eq!(worker.pending.bytes(), bytes);
    worker.pending.complete(&[1]);
    assert_eq!(worker.pending.bytes(), 0);
}

/// A worker with one message that is ready to be sent. Also returns the index of an empty send
/// queue.
async fn worker_with_one_message(storage: &Memory) -> (Worker, usize) {
    let worker = worker_after_read(storage, &batch_of("publisher", &["x"], None), 1).await;
    let empty = worker.send_queues.iter().position(|queue| queue.waiting().is_empty());
    (worker, empty.expect("there are several send queues"))
}

fn failure(index: usize, retry_after: Option<Duration>) -> Finished {
    let error = TemporaryError { retry_after, ..TemporaryError::default() };
    let result =
        SendResult { error: Some(error), unsent: waiting_messages(1), ..SendResult::default() };
    Finished { index, result, ..Finished::default() }
}

#[tokio::test(start_paused = true)]
async fn a_success_does_not_hide_that_another_request_is_still_failing() {
    let storage = Memory::new(MemoryConfig::default());
    let (mut worker, failing) = worker_with_one_message(&storage).await;
    let state = |worker: &Worker| worker.sender.status.view(&worker.settings).unwrap().state;
    worker.finish_request(Ok(failure(failing, None))).unwrap();
    worker.start_requests();
    let success = worker.requests.join_next().await.expect("a request has started");
    worker.finish_request(success).unwrap();
    assert_matches!(state(&worker), IntegrationState::Retrying { .. });
    worker.finish_request(Ok(Finished { index: failing, ..Finished::default() })).unwrap();
    assert_eq!(state(&worker), IntegrationState::Running);
}

#[tokio::test(start_paused = true)]
async fn retry_after_delays_all_requests() {
    let storage = Memory::new(MemoryConfig::default());
    let (mut worker, failing) = worker_with_one_message(&storage).await;
    worker.finish_request(Ok(failure(failing, Some(Duration::from_mins(1))))).unwrap();
    for (seconds, requests) in [(59, 0), (1, 2)] {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        worker.start_requests();
        assert_eq!(worker.requests.len(), requests);
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_has_reached_its_byte_limit_does_not_wait() {
    let storage = Memory::new(MemoryConfig::default());
    let mut worker = worker_of(&storage, &batch_of("publisher", &["x"], None), 1).await;
    worker.settings.batch_wait = Duration::from_mins(1);
    worker.read().await.unwrap();
    for (batch_bytes, requests) in [(1000, 0), (10, 1)] {
        worker.settings.batch_bytes = batch_bytes;
        worker.start_requests();
        assert_eq!(worker.requests.len(), requests);
    }
}

/// INT-3: the 500 messages share one batch of more than 50 KB. If each dead letter had the size
/// of that batch, they would exceed the limit of 16 MiB, and the oldest would leave the list.
#[tokio::test]
async fn the_size_of_a_dead_letter_excludes_its_batch() {
    let storage = Memory::new(MemoryConfig::default());
    let sender = rejecting_sender(&storage);
    sender.send(waiting_messages(500), Blame::AllRejections).await;
    assert_eq!(sender.store.dead_letters("id").len(), 500);
}

/// INT-3: an integration can stop even if its dead letters cannot be stored. It resends those
/// messages when it resumes.
#[tokio::test]
async fn stopping_does_not_wait_for_storage() {
    let storage = Memory::new(MemoryConfig::default());
    let sender = rejecting_sender(&storage);
    let send = || {
        let sender = sender.clone();
        task::spawn("test", async move {
            sender.send(waiting_messages(1), Blame::FewRejections).await.completed
        })
    };
    storage.set_faults(Faults { not_stored_per_mille: 1000, ..Faults::default() });
    let sending = send();
    sender.stop.cancel();
    assert_eq!(sending.await.expect("no panic"), Vec::<u64>::new());
    assert_eq!(sender.store.dead_letter_count("id"), 0);

    storage.set_faults(Faults::default());
    assert_eq!(send().await.expect("no panic"), [1]);
    assert_eq!(sender.store.dead_letter_count("id"), 1);
}

#[tokio::test]
async fn the_lag_excludes_messages_that_the_retention_limits_have_dropped() {
    let storage = Memory::new(MemoryConfig::default());
    let batch = batch_of("publisher", &["x"; 10], None);
    let worker = worker_after_read(&storage, &batch, 10).await;
    let status = &worker.sender.status;
    status.set_state(IntegrationState::Running);
    status.set_progress(IntegrationProgress { position: 7, next_seq: 11, ..Default::default() });
    worker.report_position();
    assert_eq!(status.view(&worker.settings).expect("it has a state").lag_messages, 4);
}

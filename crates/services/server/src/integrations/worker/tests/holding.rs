//! Runs a worker in simulated time against a target that refuses messages.

use parking_lot::Mutex;
use serde_json::Value;
use sluice_integrations::{BoxFuture, FieldError, IsStopped, Message, Outcome, Target};

use super::*;
use crate::integrations::status::StatusView;

/// Rejects the payload `400`, and fails on the payload `500`.
#[derive(Default)]
struct Service {
    /// If set, the service treats every message as if it had this payload.
    forced: Mutex<Option<&'static str>>,
    accepted: Mutex<Vec<u64>>,
    requests: Mutex<usize>,
}

impl Target for Service {
    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        _: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(async move {
            let mut outcomes = vec![None; messages.len()];
            for (index, message) in messages.iter().enumerate() {
                *self.requests.lock() += 1;
                match self.forced.lock().map_or(message.payload.trim_ascii(), str::as_bytes) {
                    b"400" => outcomes[index] = Some(Outcome::Rejected("invalid".into())),
                    b"500" => {
                        return Err(TemporaryError {
                            outcomes,
                            suspect: Some(index),
                            ..Default::default()
                        });
                    }
                    _ => {
                        self.accepted.lock().push(message.id.seq);
                        outcomes[index] = Some(Outcome::Delivered);
                    }
                }
            }
            Ok(outcomes.into_iter().flatten().collect())
        })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(async { Ok(()) })
    }

    fn preview(&self, _: &Message) -> Value {
        Value::Null
    }
}

struct Running {
    storage: Memory,
    service: Arc<Service>,
    sender: IntegrationSender,
    settings: IntegrationSettings,
    queue: IntegrationQueue,
    published: u32,
}

impl Running {
    /// All streams share one send queue, which reads 100 messages ahead.
    async fn start(max_bytes: usize) -> Self {
        let storage = Memory::new(MemoryConfig::default());
        let model = worker_of(&storage, &batch_of("publisher", &["x"], None), 0).await;
        let service = Arc::new(Service::default());
        let sender =
            IntegrationSender { target: Arc::clone(&service) as _, ..model.sender.clone() };
        sender.status.set_state(IntegrationState::Running);
        let settings = IntegrationSettings {
            parallel_requests: 1,
            batch_messages: 50,
            ..model.settings.clone()
        };
        let (queues, queue) = (Arc::clone(&model.queues), model.queue.clone());
        let worker =
            Worker::new(sender.clone(), settings.clone(), queues, queue.clone(), 1, max_bytes);
        task::spawn("worker", worker.run());
        Self { storage, service, sender, settings, queue, published: 0 }
    }

    async fn publish(&mut self, client: &str, payload: &str, count: u32) {
        let batch = batch_of(client, &[payload], None);
        let indexes = self.published..self.published + count;
        self.published += count;
        let entries =
            indexes.map(|index| entry(MessageRef::new(Arc::clone(&batch), 0), index)).collect();
        let append = QueueAppend {
            queue: self.queue.key.clone(),
            incarnation: self.queue.incarnation,
            entries,
        };
        self.storage.stores().queues.append.append(vec![append]).await.unwrap();
    }

    async fn status_after(&self, seconds: u64) -> StatusView {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        self.sender.status.view(&self.settings).unwrap()
    }
}

const AMPLE: usize = 32 << 20;

#[tokio::test]
async fn the_position_stays_at_a_held_message() {
    let storage = Memory::new(MemoryConfig::default());
    let mut worker = worker_after_read(&storage, &batch_of("publisher", &["x"; 3], None), 3).await;
    worker.pending.hold(2);
    worker.pending.complete(&[1, 3]);
    assert_eq!((worker.position(), worker.pending.window_len()), (2, 0));
    worker.pending.complete(&[2]);
    assert_eq!((worker.position(), worker.pending.bytes()), (4, 0));
}

#[tokio::test(start_paused = true)]
async fn a_failing_message_delays_only_its_own_stream_until_it_becomes_a_dead_letter() {
    let mut running = Running::start(AMPLE).await;
    for (client, payload, count) in
        [("a", "ok", 1), ("a", "500", 1), ("a", "ok", 2), ("b", "ok", 1500)]
    {
        running.publish(client, payload, count).await;
    }
    let status = running.status_after(5).await;
    assert_eq!((status.sent, status.lag_messages, status.rejected), (1501, 3, 0));
    for _ in 0..20 {
        running.publish("b", "ok", 1).await;
        running.status_after(5).await;
    }
    let status = running.status_after(1).await;
    assert_eq!((status.sent, status.lag_messages, status.rejected), (1523, 0, 1));
    assert_eq!(status.state, IntegrationState::Running);
}

/// INT-4: the queue removes a held message, and the later ones that were sent meanwhile.
#[tokio::test(start_paused = true)]
async fn a_removed_message_is_either_sent_or_lost() {
    let mut running = Running::start(AMPLE).await;
    running.publish("a", "500", 3).await;
    running.publish("b", "ok", 20).await;
    assert_eq!(running.status_after(5).await.sent, 20);
    let progress = IntegrationProgress {
        first_seq: 24,
        position: 24,
        next_seq: 24,
        unsent_bytes: 0,
        lost: 23,
    };
    running.sender.status.set_progress(progress);
    *running.service.forced.lock() = Some("ok");
    let status = running.status_after(40).await;
    assert_eq!((status.sent, status.lost, status.lag_messages), (20, 3, 0));
    assert_eq!(running.service.accepted.lock().len(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_refuses_everything_gets_all_messages_in_order_after_its_repair() {
    for (answer, max_bytes) in [("400", AMPLE), ("500", AMPLE), ("400", 50_000), ("500", 50_000)] {
        let mut running = Running::start(max_bytes).await;
        *running.service.forced.lock() = Some(answer);
        for client in 0..30 {
            running.publish(&client.to_string(), "ok", 50).await;
        }
        let status = running.status_after(200).await;
        assert_eq!((status.lag_messages, status.rejected), (1500, 0));
        assert_eq!(status.is_rejecting, answer == "400");
        assert!(*running.service.requests.lock() < 3000, "the target is flooded");
        *running.service.forced.lock() = None;
        assert_eq!(running.status_after(70).await.state, IntegrationState::Running);
        let mut accepted = running.service.accepted.lock().clone();
        accepted.sort_by_key(|seq| (seq - 1) / 50);
        assert_eq!(accepted, Vec::from_iter(1..=1500));
        running.sender.stop.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn many_bad_messages_do_not_block_a_good_one() {
    for (payload, next_client, max_bytes, seconds) in [
        ("400", "other", AMPLE, 5),
        ("400", "same", AMPLE, 15),
        ("400", "other", 100_000, 30),
        ("500", "other", 100_000, 300),
    ] {
        let mut running = Running::start(max_bytes).await;
        // With this padding, the smaller memory is full long before the good message is read.
        running.publish("same", &format!("{payload:1000}"), 400).await;
        running.publish(next_client, "ok", 1).await;
        let status = running.status_after(seconds).await;
        let counts = (status.sent, status.rejected, status.lag_messages);
        assert_eq!(counts, (1, 400, 0), "{payload} {next_client} {max_bytes}");
        if max_bytes == AMPLE {
            assert_eq!(*running.service.accepted.lock(), [401]);
        }
        running.sender.stop.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn messages_that_keep_failing_become_dead_letters_however_many_they_are() {
    let mut running = Running::start(AMPLE).await;
    running.publish("a", "500", 1200).await;
    for _ in 0..30 {
        running.publish("b", "ok", 1).await;
        running.status_after(5).await;
    }
    let status = running.status_after(1).await;
    assert_eq!((status.sent, status.rejected, status.lag_messages), (30, 1200, 0));
}

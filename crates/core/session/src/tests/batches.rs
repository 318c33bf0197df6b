//! Tests the conditions under which a session appends its batch of messages to the log (IN-6).

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_limits::{BATCH_BYTES, BATCH_MESSAGES};
use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{
    AddressedRecord, AppendCallback, AppendOutcome, AppendSource, Batch, BatchBuilder, Committed,
    Durability, Epoch, Incarnation, LocalLog, LogConsumer, MessageKind, MessageRef, MessageView,
    Position, PublishLog, Publisher, RetainingLog, retained_row,
};
use sluice_storage_testing::{Memory, MemoryConfig};
use sluice_telemetry::clock;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use super::support::{Client, SUBSCRIBE};
use crate::testing::{Node, config};

/// An upper bound on the time that a burst of messages may take to reach the log.
const MAX_DELAY: Duration = Duration::from_millis(20);
const MESSAGES: usize = 5 * BATCH_MESSAGES;
const MAX_MESSAGE_BYTES: usize = 2 * BATCH_BYTES;

const PUBLISH_QOS0: u8 = 0x30;
const PUBLISH_QOS1: u8 = 0x32;
const PUBLISH_QOS2: u8 = 0x34;
const PUBACK: u8 = 0x40;
const PUBREC: u8 = 0x50;
const SUBACK: u8 = 0x90;
const RETAIN: u8 = 0x01;
const PINGREQ: u8 = 0xc0;
const PINGRESP: u8 = 0xd0;

/// Forwards to `log`, and records the number of messages and bytes of each batch.
/// `append_addressed`, which retained replays use, also rejects a batch that is too large, as Kafka
/// does.
struct RecordingLog {
    log: Arc<dyn LocalLog>,
    sizes: Arc<Mutex<Vec<(usize, usize)>>>,
}

impl LocalLog for RecordingLog {
    fn append_addressed(
        &self,
        record: AddressedRecord,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let batch = record.batch();
        self.sizes.lock().push((batch.len(), batch.body().len()));
        if batch.body().len() > BATCH_BYTES + MAX_MESSAGE_BYTES {
            callback.on_complete(append_id, AppendOutcome::NotStored);
            return;
        }
        self.log.append_addressed(record, callback, append_id);
    }

    fn consumer(&self, partition: u32) -> (Committed, Box<dyn LogConsumer>) {
        self.log.consumer(partition)
    }

    fn end(&self, partition: u32) -> Position {
        self.log.end(partition)
    }
}

impl PublishLog for RecordingLog {
    fn append(
        &self,
        batch: Arc<Batch>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.sizes.lock().push((batch.len(), batch.body().len()));
        self.log.append(batch, durability, callback, append_id);
    }

    fn max_message_bytes(&self) -> usize {
        MAX_MESSAGE_BYTES
    }

    fn retaining(&self) -> Option<&dyn RetainingLog> {
        None
    }

    fn damage(&self) -> Option<String> {
        None
    }

    fn set_source(&self, _: Weak<dyn AppendSource>) {}

    fn lag(&self) -> (u64, u64) {
        self.log.lag()
    }

    fn problem(&self) -> Option<String> {
        self.log.problem()
    }
}

/// IN-6: a single message is appended and acknowledged at once. The clock is paused, so it would
/// only advance if something waited for a timer.
#[tokio::test(start_paused = true)]
async fn a_single_message_is_appended_at_once() {
    let node = Node::new(1 << 20);
    let mut client = node.connect(5, b'p').await;
    for id in 1..=3 {
        let before = Instant::now();
        client.send(PUBLISH_QOS1, &[0, 1, b't', 0, id, 0, b'm']).await;
        assert_eq!(client.expect(PUBACK).await[..2], [0, id]);
        assert_eq!(before.elapsed(), Duration::ZERO);
    }
}

/// IN-6: if messages arrive faster than they are appended, a batch is appended as soon as it
/// reaches its size limit. The last, partial batch is not delayed either.
#[tokio::test(start_paused = true)]
async fn a_full_batch_is_appended() {
    for payload_len in [1, 2000] {
        let sizes = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&sizes);
        let mut config = config(64 << 20);
        config.read_ahead_messages = 10 * BATCH_MESSAGES;
        config.read_ahead_bytes = 64 << 20;
        let node =
            Node::with_log(Memory::new(MemoryConfig::default()), config, Duration::ZERO, |log| {
                Arc::new(RecordingLog { log, sizes: seen })
            });
        let mut client = node.connect(4, b'p').await;
        let body = [&[0, 1, b't'][..], &vec![b'm'; payload_len]].concat();
        let remaining_length = match u8::try_from(body.len()) {
            Ok(short @ ..=127) => vec![short],
            Ok(_) | Err(_) => vec![body.len() as u8 | 128, (body.len() >> 7) as u8],
        };
        let frame = [&[PUBLISH_QOS0][..], &remaining_length, &body].concat();
        let before = Instant::now();
        client.stream.write_all(&frame.repeat(MESSAGES)).await.expect("write failed");
        client.send(PINGREQ, &[]).await;
        client.expect(PINGRESP).await;
        let sizes = std::mem::take(&mut *sizes.lock());
        assert_eq!(sizes.iter().map(|(messages, _)| messages).sum::<usize>(), MESSAGES);
        for (messages, bytes) in &sizes {
            assert!(*messages <= BATCH_MESSAGES, "{messages} messages");
            // The message that reaches the limit is still included. 100 bytes allow for its header.
            assert!(*bytes < BATCH_BYTES + body.len() + 100, "{bytes} bytes");
        }
        assert!(before.elapsed() < MAX_DELAY, "{:?}", before.elapsed());
    }
}

/// With a topic alias, one read can contain thousands of messages with a long topic. The session
/// must let other tasks run while it checks them. The batch size limit does not ensure this,
/// because refused messages are not added to the batch.
#[tokio::test(start_paused = true)]
async fn refused_messages_with_a_topic_alias_do_not_block_other_tasks() {
    const TOPIC_BYTES: u16 = 60_000;
    const REFUSED: usize = 1000;
    /// Properties: the Topic Alias 1.
    const ALIAS: [u8; 4] = [3, 0x23, 0, 1];
    let mut config = config(1 << 20);
    config.topic_alias_max = 1;
    let node =
        Node::with_log(Memory::new(MemoryConfig::default()), config, Duration::ZERO, |log| log);
    let mut client = node.connect(5, b'p').await;
    let reserved_topic = b"$SYS/".repeat(usize::from(TOPIC_BYTES) / 5);
    let body = [&TOPIC_BYTES.to_be_bytes()[..], &reserved_topic, &ALIAS].concat();
    client.send(PUBLISH_QOS0, &body).await;
    client.send(PINGREQ, &[]).await;
    client.expect(PINGRESP).await;

    let frame = [&[PUBLISH_QOS0, 6, 0, 0][..], &ALIAS].concat();
    client.stream.write_all(&frame.repeat(REFUSED)).await.expect("write failed");
    client.send(PINGREQ, &[]).await;
    let mut answer = std::pin::pin!(client.expect(PINGRESP));
    let mut turns = 0;
    loop {
        tokio::select! {
            biased;
            _ = &mut answer => break,
            () = tokio::task::yield_now() => turns += 1,
        }
    }
    let batches = REFUSED * usize::from(TOPIC_BYTES) / BATCH_BYTES;
    assert!(turns >= batches / 4, "this task ran only {turns} times");
}

/// QOS-1: a repeated QoS 2 message with the RETAIN flag is stored again after a QoS 1 message of its
/// client (see `record_repeat`). Rate limits do not apply to repeats, so each connection stores only
/// one. Otherwise, a client could fill the log with them.
#[tokio::test(start_paused = true)]
async fn a_repeated_retained_message_is_stored_once_per_connection() {
    let sizes = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&sizes);
    let memory = Memory::new(MemoryConfig::default());
    let node = Node::with_log(memory, config(1 << 20), Duration::ZERO, |log| {
        Arc::new(RecordingLog { log, sizes: seen })
    });
    let mut first = node.connect(5, b'p').await;
    first.send(PUBLISH_QOS2 | RETAIN, &[0, 1, b't', 0, 1, 0, b'm']).await;
    first.expect(PUBREC).await;
    // `expected` is a running total: the original, plus two QoS 1 messages and one repeat per
    // connection.
    for expected in [4, 7] {
        let mut client = node.connect(5, b'p').await;
        for _ in 0..2 {
            client.send(PUBLISH_QOS1 | RETAIN, &[0, 1, b't', 0, 2, 0, b'o']).await;
            client.expect(PUBACK).await;
            for _ in 0..5 {
                client.send(PUBLISH_QOS2 | RETAIN, &[0, 1, b't', 0, 1, 0, b'm']).await;
            }
            for _ in 0..5 {
                assert_eq!(client.expect(PUBREC).await, [0, 1]);
            }
        }
        assert_eq!(sizes.lock().iter().map(|(messages, _)| messages).sum::<usize>(), expected);
    }
}

/// Loads a retained message of the given size for each topic. They all have the same publisher and
/// time of receipt, as after an import.
fn load_retained(node: &Node, messages: &[(&str, usize)]) {
    let publisher = Arc::new(Publisher {
        client_id: ClientId::new("p"),
        incarnation: Incarnation::NONE,
        epoch: Epoch::NONE,
    });
    let now_ms = clock::wall_ms();
    for &(topic, bytes) in messages {
        let mut batch = BatchBuilder::new(Arc::clone(&publisher), now_ms);
        batch.push(&MessageView {
            kind: MessageKind::Publish,
            qos: QoS::AtLeastOnce,
            retain: true,
            packet_id: None,
            expiry_s: None,
            topic,
            properties: &[],
            payload: &vec![b'm'; bytes],
        });
        let value = retained_row(&MessageRef::new(batch.finish(), 0)).value.expect("a payload");
        node.dependencies.retained.load(&value).expect("the row is valid");
    }
}

/// Subscribes to `+`, and expects the retained messages of these topics.
async fn expect_replay(client: &mut Client, topics: &[&str]) {
    client.send(SUBSCRIBE, &[0, 1, 0, 0, 1, b'+', 1]).await;
    client.expect(SUBACK).await;
    for topic in topics {
        let body = client.expect(PUBLISH_QOS1 | RETAIN).await;
        assert_eq!(&body[2..3], topic.as_bytes());
        client.send(PUBACK, &body[3..5]).await;
    }
}

/// RET-11: a replay limits the size of its batches, because Kafka rejects a record that is too
/// large.
#[tokio::test(start_paused = true)]
async fn a_retained_replay_limits_the_size_of_its_batches() {
    const TOPICS: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    const PAYLOAD_BYTES: usize = BATCH_BYTES / 5;
    let sizes = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&sizes);
    let memory = Memory::new(MemoryConfig::default());
    let node = Node::with_log(memory, config(1 << 20), Duration::ZERO, |log| {
        Arc::new(RecordingLog { log, sizes: seen })
    });
    load_retained(&node, &TOPICS.map(|topic| (topic, PAYLOAD_BYTES)));
    let mut client = node.connect(5, b's').await;
    expect_replay(&mut client, &TOPICS).await;
    let largest = sizes.lock().iter().map(|(_, bytes)| *bytes).max().expect("a batch");
    assert!(largest < BATCH_BYTES + PAYLOAD_BYTES + 100, "{largest} bytes");
}

/// OUT-2: a retained replay normally waits until the queue is down to half of `refill_limit`. The
/// queue of a busy client may never get that short, because messages in flight count too. The
/// client must still get its retained messages.
#[tokio::test(start_paused = true)]
async fn a_retained_replay_uses_a_queue_that_stays_more_than_half_full() {
    let node = Node::new(1 << 20);
    let mut client = node.connect(5, b's').await;
    client.subscribe().await;
    let mut publisher = node.connect(5, b'p').await;
    for _ in 0..node.dependencies.refill_limit * 3 / 5 {
        publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'm']).await;
        publisher.expect(PUBACK).await;
        client.expect(PUBLISH_QOS1).await;
    }
    load_retained(&node, &[("0", 1)]);
    expect_replay(&mut client, &["0"]).await;
}

/// RET-11: a retained message is too large for the log if the packet limit has been lowered since
/// it was published. The subscriber still gets the other messages.
#[tokio::test(start_paused = true)]
async fn a_retained_replay_drops_only_the_message_that_is_too_large() {
    let memory = Memory::new(MemoryConfig::default());
    let node = Node::with_log(memory, config(1 << 20), Duration::ZERO, |log| {
        Arc::new(RecordingLog { log, sizes: Arc::default() })
    });
    load_retained(&node, &[("0", 1), ("1", 2 * MAX_MESSAGE_BYTES), ("2", 1)]);
    let mut client = node.connect(5, b's').await;
    expect_replay(&mut client, &["0", "2"]).await;
}

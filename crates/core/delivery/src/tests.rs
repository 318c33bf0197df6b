//! Tests of the whole write side: outbox, writer task and queue.

use std::assert_matches;
use std::sync::{Arc, Weak};
use std::time::Duration;

use sluice_limits::quota::TokenReservation;
use sluice_mqtt::codec::{self, AckKind, Packet, Peer};
use sluice_mqtt::{ClientId, Delivery, PacketId, ProtocolVersion, QoS, ReasonCode};
use sluice_storage::{
    Batch, BatchBuilder, DecisionKey, Epoch, GroupId, Incarnation, LogIncarnation, LogOffset,
    MessageKind, MessageRef, MessageView, PacketIdRange, Position, Publisher, QueueAppend,
    QueueEntry, QueueHandles, QueueKey, SourceId, StorageError, pending_append,
};
use sluice_storage_testing::contract::FIRST;
use sluice_storage_testing::{Faults, Memory, MemoryConfig};
use sluice_telemetry::task;
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::time::Instant;

use super::queue_delivery::WriterAction;
use super::{
    ClientAck, DelayedMemory, DeliveryConfig, GroupCopy, Outbox, OutboxOwner, OutboxSettings,
    Outgoing, SendLimits,
};

const HIGH_WATER_MARK: usize = 8 * 1024;
const LOW_WATER_MARK: usize = 4 * 1024;
const PAYLOAD_BYTES: usize = 1024;
const STORAGE_DELAY: Duration = Duration::from_hours(1);

pub(super) fn config() -> Arc<DeliveryConfig> {
    Arc::new(DeliveryConfig {
        write_buffer_high_bytes: HIGH_WATER_MARK,
        write_buffer_low_bytes: LOW_WATER_MARK,
        v3_receive_maximum: 65_535,
        delayed_messages: 10,
        delayed_bytes: 1 << 20,
        delayed_memory: DelayedMemory::new(1 << 20),
        backlog_memory: crate::BacklogMemory::new(usize::MAX),
        delayed_ttl: Duration::from_mins(10),
        topic_alias_max: 0,
        topic_alias_min_bytes: 50,
        outgoing_rate: None,
        erasures: Default::default(),
    })
}

pub(super) fn settings(receive_maximum: u16) -> OutboxSettings {
    OutboxSettings {
        client_id: ClientId::new("s"),
        version: ProtocolVersion::V311,
        receive_maximum,
        maximum_packet_size: None,
        topic_alias_maximum: 0,
        problem_information: true,
        permissions: None,
        mount: sluice_mqtt::mount::Mount::default(),
    }
}

/// Creates `count` messages. Each payload starts with the number of its message, counted from 0.
pub(super) fn batch(count: usize, qos: QoS, retain: bool) -> Arc<Batch> {
    batch_with_payload(count, qos, retain, PAYLOAD_BYTES)
}

pub(super) fn batch_with_payload(
    count: usize,
    qos: QoS,
    retain: bool,
    payload_bytes: usize,
) -> Arc<Batch> {
    let publisher = Publisher {
        client_id: ClientId::new("p"),
        incarnation: Incarnation::new(1),
        epoch: Epoch::new(1),
    };
    let mut builder = BatchBuilder::new(Arc::new(publisher), sluice_telemetry::clock::wall_ms());
    for number in 0..count {
        let mut payload = vec![0; payload_bytes];
        payload[..4].copy_from_slice(&(number as u32).to_be_bytes());
        builder.push(&MessageView {
            kind: MessageKind::Publish,
            qos,
            retain,
            packet_id: PacketId::new(1),
            expiry_s: None,
            topic: "t",
            properties: &[],
            payload: &payload,
        });
    }
    builder.finish()
}

struct NoOwner;

impl OutboxOwner for NoOwner {
    fn write_side_ended(&self) {}
}

/// An outbox with a queue and a writer task, and the client's end of the socket.
struct Fixture {
    outbox: Arc<Outbox>,
    queues: QueueHandles,
    queue: QueueKey,
    socket: DuplexStream,
    undecoded: Vec<u8>,
    last_offset: LogOffset,
    memory: Memory,
}

impl Fixture {
    async fn new(receive_maximum: u16) -> Self {
        let persistent = true;
        Self::with_session(receive_maximum, persistent).await
    }

    /// The outbox uses the queue only if the session is `persistent`.
    async fn with_session(receive_maximum: u16, persistent: bool) -> Self {
        let memory = Memory::new(MemoryConfig::default());
        let queues = memory.stores().queues;
        let queue = QueueKey::Device(ClientId::new("c"));
        let state = queues.session.open(&queue, FIRST).await.expect("the queue can be opened");
        let outbox = Outbox::new(settings(receive_maximum), config(), Arc::clone(&queues.session));
        // The socket holds less than one packet, so that the outbox fills up.
        let (broker_end, socket) = tokio::io::duplex(PAYLOAD_BYTES);
        let writing = Arc::clone(&outbox);
        task::spawn("writer", super::write(writing, broker_end, Weak::<NoOwner>::new()));
        if persistent {
            outbox.attach_queue(queue.clone(), &state);
        }
        Self {
            outbox,
            queues,
            queue,
            socket,
            undecoded: Vec::new(),
            last_offset: LogOffset::ZERO,
            memory,
        }
    }

    /// Stores messages in the queue and offers them, as the dispatcher does.
    async fn publish(&mut self, count: usize) {
        self.publish_at(QoS::AtLeastOnce, count).await;
    }

    async fn publish_at(&mut self, qos: QoS, count: usize) {
        let batch = batch(count, qos, false);
        self.last_offset += 1;
        let position = Position { partition: 0, offset: self.last_offset };
        let entry = |index| QueueEntry {
            source: SourceId { incarnation: LogIncarnation::new(1), position, index: index as u32 },
            message: MessageRef::new(Arc::clone(&batch), index),
            delivery: Delivery { qos, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: None,
        };
        let entries: Vec<_> = (0..count).map(entry).collect();
        let append = QueueAppend {
            queue: self.queue.clone(),
            incarnation: Incarnation::new(1),
            entries: entries.clone(),
        };
        let results = self.queues.append.append(vec![append]).await.expect("the queue is open");
        let sluice_storage::Appended::Added { first_seq, .. } = results[0] else {
            panic!("the queue is open");
        };
        let (incarnation, live) = (FIRST, true);
        self.outbox.offer_queued(incarnation, first_seq, &entries, live);
    }

    /// Offers messages that are not stored in the queue.
    fn offer(&self, qos: QoS, count: usize) {
        let batch = batch(count, qos, false);
        let copy = |index| Outgoing {
            batch: &batch,
            index,
            delivery: Delivery { qos, retain: false },
            subscription_ids: &[],
            quota_charged: false,
            group: None,
        };
        let mut tokens = TokenReservation::UNLIMITED;
        let mut limits = SendLimits { subscriber: None, tokens: &mut tokens };
        self.outbox.offer((0..count).map(copy), &mut limits);
    }

    /// Offers more QoS 0 messages than the write buffer holds.
    fn flood(&self) {
        self.offer(QoS::AtMostOnce, HIGH_WATER_MARK / PAYLOAD_BYTES + 1);
    }

    /// Does the next step of the writer task, which must be a write.
    fn write_buffer(&self) {
        let WriterAction::Write(mut buffer) = self.outbox.next_work() else {
            panic!("expected a write")
        };
        let written = buffer.len();
        self.outbox.bytes_written(buffer.advance(written));
    }

    /// Reads slowly, with a flood before each read, until `count` QoS 1 messages have arrived.
    /// Returns their numbers. Gives up after 500 simulated seconds.
    async fn read_during_flood(&mut self, count: usize, acknowledges: bool) -> Vec<u32> {
        let mut received = Vec::new();
        for _ in 0..5000 {
            self.flood();
            let mut chunk = [0; PAYLOAD_BYTES / 2];
            let read = self.socket.read(&mut chunk).await.expect("the connection is open");
            self.undecoded.extend_from_slice(&chunk[..read]);
            let messages = self.decode();
            if acknowledges && !messages.is_empty() {
                self.acknowledge(&messages);
            }
            received.extend(numbers(&messages));
            assert!(self.outbox.buffered() <= HIGH_WATER_MARK + 2 * PAYLOAD_BYTES, "OUT-4");
            if received.len() >= count {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        received
    }

    /// Ends the connection, and resumes the session on a new one.
    async fn reconnect(&mut self) {
        self.outbox.close(None);
        let state =
            self.queues.session.open(&self.queue, FIRST).await.expect("the queue can be opened");
        self.outbox =
            Outbox::new(self.outbox.settings(), config(), Arc::clone(&self.queues.session));
        let (broker_end, socket) = tokio::io::duplex(PAYLOAD_BYTES);
        self.socket = socket;
        let writing = Arc::clone(&self.outbox);
        task::spawn("writer", super::write(writing, broker_end, Weak::<NoOwner>::new()));
        self.outbox.attach_queue(self.queue.clone(), &state);
    }

    /// Makes all later storage writes very slow.
    fn make_storage_slow(&self) {
        self.memory.set_faults(Faults { delay: STORAGE_DELAY, ..Faults::default() });
    }

    /// Appends all bytes that the client can receive now to `undecoded`.
    async fn read_bytes(&mut self) {
        let mut chunk = [0; 4096];
        let quiet = Duration::from_millis(1);
        while let Ok(Ok(read)) = tokio::time::timeout(quiet, self.socket.read(&mut chunk)).await
            && read > 0
        {
            self.undecoded.extend_from_slice(&chunk[..read]);
        }
    }

    /// Returns the number (see [`batch`]) and packet ID of each message that the client can
    /// receive now.
    async fn read(&mut self) -> Vec<(u32, PacketId)> {
        self.read_bytes().await;
        self.decode()
    }

    /// Removes the complete packets from `undecoded`, and returns the QoS 1 and 2 messages.
    fn decode(&mut self) -> Vec<(u32, PacketId)> {
        let mut messages = Vec::new();
        let version = Some(ProtocolVersion::V311);
        while let Some(frame) =
            codec::frame_length(&self.undecoded, version, Peer::Server, u32::MAX)
                .expect("a valid packet")
            && self.undecoded.len() >= frame.total
        {
            let packet = codec::decode(&self.undecoded[..frame.total], version, Peer::Server);
            if let Packet::Publish(publish) = packet.expect("a valid packet")
                && let Some(id) = publish.packet_id
            {
                let number = publish.payload[..4].try_into().map(u32::from_be_bytes);
                messages.push((number.expect("four bytes"), id));
            }
            self.undecoded.drain(..frame.total);
        }
        messages
    }

    fn acknowledge(&self, messages: &[(u32, PacketId)]) {
        let ack = |(_, id): &(u32, PacketId)| ClientAck {
            kind: AckKind::Puback,
            id: *id,
            reason: ReasonCode::Success,
        };
        let acks: Vec<_> = messages.iter().map(ack).collect();
        self.outbox.acknowledge(&acks).expect("an expected acknowledgement");
    }
}

fn numbers(messages: &[(u32, PacketId)]) -> Vec<u32> {
    messages.iter().map(|(number, _)| *number).collect()
}

/// A client acknowledges a message and closes its socket. The next write can fail before the
/// session task has read the acknowledgement.
#[tokio::test(start_paused = true)]
async fn an_acknowledgement_counts_after_a_failed_write() {
    let mut fixture = Fixture::new(1000).await;
    fixture.publish(2).await;
    let received = fixture.read().await;
    // Replacing the client's end of the socket closes it.
    fixture.socket = tokio::io::duplex(1).0;
    fixture.outbox.control(&Packet::Pingresp);
    tokio::time::sleep(Duration::from_millis(5)).await;
    fixture.acknowledge(&received[..1]);
    fixture.reconnect().await;
    assert_eq!(numbers(&fixture.read().await), [1]);
}

/// DEV-2, DEV-3: above the high-water mark, no more messages are sent. When the connection is
/// writable again, delivery waits until the client has acknowledged everything in flight.
#[tokio::test(start_paused = true)]
async fn paused_delivery_resumes_after_the_last_ack() {
    let mut fixture = Fixture::new(1000).await;
    fixture.publish(40).await;
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(!fixture.outbox.is_writable(), "above the high-water mark");
    assert!(
        fixture.outbox.buffered() <= HIGH_WATER_MARK + 2 * PAYLOAD_BYTES,
        "the buffer may exceed the high-water mark by at most one packet"
    );
    let first = fixture.read().await;
    assert!((8..12).contains(&first.len()), "{} messages", first.len());
    assert!(fixture.outbox.is_writable());
    assert_eq!(fixture.read().await, [], "paused, although writable");
    let start = Instant::now();
    fixture.acknowledge(&first[1..]);
    assert_eq!(fixture.read().await, [], "one is still in flight");
    fixture.acknowledge(&first[..1]);
    let second = fixture.read().await;
    assert!(start.elapsed() < Duration::from_millis(100), "no further delay");
    assert_eq!(second[0].0, first.len() as u32, "continues after the last message");
}

/// DEV-3: a client that does not acknowledge gets the next messages after about half a minute.
/// Messages in flight are not sent again.
#[tokio::test(start_paused = true)]
async fn paused_delivery_resumes_after_half_a_minute() {
    let mut fixture = Fixture::new(1000).await;
    fixture.publish(40).await;
    let first = fixture.read().await;
    let start = Instant::now();
    let mut second = Vec::new();
    while second.is_empty() {
        tokio::time::sleep(Duration::from_millis(500)).await;
        second = fixture.read().await;
    }
    let elapsed = start.elapsed().as_secs_f64();
    assert!((29.0..37.0).contains(&elapsed), "after {elapsed} s");
    let expected: Vec<u32> = (0..).take(first.len() + second.len()).collect();
    assert_eq!([numbers(&first), numbers(&second)].concat(), expected);
}

/// DEV-1, DEV-2: a slow client gets each message of its queue once, in order.
#[tokio::test(start_paused = true)]
async fn a_slow_client_gets_all_messages_in_order() {
    let mut fixture = Fixture::new(1000).await;
    let mut received = Vec::new();
    for round in 0..10 {
        fixture.publish(30).await;
        // The client reads only in every other round.
        if round % 2 == 1 {
            let messages = fixture.read().await;
            fixture.acknowledge(&messages);
            received.extend(numbers(&messages));
        }
    }
    loop {
        let messages = fixture.read().await;
        fixture.acknowledge(&messages);
        if messages.is_empty() {
            break;
        }
        received.extend(numbers(&messages));
    }
    let expected: Vec<u32> = (0..10).flat_map(|_| 0..30).collect();
    assert_eq!(received, expected);
    assert_eq!(fixture.outbox.in_flight(), 0);
}

/// DEV-3: the queue is delivered even if QoS 0 messages alone exceed the capacity of the link.
#[tokio::test(start_paused = true)]
async fn a_qos0_flood_does_not_starve_the_queue() {
    let mut fixture = Fixture::new(1000).await;
    fixture.flood();
    fixture.publish(40).await;
    let acknowledges = true;
    assert_eq!(fixture.read_during_flood(40, acknowledges).await, (0..40).collect::<Vec<u32>>());
}

/// DEV-3: paused delivery waits about half a minute for acknowledgements. If the connection is not
/// writable at that point, delivery resumes as soon as it is, without a second wait.
#[tokio::test(start_paused = true)]
async fn a_qos0_flood_does_not_prolong_a_pause() {
    let mut fixture = Fixture::new(1000).await;
    fixture.flood();
    fixture.publish(12).await;
    let acknowledges = false;
    assert_eq!(fixture.read_during_flood(12, acknowledges).await, (0..12).collect::<Vec<u32>>());
}

/// A queue that cannot be read needs no buffer space, so QoS 0 messages may use all of it.
#[tokio::test(start_paused = true)]
async fn an_unreadable_queue_reserves_no_buffer_space() {
    for error in [StorageError::Unavailable("down".into()), StorageError::Rejected("no".into())] {
        // The writer task gets no chance to run, so this test performs its steps by hand.
        let fixture = Fixture::new(1000).await;
        fixture.flood();
        fixture.write_buffer();
        assert!(matches!(fixture.outbox.next_work(), WriterAction::ReadQueue { .. }));
        fixture.outbox.page_read(Err(error));
        fixture.offer(QoS::AtMostOnce, 6);
        assert!(fixture.outbox.buffered() > 6 * PAYLOAD_BYTES, "no message is dropped");
    }
}

/// A buffered QoS 0 burst is written before the next page of the queue is read, because together
/// they could exceed the high-water mark. Further QoS 0 messages do not postpone the read again.
#[tokio::test(start_paused = true)]
async fn a_qos0_burst_postpones_each_read_once() {
    // The writer task gets no chance to run, so this test performs its steps by hand.
    let fixture = Fixture::new(1000).await;
    fixture.offer(QoS::AtMostOnce, 5);
    fixture.write_buffer();
    fixture.offer(QoS::AtMostOnce, 5);
    assert!(matches!(fixture.outbox.next_work(), WriterAction::ReadQueue { .. }));

    fixture.outbox.page_read(Err(StorageError::Unavailable("down".into())));
    fixture.write_buffer();
    fixture.offer(QoS::AtMostOnce, 5);
    assert!(matches!(fixture.outbox.next_work(), WriterAction::ReadQueue { .. }));
}

/// RM-2: delayed messages get buffer space before new QoS 0 messages do.
#[tokio::test(start_paused = true)]
async fn a_qos0_flood_does_not_starve_delayed_messages() {
    let persistent = false;
    let mut fixture = Fixture::with_session(1000, persistent).await;
    fixture.flood();
    fixture.offer(QoS::AtLeastOnce, 10);
    assert_eq!(fixture.outbox.status().delayed, 10);
    let acknowledges = true;
    assert_eq!(fixture.read_during_flood(10, acknowledges).await, (0..10).collect::<Vec<u32>>());
}

/// RM-2: when no credit is left, delivery continues with the next acknowledgement, without a pause.
#[tokio::test(start_paused = true)]
async fn delivery_continues_with_new_credit() {
    let mut fixture = Fixture::new(2).await;
    fixture.publish(6).await;
    let first = fixture.read().await;
    assert_eq!(numbers(&first), [0, 1]);
    fixture.acknowledge(&first[..1]);
    assert_eq!(numbers(&fixture.read().await), [2], "one message per credit");
}

/// Each message that stays in memory can have its own copy of the publisher's client ID.
#[tokio::test(start_paused = true)]
async fn the_byte_limits_of_unacknowledged_and_delayed_messages_count_the_client_id() {
    let memory = Memory::new(MemoryConfig::default());
    let mut config = Arc::into_inner(config()).expect("not shared");
    config.delayed_messages = 1000;
    let outbox = Outbox::new(settings(1000), Arc::new(config), memory.stores().queues.session);
    let client_id = ClientId::new(&"p".repeat(65_535));
    let publisher = Publisher { client_id, incarnation: Incarnation::new(1), epoch: Epoch::new(1) };
    let mut builder = BatchBuilder::new(Arc::new(publisher), sluice_telemetry::clock::wall_ms());
    builder.push(&batch_with_payload(1, QoS::AtLeastOnce, false, 4).view(0));
    let batch = builder.finish();
    let source = DecisionKey::for_group(
        Position { partition: 0, offset: LogOffset::new(1) },
        0,
        GroupId::new(1),
    );
    for _ in 0..600 {
        let copy = Outgoing {
            batch: &batch,
            index: 0,
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: &[],
            quota_charged: false,
            group: Some(GroupCopy { source, from_backlog: false }),
        };
        let mut tokens = TokenReservation::UNLIMITED;
        let mut limits = SendLimits { subscriber: None, tokens: &mut tokens };
        drop(outbox.offer([copy].into_iter(), &mut limits));
        while let WriterAction::Write(mut buffer) = outbox.next_work() {
            let written = buffer.len();
            outbox.bytes_written(buffer.advance(written));
        }
    }
    // The limits are 32 MiB and 1 MiB, and each message counts as about 64 KiB.
    assert_eq!((outbox.in_flight(), outbox.status().delayed), (512, 16));
}

/// SHR-5: if a shared group member has no queue, its unacknowledged messages stay in memory, so
/// they are limited to 32 MiB. Acknowledgements let delivery continue.
#[tokio::test(start_paused = true)]
async fn unacknowledged_group_messages_have_a_byte_limit() {
    let memory = Memory::new(MemoryConfig::default());
    let outbox = Outbox::new(settings(1000), config(), memory.stores().queues.session);
    let batch = batch_with_payload(1, QoS::AtLeastOnce, false, 1 << 20);
    let source = DecisionKey::for_group(
        Position { partition: 0, offset: LogOffset::new(1) },
        0,
        GroupId::new(1),
    );
    let live = Some(GroupCopy { source, from_backlog: false });
    let from_backlog = Some(GroupCopy { source, from_backlog: true });
    let read_all = || {
        while let WriterAction::Write(mut buffer) = outbox.next_work() {
            let written = buffer.len();
            outbox.bytes_written(buffer.advance(written));
        }
    };
    // Returns `false` if the copy goes back to its group.
    let offer = |group| {
        let copy = Outgoing {
            batch: &batch,
            index: 0,
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: &[],
            quota_charged: false,
            group,
        };
        let mut tokens = TokenReservation::UNLIMITED;
        let mut limits = SendLimits { subscriber: None, tokens: &mut tokens };
        let returned = outbox.offer([copy].into_iter(), &mut limits);
        read_all();
        returned.is_empty()
    };
    let acknowledge = |id| {
        let id = PacketId::new(id).expect("not 0");
        let ack = ClientAck { kind: AckKind::Puback, id, reason: ReasonCode::Success };
        outbox.acknowledge(&[ack]).expect("an expected acknowledgement");
        read_all();
    };
    let in_flight_and_delayed = || (outbox.in_flight(), outbox.status().delayed);

    for _ in 0..32 {
        assert!(offer(live));
    }
    assert_eq!(in_flight_and_delayed(), (32, 0));
    assert_eq!(outbox.available_credit(), 0, "the backlog must wait");
    assert!(offer(None));
    assert_eq!(in_flight_and_delayed(), (33, 0), "the limit applies only to group messages");
    assert!(offer(live));
    assert_eq!(in_flight_and_delayed(), (33, 1));
    assert!(!offer(from_backlog), "no more messages can be delayed");

    acknowledge(1);
    assert_eq!(in_flight_and_delayed(), (33, 0), "the delayed message was sent");
    assert_eq!(outbox.available_credit(), 0);
    acknowledge(2);
    assert!(outbox.available_credit() > 0, "the backlog can continue");

    assert!(offer(live));
    assert!(offer(from_backlog));
    assert_eq!(in_flight_and_delayed(), (33, 1));
    tokio::time::sleep(config().delayed_ttl * 2).await;
    acknowledge(3);
    assert_eq!(in_flight_and_delayed(), (33, 0), "a message from the backlog does not time out");
}

/// OUT-2: replays skip a topic once a newly published (live) retained message was sent on it. A
/// message sent by one replay does not count as live, so a concurrent replay sends it, too.
#[tokio::test(start_paused = true)]
async fn two_replays_send_the_same_retained_message() {
    let fixture = Fixture::new(10).await;
    let batch = batch(1, QoS::AtLeastOnce, true);
    let delivery = Delivery { qos: QoS::AtLeastOnce, retain: true };
    let copy = Outgoing {
        batch: &batch,
        index: 0,
        delivery,
        subscription_ids: &[],
        quota_charged: false,
        group: None,
    };
    let (replay, other) =
        (fixture.outbox.begin_retained_replay(), fixture.outbox.begin_retained_replay());
    assert_eq!(replay.offer([copy].into_iter()), 1);
    assert!(!other.was_sent_live("t"), "the other replay still sends it");
    let mut tokens = TokenReservation::UNLIMITED;
    fixture
        .outbox
        .offer([copy].into_iter(), &mut SendLimits { subscriber: None, tokens: &mut tokens });
    assert!(replay.was_sent_live("t") && other.was_sent_live("t"));
    assert!(!fixture.outbox.begin_retained_replay().was_sent_live("t"));
}

/// OUT-2: a replay skips a topic only if the live message was sent or delayed. Skipping the topic
/// of a dropped message would leave the client with no value for that topic.
#[tokio::test(start_paused = true)]
async fn a_replay_sends_a_topic_whose_live_message_was_dropped() {
    let memory = Memory::new(MemoryConfig::default());
    let outbox = Outbox::new(settings(10), config(), memory.stores().queues.session);
    let replay = outbox.begin_retained_replay();
    let offer = |qos, retain| {
        let batch = batch(1, qos, retain);
        let copy = Outgoing {
            batch: &batch,
            index: 0,
            delivery: Delivery { qos, retain },
            subscription_ids: &[],
            quota_charged: false,
            group: None,
        };
        let mut tokens = TokenReservation::UNLIMITED;
        outbox.offer([copy].into_iter(), &mut SendLimits { subscriber: None, tokens: &mut tokens });
    };
    while outbox.is_writable() {
        offer(QoS::AtMostOnce, false);
    }
    offer(QoS::AtMostOnce, true);
    assert!(!replay.was_sent_live("t"), "the live message was dropped");
    offer(QoS::AtLeastOnce, true);
    assert_eq!(outbox.status().delayed, 1);
    assert!(replay.was_sent_live("t"), "a delayed message supersedes the stored one");
}

/// OUT-4: nothing is sent after the outbox is closed, not even a PUBREL whose PUBREC was still
/// being stored.
#[tokio::test(start_paused = true)]
async fn nothing_is_sent_after_the_outbox_is_closed() {
    let mut fixture = Fixture::new(10).await;
    fixture.publish_at(QoS::ExactlyOnce, 1).await;
    let messages = fixture.read().await;
    let pubrec = |(_, id): &(u32, PacketId)| ClientAck {
        kind: AckKind::Pubrec,
        id: *id,
        reason: ReasonCode::Success,
    };
    assert_eq!(messages.len(), 1);
    let pubrecs: Vec<_> = messages.iter().map(pubrec).collect();
    fixture.outbox.acknowledge(&pubrecs).expect("an expected acknowledgement");
    fixture.outbox.close(None);
    fixture.outbox.control(&Packet::Pingresp);
    let mut rest = Vec::new();
    fixture.socket.read_to_end(&mut rest).await.expect("a clean end");
    assert!(rest.is_empty(), "{rest:02x?}");
}

/// INV-1, MQTT-4.3.3-6: PUBREL is sent only after its PUBREC is stored. Otherwise, the message
/// could be sent again after a crash, with a packet ID that the receiver has already freed.
#[tokio::test(start_paused = true)]
async fn pubrel_waits_until_its_pubrec_is_stored() {
    let mut fixture = Fixture::new(10).await;
    fixture.publish_at(QoS::ExactlyOnce, 1).await;
    let id = fixture.read().await[0].1;
    fixture.make_storage_slow();
    let (kind, reason) = (AckKind::Pubrec, ReasonCode::Success);
    fixture
        .outbox
        .acknowledge(&[ClientAck { kind, id, reason }])
        .expect("an expected acknowledgement");
    fixture.read_bytes().await;
    assert!(fixture.undecoded.is_empty(), "{:02x?} was sent too early", fixture.undecoded);
    tokio::time::sleep(STORAGE_DELAY).await;
    fixture.read_bytes().await;
    let [high, low] = id.get().to_be_bytes();
    assert_eq!(fixture.undecoded, [0x62, 2, high, low], "expected PUBREL");
}

/// FLO-8, MQTT-4.4.0-1, docs/decisions/016: a packet ID is used only after its reservation is
/// stored. Otherwise, a message could be sent again after a crash with another ID.
#[tokio::test(start_paused = true)]
async fn messages_wait_until_their_packet_ids_are_reserved() {
    let mut fixture = Fixture::new(10).await;
    fixture.make_storage_slow();
    fixture.publish(2).await;
    assert_eq!(fixture.read().await, [], "sent with an id that is not reserved yet");
    tokio::time::sleep(STORAGE_DELAY).await;
    assert_eq!(numbers(&fixture.read().await), [0, 1]);
}

/// DEV-1: the queue limit and message expiry leave gaps in a queue's sequence numbers. Delivery
/// continues even if a gap skips a whole range of packet IDs whose reservation is being stored.
#[tokio::test(start_paused = true)]
async fn delivery_continues_after_a_gap_that_skips_a_reservation() {
    let mut fixture = Fixture::new(1).await;
    fixture.publish(3000).await;
    // Keep the sequence numbers 1, 600 and 3000, which are the messages 0, 599 and 2999.
    let gaps: Vec<u64> = (2..600).chain(601..3000).collect();
    fixture
        .queues
        .append
        .remove_entries(&fixture.queue, FIRST, &gaps)
        .await
        .expect("the queue is open");
    let first = fixture.read().await;
    fixture.make_storage_slow();
    fixture.acknowledge(&first);
    // Sending message 599 starts the reservation of the second range of packet IDs.
    let second = fixture.read().await;
    assert_eq!(numbers(&second), [599]);
    fixture.acknowledge(&second);
    tokio::time::sleep(STORAGE_DELAY * 3).await;
    assert_eq!(numbers(&fixture.read().await), [2999]);
}

/// MQTT-4.3.3-6: a client may send a PUBREC before its message is sent again on the new connection.
/// If the client got a PUBREL first, it would mistake the repeated PUBLISH for a new message.
#[tokio::test(start_paused = true)]
async fn an_early_pubrec_gets_no_pubrel_before_the_repeated_publish() {
    const PUBLISH_WITH_DUP: u8 = 0x3c;
    let mut fixture = Fixture::new(10).await;
    fixture.publish_at(QoS::ExactlyOnce, 1).await;
    let id = fixture.read().await[0].1;
    fixture.reconnect().await;
    let (kind, reason) = (AckKind::Pubrec, ReasonCode::Success);
    fixture.outbox.acknowledge(&[ClientAck { kind, id, reason }]).expect("not an error");
    fixture.read_bytes().await;
    assert_eq!(fixture.undecoded.first(), Some(&PUBLISH_WITH_DUP));
}

/// OUT-2: a replay that waits behind delayed messages continues when the writer task drops them.
#[tokio::test(start_paused = true)]
async fn a_replay_continues_when_all_delayed_messages_have_expired() {
    let memory = Memory::new(MemoryConfig::default());
    let outbox = Outbox::new(settings(1000), config(), memory.stores().queues.session);
    let batch = batch(12, QoS::AtLeastOnce, false);
    let copy = |index| Outgoing {
        batch: &batch,
        index,
        delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
        subscription_ids: &[],
        quota_charged: false,
        group: None,
    };
    let mut tokens = TokenReservation::UNLIMITED;
    outbox.offer((0..12).map(copy), &mut SendLimits { subscriber: None, tokens: &mut tokens });
    assert!(outbox.status().delayed > 0);

    // Run the writer task's steps by hand, so that the replay checks the outbox between them.
    let WriterAction::Write(mut buffer) = outbox.next_work() else {
        panic!("messages are buffered");
    };
    tokio::time::sleep(config().delayed_ttl * 2).await;
    let written = buffer.len();
    outbox.bytes_written(buffer.advance(written));
    let mut ready = std::pin::pin!(outbox.ready(true));
    let wait = Duration::from_secs(1);
    assert!(tokio::time::timeout(wait, &mut ready).await.is_err());
    outbox.next_work();
    assert_eq!(outbox.status().delayed, 0);
    assert_eq!(tokio::time::timeout(wait, ready).await, Ok(true));
}

/// MQTT-2.2.1-4: a crash can undo the acknowledgement of a message whose packet ID was already
/// reserved for a later one. Two queued messages then have the same ID.
#[tokio::test(start_paused = true)]
async fn a_message_waits_while_its_packet_id_is_in_flight() {
    let mut fixture = Fixture::new(10).await;
    for first_seq in [1, 2] {
        let range = PacketIdRange { first_seq, first_id: PacketId::MIN, count: 1 };
        let (callback, mut pending) = pending_append();
        fixture.queues.session.reserve_ids(&fixture.queue, FIRST, range, callback, 0);
        assert_matches!(pending.outcome().await, sluice_storage::AppendOutcome::Stored(_));
    }
    // An outbox learns the stored ranges only when its queue is attached.
    fixture.reconnect().await;
    fixture.publish(2).await;
    let first = fixture.read().await;
    assert_eq!(first, [(0, PacketId::MIN)]);
    fixture.acknowledge(&first);
    assert_eq!(fixture.read().await, [(1, PacketId::MIN)]);
}

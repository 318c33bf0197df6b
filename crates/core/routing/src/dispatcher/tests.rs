//! Tests of the dispatcher with in-memory storage.

use std::future::poll_fn;
use std::io;
use std::io::IoSlice;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use sluice_delivery::{Outbox, OutboxOwner, OutgoingAck, SessionSnapshot, Socket};
use sluice_mqtt::codec::AckKind;
use sluice_mqtt::{
    ClientId, Delivery, PacketId, QoS, ReasonCode, SubscriptionOptions, TopicFilter,
};
use sluice_storage::{
    AddressedCopy, AddressedRecord, BatchBuilder, CopyOrigin, DecisionKey, GroupId, LogBatch,
    LogIncarnation, LogItem, LogOffset, MessageRef, MessageView, Position, QueueKey, Row, Stores,
    Table, TableObserver, retained_row,
};
use sluice_storage_testing::{Faults, Memory, MemoryConfig};
use sluice_telemetry::{Direction, DropReason, dropped_so_far};

use super::task::ranges_by_kind;
use crate::addressed::decisions::Decisions;
use crate::matching::copies::{MatchedCopies, MessageCopy};
use crate::output::picks::Picks;
use crate::subscriptions::row::SubscriptionRow;
use crate::test_support::{
    CountingSocket, FIRST, IgnoreOutcome, LocalStores, Setup, append, batch, connect,
    connect_and_discard_output, delivery_config, log_batch, outbox_settings, single_node,
    subscribe,
};

fn append_addressed(stores: &Stores, queue: &QueueKey, payload: &str) {
    let delivery = Delivery { qos: QoS::AtLeastOnce, retain: true };
    let copies = Arc::from([AddressedCopy {
        delivery,
        subscription_ids: Arc::from([]),
        origin: CopyOrigin::RetainedOrImported,
    }]);
    let (to, callback) = (queue.clone(), Arc::new(IgnoreOutcome));
    let record = AddressedRecord::new(to, FIRST, batch(payload), copies);
    stores.local().append_addressed(record, callback, 0);
}

/// INV-2: a batch can contain both published messages and addressed copies. They must enter a queue
/// in log order. If a later one were stored first, the queue would ignore the earlier one as a
/// duplicate.
#[tokio::test(start_paused = true)]
async fn retained_copies_and_messages_keep_the_order_of_the_log() {
    let memory = Memory::new(MemoryConfig { seed: 3, ..MemoryConfig::default() });
    let stores = memory.stores();
    let client_id = ClientId::new("c");
    let queue = QueueKey::Device(client_id.clone());
    stores.queues.session.open(&queue, FIRST).await.expect("the queue can be opened");
    let routing = single_node(&stores);
    let value = retained_row(&MessageRef::new(batch("retained"), 0)).value;
    routing.retained.load(&value.expect("the row has a value")).expect("the row is valid");
    let session = SessionSnapshot {
        incarnation: FIRST,
        persistent: true,
        outbox: None,
        ..SessionSnapshot::default()
    };
    routing.session_handles.ensure(&client_id).set(session);
    subscribe(&routing.subscriptions, &client_id, "t", QoS::AtLeastOnce);

    let payloads = ["1", "2", "retained", "3", "retained", "4"];
    for payload in payloads {
        match payload {
            "retained" => append_addressed(&stores, &queue, payload),
            _ => append(&stores, payload),
        }
    }
    // Everything is in the log before the dispatcher starts, so a batch contains several items.
    tokio::time::sleep(Duration::from_millis(10)).await;
    let (_, consumer) = stores.local().consumer(0);
    let progress = Arc::clone(&routing.progress);
    let task = routing.dispatcher().start(consumer, Vec::new());
    progress.wait_routed(stores.local().end(0).offset).await;
    task.abort();

    let page =
        stores.queues.session.read(&queue, FIRST, 0, 99, 1 << 20).await.expect("the queue exists");
    let text = |payload: &[u8]| String::from_utf8_lossy(payload).into_owned();
    let found: Vec<String> =
        page.messages.iter().map(|entry| text(entry.message.view().payload)).collect();
    assert_eq!(found, payloads);
}

/// A replay must give a queue the same entries as the first run. Otherwise, later messages get the
/// sequence numbers, and so the packet IDs and QoS 2 state, of other messages.
#[tokio::test]
async fn only_the_log_decides_whether_an_expired_retained_copy_is_queued() {
    let original = batch("retained");
    let mut builder = BatchBuilder::new(Arc::clone(original.publisher()), 1000);
    builder.push(&MessageView { expiry_s: Some(1), ..original.view(0) });
    let expired = builder.finish();
    let stores = Memory::new(MemoryConfig::default()).stores();
    let routing = single_node(&stores);
    let row = retained_row(&MessageRef::new(Arc::clone(&expired), 0));
    routing.retained.apply(Position::default(), &row);
    let copies = Arc::from([AddressedCopy {
        delivery: Delivery { qos: QoS::AtLeastOnce, retain: true },
        subscription_ids: Arc::from([]),
        origin: CopyOrigin::RetainedOrImported,
    }]);
    let to = QueueKey::Device(ClientId::new("c"));
    let record = AddressedRecord::new(to, FIRST, expired, copies);
    let (log, reader) = (log_batch("replaced"), routing.stages().addressed);
    let is_queued = || {
        let (position, decisions) = (log.items[0].0, &mut Decisions::default());
        reader.read(&log, position, &record, decisions, &mut Vec::new()).is_some()
    };
    assert!(is_queued(), "an expired message is queued until a row in the log deletes it");

    let deletions = routing.retained.next_expiry_rows();
    assert_eq!(deletions.len(), 1);
    assert!(routing.retained.next_expiry_rows().is_empty(), "no other message has expired");
    assert!(is_queued(), "the dispatcher has not reached the deletion yet");
    assert!(
        routing.retained.next_expiry_rows().is_empty(),
        "a later pass does not repeat the deletion"
    );
    routing.retained.apply(log.end, &deletions[0]);
    assert!(!is_queued());
}

/// Under load, addressed copies alternate with new messages in the log. If the dispatcher appended
/// its picks (which group member gets each message) and waited for the log whenever the kind of
/// record changed, it would fall further and further behind.
#[tokio::test(start_paused = true)]
async fn the_picks_of_a_batch_are_appended_together() {
    let memory = Memory::new(MemoryConfig::default());
    let stores = memory.stores();
    let routing = single_node(&stores);
    let member = ClientId::new("member");
    let session =
        SessionSnapshot { incarnation: FIRST, persistent: true, ..SessionSnapshot::default() };
    routing.session_handles.ensure(&member).set(session);
    subscribe(&routing.subscriptions, &member, "$share/g/t", QoS::AtLeastOnce);
    for _ in 0..500 {
        append(&stores, "for the group");
        append_addressed(&stores, &QueueKey::Device(ClientId::new("other")), "addressed");
    }
    tokio::time::sleep(Duration::from_millis(10)).await;
    memory.set_faults(Faults { delay: Duration::from_millis(20), ..Faults::default() });

    let (end, progress) = (stores.local().end(0), Arc::clone(&routing.progress));
    let task = routing.dispatcher().start(stores.local().consumer(0).1, Vec::new());
    let routed = tokio::time::timeout(Duration::from_secs(1), progress.wait_routed(end.offset));
    routed.await.expect("the appends are concurrent: 500 in sequence, averaging 10 ms, take 5 s");
    assert!(stores.local().end(0).offset >= end.offset + 500, "every pick is in the log");
    task.abort();
}

/// Messages that a member cannot take return to the group through the log. If the dispatcher waited
/// for the log after each return, it would fall further and further behind.
#[tokio::test(start_paused = true)]
async fn the_returns_of_a_batch_are_appended_together() {
    const FILTER: &str = "$share/g/other";
    let memory = Memory::new(MemoryConfig::default());
    let stores = memory.stores();
    let routing = single_node(&stores);
    // The member has neither a queue nor a connection.
    let member = ClientId::new("member");
    let session = SessionSnapshot { incarnation: FIRST, ..SessionSnapshot::default() };
    routing.session_handles.ensure(&member).set(session);
    subscribe(&routing.subscriptions, &member, FILTER, QoS::AtLeastOnce);
    routing.subscriptions.apply_changes_before(LogOffset::new(1));
    let group = GroupId::of(FILTER);
    for index in 0..500 {
        append(&stores, "for nobody");
        let decision = DecisionKey::for_group(Position::default(), index, group);
        let copies = Arc::from([AddressedCopy {
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            origin: CopyOrigin::Decided(decision),
        }]);
        let (to, callback) = (QueueKey::Device(member.clone()), Arc::new(IgnoreOutcome));
        let record = AddressedRecord::new(to, FIRST, batch("picked"), copies);
        stores.local().append_addressed(record, callback, 0);
    }
    tokio::time::sleep(Duration::from_millis(10)).await;
    memory.set_faults(Faults { delay: Duration::from_millis(20), ..Faults::default() });

    let (end, progress) = (stores.local().end(0), Arc::clone(&routing.progress));
    let task = routing.dispatcher().start(stores.local().consumer(0).1, Vec::new());
    let routed = tokio::time::timeout(Duration::from_secs(1), progress.wait_routed(end.offset));
    routed.await.expect("the appends are concurrent: 500 in sequence, averaging 10 ms, take 5 s");
    assert!(stores.local().end(0).offset >= end.offset + 500, "every return is in the log");
    task.abort();
}

/// SES-8: a session never receives a message that was matched for an earlier session, even if both
/// have the same handle ID.
#[tokio::test]
async fn a_new_session_receives_nothing_that_was_matched_for_an_earlier_one() {
    let stores = Memory::new(MemoryConfig::default()).stores();
    let routing = single_node(&stores);
    let (earlier, new) = (ClientId::new("earlier"), ClientId::new("new"));
    connect_and_discard_output(&routing, &earlier);
    subscribe(&routing.subscriptions, &earlier, "t", QoS::AtMostOnce);
    let (mut matches, mut decisions) = (Arc::<MatchedCopies>::default(), Decisions::default());
    let log = Arc::new(log_batch("secret"));
    routing.matcher().match_messages(&log, 0..1, Arc::make_mut(&mut matches), &decisions);
    assert_eq!(matches.copies(), 1);

    let handle = routing.session_handles.by_client("earlier").expect("the client is connected");
    routing.session_handles.remove(&handle);
    let socket = Arc::new(CountingSocket(AtomicU64::new(0)));
    connect(&routing, &new, &socket);
    let reused = routing.session_handles.by_client("new").expect("the client is connected");
    assert_eq!(reused.id(), handle.id());
    routing.output().deliver(&log, 0..1, &matches, &mut decisions, &mut Picks::default()).await;
    assert_eq!(socket.0.load(Ordering::Relaxed), 0, "bytes sent to the new session");
}

/// INV-7
#[tokio::test]
async fn a_copy_is_counted_as_dropped_if_its_recipient_leaves_after_matching() {
    let dropped = || dropped_so_far(DropReason::SessionEnded, Direction::Outbound);
    for filter in ["$share/g/t", "t"] {
        let routing = single_node(&Memory::new(MemoryConfig::default()).stores());
        let client_id = ClientId::new("leaving");
        connect_and_discard_output(&routing, &client_id);
        subscribe(&routing.subscriptions, &client_id, filter, QoS::AtLeastOnce);
        let (mut matches, mut decisions) = (Arc::<MatchedCopies>::default(), Decisions::default());
        let log = Arc::new(log_batch("m"));
        routing.matcher().match_messages(&log, 0..1, Arc::make_mut(&mut matches), &decisions);

        let handle = routing.session_handles.ensure(&client_id);
        routing.subscriptions.remove_all(handle.id());
        routing.session_handles.remove(&handle);
        let before = dropped();
        routing.output().deliver(&log, 0..1, &matches, &mut decisions, &mut Picks::default()).await;
        // Other tests may also increase the counter.
        assert!(dropped() > before, "{filter}");
    }
}

/// A socket that accepts everything. Its writer task never runs, so the queue is never read.
struct SocketWithoutWriter;

impl Socket for SocketWithoutWriter {
    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(slices.iter().map(|slice| slice.len()).sum())
    }

    fn start_writer(self: Arc<Self>, _: Arc<Outbox>, _: Weak<dyn OutboxOwner>) {}
}

/// The member's outbox would drop a large QoS 0 message to leave space for queued messages.
#[tokio::test]
async fn a_group_skips_a_member_that_reserves_its_buffer_for_its_queue() {
    let memory = Memory::new(MemoryConfig::default());
    let stores = memory.stores();
    let routing = Setup::skipping_slow_members().build(&stores);
    let config = Arc::new(delivery_config());
    let high = config.write_buffer_high_bytes;
    let (lagging, idle) = (ClientId::new("behind"), ClientId::new("idle"));
    let queue = QueueKey::Device(lagging.clone());
    let queue_state = stores.queues.session.open(&queue, FIRST).await.expect("the queue opens");
    let outbox = Outbox::new(outbox_settings(&lagging), config, Arc::clone(&stores.queues.session));
    outbox.attach_socket(Arc::new(SocketWithoutWriter), Weak::<CountingSocket>::new());
    outbox.attach_queue(queue, &queue_state);
    // Exceed the high-water mark for a moment, so that the queue gets priority.
    let ack = OutgoingAck { kind: AckKind::Puback, id: PacketId::MIN, reason: ReasonCode::Success };
    outbox.send_acks(&vec![ack; high]);
    assert!(outbox.is_writable());
    let session = SessionSnapshot {
        incarnation: FIRST,
        persistent: true,
        outbox: Some(outbox),
        ..SessionSnapshot::default()
    };
    let handle = routing.session_handles.ensure(&lagging);
    handle.set(session);
    connect_and_discard_output(&routing, &idle);
    for client_id in [&lagging, &idle] {
        subscribe(&routing.subscriptions, client_id, "$share/g/t", QoS::AtMostOnce);
    }
    let (mut matches, decisions) = (MatchedCopies::default(), Decisions::default());
    for (payload_bytes, expected) in [(high / 2 + 1, 0), (1, 1)] {
        let log = log_batch(&"x".repeat(payload_bytes));
        matches.clear(routing.session_handles.id_upper_bound());
        for _ in 0..2 {
            routing.matcher().add_matches(&log, 0..1, &mut matches, &decisions);
        }
        assert_eq!(matches.copies(), 2);
        assert_eq!(matches.copies_for(handle.id()), expected, "{payload_bytes} bytes");
    }
}

/// Returns the bytes that are allocated while `work` is polled.
async fn allocated(work: impl Future<Output = ()>) -> u64 {
    let (mut work, mut bytes) = (pin!(work), 0);
    poll_fn(|context| {
        let mut poll = Poll::Pending;
        bytes += allocation_counter::measure(|| poll = work.as_mut().poll(context)).bytes_total;
        poll.map(|()| bytes)
    })
    .await
}

/// After the first messages, routing a QoS 0 message to many subscribers allocates no memory.
#[tokio::test]
async fn steady_qos0_delivery_allocates_nothing() {
    const SUBSCRIBERS: u64 = 100;
    let stores = Memory::new(MemoryConfig::default()).stores();
    let routing = single_node(&stores);
    let socket = Arc::new(CountingSocket(AtomicU64::new(0)));
    for number in 0..SUBSCRIBERS {
        let client_id = ClientId::new(&format!("c{number}"));
        connect(&routing, &client_id, &socket);
        subscribe(&routing.subscriptions, &client_id, "t", QoS::AtMostOnce);
    }
    let log = Arc::new(log_batch("payload"));
    let (mut matches, mut decisions) = (Arc::<MatchedCopies>::default(), Decisions::default());
    let (matcher, output) = (routing.matcher(), routing.output());
    let mut route = async |rounds| {
        for range in (0..rounds).flat_map(|_| ranges_by_kind(&log)) {
            matcher.match_messages(&log, range.clone(), Arc::make_mut(&mut matches), &decisions);
            output.deliver(&log, range, &matches, &mut decisions, &mut Picks::default()).await;
        }
    };
    route(10).await;
    assert_eq!(allocated(route(100)).await, 0, "bytes for {} copies", 100 * SUBSCRIBERS);
    // The fixed header, the length of the topic, the topic and the payload.
    let packet_bytes = (2 + 2 + "t".len() + "payload".len()) as u64;
    assert_eq!(socket.0.load(Ordering::Relaxed), 110 * SUBSCRIBERS * packet_bytes);
}

/// SHR-5: while the dispatcher lags behind, a new member can join a shared group and the old one
/// can leave. The group has existed throughout, so it must get the messages that were stored before
/// the new member joined.
#[tokio::test]
async fn a_group_keeps_unrouted_messages_when_its_members_are_replaced() {
    let filter = TopicFilter::new("$share/g/t").expect("a valid filter");
    // The message has offset 10. If the old member joined at 15, the group did not exist yet.
    for (old_since, expected) in [(5, 1), (15, 0)] {
        let routing = single_node(&Memory::new(MemoryConfig::default()).stores());
        for (client, since) in [("old", old_since), ("new", 20)] {
            let client_id = ClientId::new(client);
            connect_and_discard_output(&routing, &client_id);
            let options = SubscriptionOptions::v3(QoS::AtLeastOnce);
            let row =
                SubscriptionRow { options, incarnation: FIRST, since: Some(LogOffset::new(since)) };
            let (key, value) = (SubscriptionRow::key(&client_id, &filter), Some(row.encode()));
            let row = Row { table: Table::Subscriptions, key, value };
            routing.subscriptions.apply(Position::default(), &row);
        }
        let old = routing.session_handles.by_client("old").expect("the client is connected");
        routing.subscriptions.remove_all(old.id());
        let mut matches = MatchedCopies::default();
        routing.matcher().match_messages(
            &log_batch("m"),
            0..1,
            &mut matches,
            &Decisions::default(),
        );
        assert_eq!(matches.backlogged.len(), expected, "the old member joined at {old_since}");
    }
}

/// A record may hold only one large message.
#[tokio::test(start_paused = true)]
async fn copies_of_a_large_message_for_two_groups_get_separate_records() {
    let memory = Memory::new(MemoryConfig::default());
    let stores = memory.stores();
    let routing = single_node(&stores);
    let (_, mut consumer) = stores.local().consumer(0);
    let member = routing.session_handles.ensure(&ClientId::new("member"));
    member.set(SessionSnapshot {
        incarnation: FIRST,
        persistent: true,
        ..SessionSnapshot::default()
    });
    let message = batch(&"m".repeat(sluice_limits::BATCH_BYTES));
    let options = SubscriptionOptions::v3(QoS::AtLeastOnce);
    let mut matches = MatchedCopies::default();
    matches.clear(routing.session_handles.id_upper_bound());
    for group in [1, 2].map(GroupId::new) {
        let copy = MessageCopy::new((0, 0), &message.view(0), &options);
        matches.add(member.id(), copy.for_group(group));
    }
    let end = Position::default();
    let items = vec![(end, LogItem::Publishes(message))];
    let read = Arc::new(LogBatch { incarnation: LogIncarnation::new(1), items, end });
    let (mut decisions, mut picks) = (Decisions::default(), Picks::default());
    routing.output().deliver(&read, 0..1, &Arc::new(matches), &mut decisions, &mut picks).await;
    routing.output().append_picks(picks, &mut decisions).await;

    let mut copies_per_record = Vec::new();
    while copies_per_record.iter().sum::<usize>() < 2 {
        let items = consumer.next().await.expect("the log is readable").items;
        copies_per_record.extend(items.iter().map(|(_, item)| item.batch().len()));
    }
    assert_eq!(copies_per_record, [1, 1]);
}

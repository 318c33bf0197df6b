//! Tests how messages move between a shared group and its members.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use sluice_delivery::{Outbox, OutboxSettings, SessionSnapshot};
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS};
use sluice_storage::{
    CopyOrigin, Durability, Epoch, GroupId, LogIncarnation, LogOffset, MessageRef, MovedFrom,
    PacketIdRange, Position, QueueAppend, QueueEntry, QueueKey, SourceId, SourceQueue,
    pending_append,
};
use sluice_storage_testing::{Faults, Memory, MemoryConfig};

use super::redelivery::{GroupRedelivery, MemberQueue};
use crate::addressed::append::{AddressedAppend, Destination, backlog_copy};
use crate::addressed::decisions::Decisions;
use crate::assembly::Assembly;
use crate::matching::copies::MatchedCopies;
use crate::output::picks::Picks;
use crate::test_support::{
    FIRST, LocalStores, Setup, at, batch, delivery_config, outbox_settings, single_node, subscribe,
};

const FILTER: &str = "$share/g/t";

/// Queues a QoS 2 message of the group. The member's connection reserves a packet ID for it, but
/// ends before sending it.
async fn queue_unsent_message(routing: &Assembly, queue: &QueueKey) {
    let group = GroupId::of(FILTER);
    let entry = QueueEntry {
        source: SourceId {
            incarnation: LogIncarnation::new(1),
            position: Position::default(),
            index: 0,
        },
        message: MessageRef::new(batch("unsent"), 0),
        delivery: Delivery { qos: QoS::ExactlyOnce, retain: false },
        subscription_ids: Arc::from([]),
        expires_at_ms: None,
        group: Some(group),
    };
    let queues = &routing.queues;
    let first_seq = queues
        .session
        .open_with_epoch(queue, FIRST, Epoch::new(1))
        .await
        .expect("the queue opens")
        .next_seq;
    let append = QueueAppend { queue: queue.clone(), incarnation: FIRST, entries: vec![entry] };
    queues.append.append(vec![append]).await.expect("the message is stored");
    let (callback, mut reserved) = pending_append();
    let range = PacketIdRange { first_seq, first_id: PacketId::MIN, count: 1 };
    queues.session.reserve_ids(queue, FIRST, range, callback, 0);
    reserved.outcome().await;
    queues.session.close(queue, FIRST, first_seq);
}

/// SHR-5: if an attempt to return a member's messages to its group is cancelled, an unsent QoS 2
/// message must not count as sent. Otherwise, it would be lost when the session ends.
#[tokio::test(start_paused = true)]
async fn an_unsent_message_is_returned_after_a_cancelled_attempt() {
    let memory = Memory::new(MemoryConfig::default());
    let stores = memory.stores();
    let routing = single_node(&stores);
    for client_id in ["ending", "other"].map(ClientId::new) {
        let session =
            SessionSnapshot { incarnation: FIRST, persistent: true, ..SessionSnapshot::default() };
        routing.session_handles.ensure(&client_id).set(session);
        subscribe(&routing.subscriptions, &client_id, FILTER, QoS::ExactlyOnce);
    }
    let queue = QueueKey::Device(ClientId::new("ending"));
    queue_unsent_message(&routing, &queue).await;
    let member =
        MemberQueue { queue, incarnation: FIRST, epoch: Epoch::new(1), session_ended: true };
    let groups = GroupRedelivery::new(routing.mover());
    let task = routing.dispatcher().start(stores.local().consumer(0).1, Vec::new());

    memory.set_faults(Faults { reject_messages: true, ..Faults::default() });
    let returned = tokio::time::timeout(Duration::from_secs(1), groups.return_messages(&member));
    returned.await.expect_err("times out, because the log keeps rejecting the move");
    // Appends complete in order, so after this, the log has also rejected the last attempt.
    let (callback, mut rejected) = pending_append();
    stores.log.append(batch("later"), Durability::Durable, callback, 0);
    rejected.outcome().await;
    memory.set_faults(Faults::default());
    assert!(groups.return_messages(&member).await.expect("the queues are available"));
    assert_eq!(stores.queues.inspect.depth(&QueueKey::DeviceGroup(FILTER.into())), 1);
    task.abort();
}

/// SHR-5: a member's session is locked while it returns messages. So `return_messages` must finish
/// even if the member's other subscriptions keep adding messages to its queue.
#[tokio::test(start_paused = true)]
async fn returning_messages_finishes_while_new_ones_keep_arriving() {
    let memory = Memory::new(MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() });
    let routing = single_node(&memory.stores());
    let queue = QueueKey::Device(ClientId::new("offline"));
    routing.queues.session.open(&queue, FIRST).await.expect("the queue opens");
    let append = |offset| {
        let position = at(offset);
        let entry = QueueEntry {
            source: SourceId { incarnation: LogIncarnation::new(1), position, index: 0 },
            message: MessageRef::new(batch("not shared"), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: None,
        };
        let append = QueueAppend { queue: queue.clone(), incarnation: FIRST, entries: vec![entry] };
        routing.queues.append.append(vec![append])
    };
    append(1).await.expect("the message is stored");
    let publish = async {
        for offset in 2..100 {
            // `return_messages` takes this lock after reading each page. The lock is fair, so the
            // two loops alternate, and a new message arrives before the next page is read.
            let _planned = routing.state.moves.planned_moves.write().await;
            tokio::task::yield_now().await;
            append(offset).await.expect("the message is stored");
        }
    };
    let member = MemberQueue {
        queue: queue.clone(),
        incarnation: FIRST,
        epoch: Epoch::new(1),
        session_ended: false,
    };
    let groups = GroupRedelivery::new(routing.mover());
    tokio::select! {
        biased;
        () = publish => panic!("`return_messages` does not finish while messages arrive"),
        returned = groups.return_messages(&member) => {
            assert!(returned.expect("the queue is available"));
        }
    }
}

/// SHR-1: a message waits for the only member that is allowed to receive it. It must not be dropped
/// if that member connects while the permissions of another member are being checked.
#[tokio::test(start_paused = true)]
async fn a_denied_message_is_kept_for_a_member_that_connects_meanwhile() {
    for connects_at_check in 0..2 {
        // The test messages have old timestamps, so disable expiry.
        let config = MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() };
        let memory = Memory::new(config);
        let routing = single_node(&memory.stores());
        let [allowed, denied] = ["allowed", "denied"].map(|name| {
            let client_id = ClientId::new(name);
            let handle = routing.session_handles.ensure(&client_id);
            let session = SessionSnapshot {
                incarnation: FIRST,
                persistent: true,
                ..SessionSnapshot::default()
            };
            handle.set(session);
            subscribe(&routing.subscriptions, &client_id, FILTER, QoS::AtLeastOnce);
            handle
        });
        routing.subscriptions.apply_changes_before(LogOffset::new(1));
        let new_outbox = |settings: OutboxSettings| {
            Outbox::new(settings, Arc::new(delivery_config()), Arc::clone(&routing.queues.session))
        };
        let outbox = new_outbox(outbox_settings(allowed.client_id()));
        let (connecting, checks) = (Arc::clone(&allowed), AtomicUsize::new(0));
        let deny = move |_: &str, _: Option<&str>| {
            if checks.fetch_add(1, Ordering::Relaxed) == connects_at_check {
                connecting.attach(FIRST, Arc::clone(&outbox));
            }
            false.into()
        };
        let mut settings = outbox_settings(denied.client_id());
        settings.permissions = Some(Arc::new(deny));
        denied.attach(FIRST, new_outbox(settings));

        let filter: Arc<str> = Arc::from(FILTER);
        let backlog = QueueKey::DeviceGroup(Arc::clone(&filter));
        routing.state.backlogs.add_record(&filter, &backlog, Position::default());
        queue_unsent_message(&routing, &backlog).await;
        let groups = GroupRedelivery::new(routing.mover());
        groups.deliver_backlogs().await.expect("the queues are available");
        assert!(allowed.is_connected(), "check {connects_at_check}");
        assert_eq!(routing.queues.inspect.depth(&backlog), 1, "check {connects_at_check}");
    }
}

/// SHR-1: while messages keep arriving, `deliver_backlogs` never finds the backlog empty. Its next
/// call must still skip the messages that no connected member may receive, because reading them
/// again would delay all groups.
#[tokio::test(start_paused = true)]
async fn denied_messages_are_skipped_while_new_ones_arrive() {
    // The test messages have old timestamps, so disable expiry.
    let memory = Memory::new(MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() });
    let routing = single_node(&memory.stores());
    let [_offline, denied] = ["offline", "denied"].map(|name| {
        let client_id = ClientId::new(name);
        let handle = routing.session_handles.ensure(&client_id);
        let session =
            SessionSnapshot { incarnation: FIRST, persistent: true, ..SessionSnapshot::default() };
        handle.set(session);
        subscribe(&routing.subscriptions, &client_id, FILTER, QoS::AtLeastOnce);
        handle
    });
    routing.subscriptions.apply_changes_before(LogOffset::new(1));
    let mut settings = outbox_settings(denied.client_id());
    settings.permissions = Some(Arc::new(|_, _| false.into()));
    let outbox =
        Outbox::new(settings, Arc::new(delivery_config()), Arc::clone(&routing.queues.session));
    denied.attach(FIRST, outbox);

    let filter: Arc<str> = Arc::from(FILTER);
    let backlog = QueueKey::DeviceGroup(Arc::clone(&filter));
    let backlogs = &routing.state.backlogs;
    backlogs.add_record(&filter, &backlog, Position::default());
    queue_unsent_message(&routing, &backlog).await;
    backlogs.append_started(&filter);
    let groups = GroupRedelivery::new(routing.mover());
    groups.deliver_backlogs().await.expect("the queues are available");
    assert_eq!(
        routing.queues.inspect.depth(&backlog),
        1,
        "the message waits for the offline member"
    );
    assert_eq!(backlogs.nonempty().remove(0).last_denied_seq, 1, "the next read begins here");
    groups.retry_denied();
    assert_eq!(backlogs.nonempty().remove(0).last_denied_seq, 0);
}

/// SHR-3: if an append is retried, two log records can move the same message from a backlog to a
/// member. If a single node commits between the two records and restarts, it reads only the second
/// one, and must recognize it as a duplicate.
#[tokio::test(start_paused = true)]
async fn a_move_repeated_after_the_commit_is_ignored_after_a_restart() {
    // The test messages have old timestamps, so disable expiry.
    let memory = Memory::new(MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() });
    let stores = memory.stores();
    let routing = single_node(&stores);
    let backlog = QueueKey::DeviceGroup(FILTER.into());
    let member = QueueKey::Device(ClientId::new("member"));
    let seq =
        stores.queues.session.open(&backlog, FIRST).await.expect("the backlog opens").next_seq;
    stores.queues.session.open(&member, FIRST).await.expect("the queue opens");
    let from = Arc::new(SourceQueue { queue: backlog, incarnation: FIRST, epoch: None });
    let message = MessageRef::new(batch("moved"), 0);
    let origin = CopyOrigin::Moved(MovedFrom { from, seq, group: GroupId::new(7) });
    let copy = backlog_copy(&message, origin);
    let to = Destination { queue: member.clone(), incarnation: FIRST };
    let moves = [AddressedAppend::moved(to, std::iter::once((message, copy))).expect("one copy")];

    // Run the dispatcher's steps by hand, so that the commit covers only the first record.
    let (_, mut consumer) = stores.local().consumer(0);
    routing.state.moves.move_appends.append(&**stores.local(), &moves).await;
    let first = loop {
        let read = consumer.next().await.expect("the log is readable");
        if !read.items.is_empty() {
            break Arc::new(read);
        }
    };
    let repeated = routing.state.moves.move_appends.append(&**stores.local(), &moves).await.last;
    let (mut matches, mut decisions) = (Arc::<MatchedCopies>::default(), Decisions::default());
    routing.matcher().match_messages(&first, 0..1, Arc::make_mut(&mut matches), &decisions);
    routing.output().deliver(&first, 0..1, &matches, &mut decisions, &mut Picks::default()).await;
    decisions.routed_below(first.end);
    consumer.commit(first.end, &mut || routing.state.encode(&decisions));
    assert_eq!(stores.queues.inspect.depth(&member), 1, "the first record moves the message");

    let memory = memory.restart();
    let stores = memory.stores();
    let (committed, consumer) = stores.local().consumer(0);
    assert_eq!(committed.position, repeated, "routing resumes at the second record");
    let routing = Setup::restarted(&stores, &committed).build(&stores);
    let progress = Arc::clone(&routing.progress);
    let task = routing.dispatcher().start(consumer, committed.decided);
    progress.wait_stored(repeated.offset + 1).await;
    assert_eq!(stores.queues.inspect.depth(&member), 1, "the member gets the message only once");
    task.abort();
}

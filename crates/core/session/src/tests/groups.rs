//! Tests how sessions return messages to their shared groups when the log is slow.

use std::sync::{Arc, Weak};
use std::time::Duration;

use sluice_mqtt::{ClientId, ReasonCode};
use sluice_storage::{
    AddressedCopy, AddressedRecord, AppendCallback, AppendOutcome, AppendSource, Batch, Committed,
    Durability, LocalLog, LogConsumer, Position, PublishLog, QueueKey, RetainingLog,
};
use sluice_storage_testing::{Memory, MemoryConfig};
use sluice_telemetry::task;
use tokio::time::Instant;

use super::support::Client;
use crate::testing::{Node, config};

const PUBLISH_QOS1: u8 = 0x32;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const UNSUBSCRIBE: u8 = 0xa2;
const UNSUBACK: u8 = 0xb0;
const DISCONNECT: u8 = 0xe0;

const INBOUND_BUDGET_BYTES: usize = 1 << 20;

/// The body of an MQTT 5 CONNECT with Clean Start for the client `a`.
const CLEAN_START: [u8; 14] = [0, 4, b'M', b'Q', b'T', b'T', 5, 0x02, 0, 0, 0, 0, 1, b'a'];
/// The body of a DISCONNECT with a Session Expiry Interval of 0.
const EXPIRE_NOW: [u8; 7] = [0, 5, 0x11, 0, 0, 0, 0];

/// Forwards to `log`, but delays some of the records that are addressed to a queue.
struct SlowCopies {
    log: Arc<dyn LocalLog>,
    delay: Duration,
    is_slow: fn(&AddressedCopy) -> bool,
    /// Until then, it refuses all such records.
    full_until: Instant,
    is_full_for_good: bool,
    drops: bool,
}

/// Starts a node whose log delays a record if `is_slow` is true for one of its message copies.
fn slow_node(delay: Duration, is_slow: fn(&AddressedCopy) -> bool) -> Node {
    let memory = Memory::new(MemoryConfig::default());
    Node::with_log(memory, config(INBOUND_BUDGET_BYTES), Duration::ZERO, |log| {
        let full_until = Instant::now();
        Arc::new(SlowCopies {
            log,
            delay,
            is_slow,
            full_until,
            is_full_for_good: false,
            drops: false,
        })
    })
}

/// Whether the copy moves a message between queues, rather than assigning a new message to a
/// member.
fn is_move(copy: &AddressedCopy) -> bool {
    !matches!(copy.origin, sluice_storage::CopyOrigin::Decided(_))
}

impl LocalLog for SlowCopies {
    fn append_addressed(
        &self,
        record: AddressedRecord,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        if self.lacks_room(0).is_some() {
            return callback.on_complete(append_id, AppendOutcome::NotStored);
        }
        let delay =
            if record.copies().iter().any(self.is_slow) { self.delay } else { Duration::ZERO };
        let log = Arc::clone(&self.log);
        task::spawn("slow copy", async move {
            tokio::time::sleep(delay).await;
            log.append_addressed(record, callback, append_id);
        });
    }

    fn lacks_room(&self, _: u64) -> Option<Duration> {
        (Instant::now() < self.full_until).then_some(Duration::ZERO)
    }

    fn has_failed_to_free_space(&self, _: Duration) -> bool {
        self.is_full_for_good
    }

    fn drops_when_full(&self) -> bool {
        self.drops
    }

    fn consumer(&self, partition: u32) -> (Committed, Box<dyn LogConsumer>) {
        self.log.consumer(partition)
    }

    fn end(&self, partition: u32) -> Position {
        self.log.end(partition)
    }
}

impl PublishLog for SlowCopies {
    fn append(
        &self,
        batch: Arc<Batch>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.log.append(batch, durability, callback, append_id);
    }

    fn max_message_bytes(&self) -> usize {
        usize::MAX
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

/// Connects a client with a persistent session, and subscribes it to a shared group at QoS 1.
async fn join_group(node: &Node, id: u8) -> Client {
    let mut member = node.connect(5, id).await;
    member.send(SUBSCRIBE, &[&[0, 1, 0, 0, 10][..], b"$share/g/t", &[1]].concat()).await;
    member.expect(SUBACK).await;
    member
}

/// SHR-5: a clean start times out while a message is being returned to the group. If the client
/// resumes the old session, only the other member receives the message.
#[tokio::test(start_paused = true)]
async fn a_message_returned_by_a_refused_clean_start_is_delivered_once() {
    let delay = config(INBOUND_BUDGET_BYTES).claim_timeout * 3 / 2;
    let node = slow_node(delay, is_move);
    let mut first = join_group(&node, b'a').await;
    let mut publisher = node.connect(5, b'p').await;
    publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'm']).await;
    first.expect(PUBLISH_QOS1).await;
    let mut other = join_group(&node, b'b').await;

    let (_, reason_code) = node.try_connect(5, &CLEAN_START).await;
    assert_eq!(reason_code, ReasonCode::ServerUnavailable as u8);
    let mut resumed = node.connect(5, b'a').await;
    assert_eq!(other.receive().await, b'm');
    resumed.expect_silence().await;
}

/// SHR-5: a message is moving from the backlog to a member when a clean start ends that member's
/// session. The clean start waits for the move. Otherwise, the message could reach the old queue
/// just before it is deleted.
#[tokio::test(start_paused = true)]
async fn a_clean_start_waits_for_a_message_that_moves_to_its_session() {
    let delay = config(INBOUND_BUDGET_BYTES).claim_timeout / 4;
    let node = slow_node(delay, is_move);
    let _tasks = node.sessions.start();
    for id in *b"ab" {
        let mut member = join_group(&node, id).await;
        member.send(DISCONNECT, &[]).await;
        member.expect_end().await;
    }
    let mut publisher = node.connect(5, b'p').await;
    publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'm']).await;
    tokio::time::sleep(delay).await;
    let _first = node.connect(5, b'a').await;
    tokio::time::sleep(delay / 2).await;

    let started = Instant::now();
    let (_new, reason_code) = node.try_connect(5, &CLEAN_START).await;
    assert_eq!(reason_code, ReasonCode::Success as u8);
    assert!(started.elapsed() >= delay, "the message was not returned before the claim");
    assert_eq!(node.connect(5, b'b').await.receive().await, b'm');
}

/// SHR-5: a member unsubscribes, and reconnects before its messages are returned. When its session
/// ends later, the other member still receives them.
#[tokio::test(start_paused = true)]
async fn a_former_member_that_has_reconnected_returns_its_messages() {
    let pause = Duration::from_millis(100);
    let node = Node::new(INBOUND_BUDGET_BYTES);
    let mut first = join_group(&node, b'a').await;
    let mut publisher = node.connect(5, b'p').await;
    publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'm']).await;
    first.expect(PUBLISH_QOS1).await;
    let mut other = join_group(&node, b'b').await;
    first.send(UNSUBSCRIBE, &[&[0, 2, 0, 0, 10][..], b"$share/g/t"].concat()).await;
    first.expect(UNSUBACK).await;
    first.send(DISCONNECT, &[]).await;
    first.expect_end().await;
    tokio::time::sleep(pause).await;
    let _resumed = node.connect(5, b'a').await;
    // The task that returns messages runs only after the client has reconnected.
    let _tasks = node.sessions.start();
    tokio::time::sleep(pause).await;

    let _new = node.connect_with(5, &CLEAN_START).await;
    assert_eq!(other.receive().await, b'm');
}

/// SHR-5: the node crashes after it has assigned a message to a member. The member's session has a
/// queue, but a DISCONNECT or a resuming CONNECT has set its expiry interval to 0. After the
/// restart, the other member receives the message.
#[tokio::test(start_paused = true)]
async fn a_crash_loses_no_message_of_a_session_that_is_about_to_end() {
    let delay = Duration::from_secs(1);
    for is_resumed in [false, true] {
        let node = slow_node(delay, |copy| !is_move(copy));
        let mut other = join_group(&node, b'b').await;
        other.send(DISCONNECT, &[]).await;
        other.expect_end().await;
        let mut ending = join_group(&node, b'a').await;
        if is_resumed {
            let without_expiry = [0, 4, b'M', b'Q', b'T', b'T', 5, 0, 0, 0, 0, 0, 1, b'a'];
            ending = node.connect_with(5, &without_expiry).await;
        }
        let mut publisher = node.connect(5, b'p').await;
        publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'm']).await;
        publisher.expect(PUBACK).await;
        tokio::time::sleep(delay / 2).await;
        // The assignment reaches the log, but the message does not reach the queue.
        node.stop_dispatcher();
        if !is_resumed {
            ending.send(DISCONNECT, &EXPIRE_NOW).await;
        }
        tokio::time::sleep(delay).await;

        let node = node.crash(Duration::ZERO);
        // A node replays its log before it starts the background tasks.
        tokio::time::sleep(delay).await;
        let _tasks = node.sessions.start();
        assert_eq!(node.connect(5, b'b').await.receive().await, b'm');
    }
}

/// SHR-5: an administrator removes a member's session while its UNSUBSCRIBE waits for the lock, so
/// the UNSUBSCRIBE stores an expiry interval of 0. The node crashes before it stores the
/// disconnect. After the restart, the other member receives the message of the removed session.
#[tokio::test(start_paused = true)]
async fn a_crash_loses_no_message_of_a_former_member_that_is_being_removed() {
    let delay = Duration::from_secs(1);
    let node = slow_node(delay, |copy| !is_move(copy));
    let mut other = join_group(&node, b'b').await;
    other.send(DISCONNECT, &[]).await;
    other.expect_end().await;
    let mut leaving = join_group(&node, b'a').await;
    let mut publisher = node.connect(5, b'p').await;
    publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'm']).await;
    publisher.expect(PUBACK).await;
    tokio::time::sleep(delay / 2).await;
    // The assignment reaches the log, but the message does not reach the queue.
    node.stop_dispatcher();
    tokio::time::sleep(delay).await;
    // This is the first step of `Lifecycle::remove`. The connection has not ended yet.
    let mut locked = node.components().registry.lock(&ClientId::new("a")).await;
    locked.session().as_mut().expect("the session exists").expiry_s = 0;
    drop(locked);
    leaving.send(UNSUBSCRIBE, &[&[0, 2, 0, 0, 10][..], b"$share/g/t"].concat()).await;
    leaving.expect(UNSUBACK).await;

    let node = node.crash(Duration::ZERO);
    // A node replays its log before it starts the background tasks.
    tokio::time::sleep(delay).await;
    let _tasks = node.sessions.start();
    assert_eq!(node.connect(5, b'b').await.receive().await, b'm');
}

/// SHR-5: a member unsubscribes and disconnects while a message is moving to it from a session that
/// ends. The remaining member receives the message.
#[tokio::test(start_paused = true)]
async fn a_former_member_returns_a_message_that_was_moving_to_it() {
    let delay = config(INBOUND_BUDGET_BYTES).claim_timeout / 4;
    let node = slow_node(delay, is_move);
    let mut ending = join_group(&node, b'a').await;
    let mut publisher = node.connect(5, b'p').await;
    publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'm']).await;
    ending.expect(PUBLISH_QOS1).await;
    let mut remaining = join_group(&node, b'b').await;
    remaining.send(DISCONNECT, &[]).await;
    remaining.expect_end().await;
    let mut leaving = join_group(&node, b'c').await;
    ending.send(DISCONNECT, &EXPIRE_NOW).await;
    tokio::time::sleep(delay / 2).await;

    leaving.send(UNSUBSCRIBE, &[&[0, 2, 0, 0, 10][..], b"$share/g/t"].concat()).await;
    leaving.expect(UNSUBACK).await;
    leaving.send(DISCONNECT, &[]).await;
    leaving.expect_end().await;
    // Start `GroupMembers::run` only now. Otherwise, it would be blocked by the lock of the
    // `ending` session.
    let _tasks = node.sessions.start();
    tokio::time::sleep(delay * 3).await;
    assert_eq!(node.connect(5, b'b').await.receive().await, b'm');
}

/// Each pass of `GroupMembers::run` delivers messages of the group `g`, so the task never pauses.
/// It must still remove the backlog of the group `h`, whose only member has made a clean start.
#[tokio::test(start_paused = true)]
async fn a_busy_backlog_does_not_postpone_the_removal_of_an_unused_one() {
    let delay = Duration::from_secs(1);
    let node = slow_node(delay, is_move);
    let mut ending = node.connect(5, b'a').await;
    ending.send(SUBSCRIBE, &[&[0, 1, 0, 0, 10][..], b"$share/h/t", &[1]].concat()).await;
    ending.expect(SUBACK).await;
    for mut member in [ending, join_group(&node, b'b').await] {
        member.send(DISCONNECT, &[]).await;
        member.expect_end().await;
    }
    let mut publisher = node.connect(5, b'p').await;
    publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'm']).await;
    publisher.expect(PUBACK).await;
    tokio::time::sleep(delay * 2).await;
    let unused = QueueKey::DeviceGroup("$share/h/t".into());
    assert_eq!(node.dependencies.queues.inspect.depth(&unused), 1);
    let _new = node.connect_with(5, &CLEAN_START).await;
    let _busy = node.connect(5, b'b').await;

    let _tasks = node.sessions.start();
    // New messages reach the backlog during each move, so the next pass delivers again.
    for packet_id in 2..10 {
        publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, packet_id, 0, b'm']).await;
        publisher.expect(PUBACK).await;
        tokio::time::sleep(delay * 2 / 5).await;
    }
    assert_eq!(node.dependencies.queues.inspect.depth(&unused), 0);
}

/// Offline members return their messages one after another, and each waits for the slow log. The
/// message `z` in the backlog must be delivered long before the last member has finished.
#[tokio::test(start_paused = true)]
async fn a_backlog_does_not_wait_for_all_offline_members() {
    let node = slow_node(Duration::from_millis(100), is_move);
    let mut publisher = node.connect(5, b'p').await;
    let mut publish = async |payload| {
        publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, payload]).await;
        publisher.expect(PUBACK).await;
    };
    for id in b'A'..=b'X' {
        let mut member = join_group(&node, id).await;
        publish(id).await;
        member.expect(PUBLISH_QOS1).await;
        member.send(UNSUBSCRIBE, &[&[0, 2, 0, 0, 10][..], b"$share/g/t"].concat()).await;
        member.expect(UNSUBACK).await;
        member.send(DISCONNECT, &[]).await;
        member.expect_end().await;
    }
    let mut member = join_group(&node, b'b').await;
    member.send(DISCONNECT, &[]).await;
    member.expect_end().await;
    publish(b'z').await;
    tokio::time::sleep(Duration::from_secs(1)).await;

    let mut member = node.connect(5, b'b').await;
    let _tasks = node.sessions.start();
    let first = [member.receive().await, member.receive().await, member.receive().await];
    assert!(first.contains(&b'z'), "{first:?}");
}

#[tokio::test(start_paused = true)]
async fn a_copy_waits_for_disk_space_unless_none_can_be_freed_and_it_may_be_dropped() {
    for (is_full_for_good, drops) in [(false, true), (true, false), (true, true)] {
        let full_until = Instant::now() + Duration::from_secs(30);
        let memory = Memory::new(MemoryConfig::default());
        let node = Node::with_log(memory, config(INBOUND_BUDGET_BYTES), Duration::ZERO, |log| {
            let (delay, is_slow) = (Duration::ZERO, is_move);
            Arc::new(SlowCopies { log, delay, is_slow, full_until, is_full_for_good, drops })
        });
        let mut member = join_group(&node, b'a').await;
        let mut publisher = node.connect(5, b'p').await;
        publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 1, 0, b'1']).await;
        publisher.expect(PUBACK).await;
        tokio::time::sleep_until(full_until).await;
        publisher.send(PUBLISH_QOS1, &[0, 1, b't', 0, 2, 0, b'2']).await;
        assert_eq!(member.receive().await, if is_full_for_good && drops { b'2' } else { b'1' });
    }
}

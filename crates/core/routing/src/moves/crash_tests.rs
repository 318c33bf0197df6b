//! SHR-5: on a single node, a member without a queue returns a message to its shared group, and
//! then the node crashes. The group must get the message back exactly once, regardless of when the
//! dispatcher last committed.

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::{Outbox, SessionHandle, SessionSnapshot};
use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{
    CopyOrigin, Durability, GroupId, Incarnation, LogConsumer, LogOffset, MessageRef, MovedFrom,
    Position, QueueKey, SourceQueue, pending_append,
};
use sluice_storage_testing::{Memory, MemoryConfig};

use super::redelivery::GroupRedelivery;
use super::returns::NO_QUEUE;
use crate::addressed::append::{AddressedAppend, Destination, backlog_copy};
use crate::addressed::decisions::Decisions;
use crate::assembly::Assembly;
use crate::dispatcher::task::ranges_by_kind;
use crate::matching::copies::MatchedCopies;
use crate::output::picks::Picks;
use crate::test_support::{
    FIRST, LocalStores, Setup, batch, delivery_config, outbox_settings, single_node, subscribe,
};

const FILTER: &str = "$share/g/t";
const MEMBER: &str = "without-queue";

fn join(routing: &Assembly, name: &str, persistent: bool) -> Arc<SessionHandle> {
    let client_id = ClientId::new(name);
    let handle = routing.session_handles.ensure(&client_id);
    handle.set(SessionSnapshot { incarnation: FIRST, persistent, ..SessionSnapshot::default() });
    subscribe(&routing.subscriptions, &client_id, FILTER, QoS::AtLeastOnce);
    handle
}

/// A node whose dispatcher is run by hand. The group has an offline persistent member, and the
/// connected member [`MEMBER`].
struct Node {
    memory: Memory,
    routing: Assembly,
    consumer: Box<dyn LogConsumer>,
    decisions: Decisions,
    routed: Position,
    outbox: Arc<Outbox>,
}

impl Node {
    fn new() -> Self {
        // The test messages are old, and must not expire.
        let config = MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() };
        let memory = Memory::new(config);
        let stores = memory.stores();
        let routing = single_node(&stores);
        let settings = outbox_settings(&ClientId::new(MEMBER));
        let outbox =
            Outbox::new(settings, Arc::new(delivery_config()), Arc::clone(&stores.queues.session));
        join(&routing, "offline", true);
        join(&routing, MEMBER, false).attach(FIRST, Arc::clone(&outbox));
        routing.subscriptions.apply_changes_before(LogOffset::new(1));
        let (committed, consumer) = stores.local().consumer(0);
        let decisions = Decisions::default();
        Self { memory, routing, consumer, decisions, routed: committed.position, outbox }
    }

    async fn route(&mut self) {
        let mut matches = Arc::<MatchedCopies>::default();
        while self.routed < self.routing.log.end(0) {
            let read = Arc::new(self.consumer.next().await.expect("the log is readable"));
            let mut picks = Picks::default();
            for range in ranges_by_kind(&read) {
                let found = Arc::make_mut(&mut matches);
                self.routing.matcher().match_messages(&read, range.clone(), found, &self.decisions);
                self.routing
                    .output()
                    .deliver(&read, range, &matches, &mut self.decisions, &mut picks)
                    .await;
            }
            self.routing.output().append_picks(picks, &mut self.decisions).await;
            self.decisions.routed_below(read.end);
            self.routed = read.end;
        }
    }

    fn commit(&mut self) {
        let state = self.routing.state.encode(&self.decisions);
        self.consumer.commit(self.routed, &mut || state.clone());
    }

    async fn publish(&mut self) {
        let (callback, mut stored) = pending_append();
        self.routing.log.append(batch("m"), Durability::Durable, callback, 0);
        stored.outcome().await;
        self.route().await;
    }

    async fn return_message(&mut self) {
        let messages = self.outbox.close_and_list_group_messages();
        assert_eq!(messages.len(), 1, "the member holds the message");
        let groups = GroupRedelivery::new(self.routing.mover());
        groups.store_returned(groups.prepare_return(&ClientId::new(MEMBER), &messages)).await;
    }

    /// Restarts from the last commit, and returns the number of messages in the group's backlog.
    async fn backlog_after_crash(self) -> u64 {
        let memory = self.memory.restart();
        let stores = memory.stores();
        let (committed, consumer) = stores.local().consumer(0);
        let replay_end = stores.local().end(0).offset;
        let routing = Setup::restarted(&stores, &committed).build(&stores);
        join(&routing, "offline", true);
        routing.subscriptions.apply_changes_before(LogOffset::new(1));
        GroupRedelivery::new(routing.mover()).return_after_crash().await;
        let task = routing.dispatcher().start(consumer, committed.decided);
        tokio::time::sleep(Duration::from_secs(5)).await;
        task.abort();
        let depth = stores.queues.inspect.depth(&QueueKey::DeviceGroup(FILTER.into()));
        let (committed, _) = memory.restart().stores().local().consumer(0);
        assert!(committed.position.offset >= replay_end, "the dispatcher commits again");
        depth
    }
}

#[tokio::test(start_paused = true)]
async fn a_returned_message_is_not_routed_again() {
    let mut node = Node::new();
    node.publish().await;
    node.return_message().await;
    assert_eq!(node.backlog_after_crash().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_message_returned_after_the_commit_is_not_returned_again() {
    let mut node = Node::new();
    node.publish().await;
    node.commit();
    node.return_message().await;
    assert_eq!(node.backlog_after_crash().await, 1);
}

/// The dispatcher can route the returned message and commit its position before the connection has
/// called `Outbox::forget_group_messages`. The commit then still lists the message as
/// unacknowledged.
#[tokio::test(start_paused = true)]
async fn a_message_returned_before_the_commit_is_not_returned_again() {
    let mut node = Node::new();
    node.publish().await;
    node.return_message().await;
    node.route().await;
    node.commit();
    assert_eq!(node.backlog_after_crash().await, 1);
}

/// A message is moved from another member's queue to [`MEMBER`], which returns it. After the crash,
/// the dispatcher replays the log record of the move, and finds that the recipient's session has
/// ended.
#[tokio::test(start_paused = true)]
async fn a_replayed_move_does_not_return_a_message_again() {
    let mut node = Node::new();
    let queue = QueueKey::Device(ClientId::new("offline"));
    let from = Arc::new(SourceQueue { queue, incarnation: FIRST, epoch: None });
    let group = GroupId::of(FILTER);
    let message = MessageRef::new(batch("m"), 0);
    let origin = CopyOrigin::Moved(MovedFrom { from, seq: 1, group });
    let copy = backlog_copy(&message, origin);
    let queue = QueueKey::Device(ClientId::new(MEMBER));
    let to = Destination { queue, incarnation: Incarnation::new(1 | NO_QUEUE) };
    let moves = [AddressedAppend::moved(to, std::iter::once((message, copy))).expect("one copy")];
    node.routing.returns.append(&moves).await;
    node.route().await;
    node.return_message().await;
    assert_eq!(node.backlog_after_crash().await, 1);
}

/// A retried append can store a return twice.
#[tokio::test(start_paused = true)]
async fn a_return_that_is_stored_twice_counts_once() {
    let mut node = Node::new();
    node.publish().await;
    node.return_message().await;
    node.return_message().await;
    assert_eq!(node.backlog_after_crash().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_message_that_was_not_returned_survives_the_crash() {
    for commits in [false, true] {
        let mut node = Node::new();
        node.publish().await;
        if commits {
            node.commit();
        }
        assert_eq!(node.backlog_after_crash().await, 1, "commits: {commits}");
    }
}

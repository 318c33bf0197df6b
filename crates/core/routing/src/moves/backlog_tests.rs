//! SHR-15: tests that shared groups keep up with their messages although the log is slow, and that
//! the dispatcher loses no message while it holds them in memory (see `held_messages`).

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::{DeliveryConfig, Outbox, OutboxSettings, SessionSnapshot};
use sluice_mqtt::{ClientId, QoS, SubscriptionOptions, TopicFilter};
use sluice_storage::{
    BatchBuilder, Durability, MessageRef, MessageView, QueueKey, Row, Stores, Table,
    pending_append, retained_row,
};
use sluice_storage_testing::{Faults, Memory, MemoryConfig};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::redelivery::GroupRedelivery;
use crate::assembly::Assembly;
use crate::subscriptions::row::SubscriptionRow;
use crate::test_support::{
    FIRST, LocalStores, Setup, append, batch, delivery_config, outbox_settings, subscribe,
};

const MEMBER: &str = "member";
const REFILL_LIMIT: u64 = 1000;
/// The maximum time that the slow log takes to store a record. The average is half of this.
const ROUND_TRIP: Duration = Duration::from_millis(20);

fn filter(group: usize) -> String {
    format!("$share/g{group}/t")
}

/// Waits until earlier appends are routed. The wait is too short for an idle dispatcher to send its
/// held messages to the backlog.
async fn settle() {
    sleep(ROUND_TRIP * 3).await;
}

/// A single node with a running dispatcher. Its clients read nothing from their queues.
struct Node {
    memory: Memory,
    stores: Stores,
    routing: Assembly,
    groups: GroupRedelivery,
    task: JoinHandle<()>,
}

impl Node {
    /// Starts at the last commit. [`MEMBER`] is an offline member of `group_count` groups.
    async fn start(memory: Memory, group_count: usize) -> Self {
        let stores = memory.stores();
        let (committed, consumer) = stores.local().consumer(0);
        let setup = Setup { refill_limit: REFILL_LIMIT, ..Setup::restarted(&stores, &committed) };
        let routing = setup.build(&stores);
        add_session(&routing, MEMBER).await;
        let member = ClientId::new(MEMBER);
        for group in 0..group_count {
            subscribe(&routing.subscriptions, &member, &filter(group), QoS::AtLeastOnce);
        }
        let groups = GroupRedelivery::new(routing.mover());
        let task = routing.dispatcher().start(consumer, committed.decided);
        Self { memory, stores, routing, groups, task }
    }

    /// A node with a slow log. [`MEMBER`] has just connected, and the messages `0..waiting` are in
    /// the backlog of each of its groups.
    async fn new(group_count: usize, waiting: usize) -> Self {
        // The test messages are old, and must not expire.
        let config = MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() };
        let node = Self::start(Memory::new(config), group_count).await;
        (0..waiting).for_each(|number| node.publish(number));
        settle().await;
        node.connect(MEMBER);
        node.memory.set_faults(Faults { delay: ROUND_TRIP, ..Faults::default() });
        node
    }

    /// A node with one group. [`MEMBER`] has received message 0, and the dispatcher holds
    /// message 1.
    async fn holding() -> Self {
        let node = Self::new(1, 1).await;
        // After this pass over the backlogs, the dispatcher holds new messages until another pass
        // finds the backlog empty.
        assert!(node.deliver_backlogs().await);
        node.publish(1);
        settle().await;
        let backlog = QueueKey::DeviceGroup(filter(0).into());
        assert_eq!(
            node.stores.queues.inspect.depth(&backlog),
            0,
            "message 1 is not in the backlog"
        );
        assert_eq!(node.received(MEMBER).await, [0]);
        node
    }

    fn connect(&self, name: &str) {
        let client_id = ClientId::new(name);
        let (config, queues) =
            (Arc::new(delivery_config()), Arc::clone(&self.stores.queues.session));
        let outbox = Outbox::new(outbox_settings(&client_id), config, queues);
        self.routing.session_handles.ensure(&client_id).attach(FIRST, outbox);
    }

    fn publish(&self, number: usize) {
        append(&self.stores, &number.to_string());
    }

    fn put(&self, row: Row) {
        let (callback, _) = pending_append();
        self.stores.tables.put(vec![row], Durability::Durable, callback, 0);
    }

    /// Makes one pass over the backlogs. Returns `true` if it has moved any message.
    async fn deliver_backlogs(&self) -> bool {
        self.groups.deliver_backlogs().await.expect("the queues are available") == Some(true)
    }

    /// Makes passes for two seconds. Like the server, it pauses only if a pass has moved nothing.
    async fn keep_delivering_backlogs(&self) {
        let deadline = Instant::now() + Duration::from_secs(2);
        while Instant::now() < deadline {
            if !self.deliver_backlogs().await {
                sleep(ROUND_TRIP).await;
            }
        }
    }

    /// The numbers of the messages in a client's queue.
    async fn received(&self, name: &str) -> Vec<usize> {
        let queue = QueueKey::Device(ClientId::new(name));
        let page = self.stores.queues.session.read(&queue, FIRST, 0, usize::MAX, usize::MAX).await;
        let messages = page.expect("the queue exists").messages;
        let number =
            |payload: &[u8]| String::from_utf8_lossy(payload).parse::<usize>().expect("a number");
        messages.iter().map(|entry| number(entry.message.view().payload)).collect()
    }
}

/// Adds a persistent session that is offline.
async fn add_session(routing: &Assembly, name: &str) {
    let client_id = ClientId::new(name);
    let session =
        SessionSnapshot { incarnation: FIRST, persistent: true, ..SessionSnapshot::default() };
    routing.session_handles.ensure(&client_id).set(session);
    routing
        .queues
        .session
        .open(&QueueKey::Device(client_id), FIRST)
        .await
        .expect("the queue opens");
}

/// A batch ends at a table row, such as that of a retained message, so each message here is in a
/// batch of its own.
#[tokio::test(start_paused = true)]
async fn small_batches_share_a_round_trip_through_the_log() {
    const MESSAGES: usize = 200;
    let node = Node::new(1, 0).await;
    for number in 0..MESSAGES {
        node.publish(number);
        node.put(retained_row(&MessageRef::new(batch("retained"), 0)));
    }
    // One round trip stores the messages, and another stores which member was picked for each.
    sleep(ROUND_TRIP * 3).await;
    assert_eq!(node.received(MEMBER).await, (0..MESSAGES).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn backlogs_share_a_round_trip_through_the_log() {
    const GROUPS: usize = 30;
    let node = Node::new(GROUPS, 1).await;
    let started = Instant::now();
    assert!(node.deliver_backlogs().await);
    let elapsed = started.elapsed();
    assert!(elapsed < ROUND_TRIP * 2, "the pass took {elapsed:?}");
    assert_eq!(node.received(MEMBER).await, [0; GROUPS]);
}

/// INV-5: each group gets a log record with its own copy of a message. The dispatcher must not
/// build all these records at once.
#[test]
fn large_messages_for_many_groups_need_little_memory() {
    const GROUPS: usize = 32;
    const PAYLOAD_BYTES: usize = 1 << 20;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("the runtime starts");
    let node = runtime.block_on(async {
        // The test messages are old, and must not expire.
        let config = MemoryConfig { queue_ttl: Duration::MAX, ..MemoryConfig::default() };
        let memory = Memory::new(config);
        let stores = memory.stores();
        for number in 1..=2 {
            // The records could share a batch that has nothing but their message.
            let large = batch(&format!("{}{number}", "0".repeat(PAYLOAD_BYTES)));
            let mut mixed = BatchBuilder::new(Arc::clone(large.publisher()), 1000);
            mixed.push(&large.view(0));
            mixed.push(&MessageView { topic: "other", payload: &[], ..large.view(0) });
            stores.log.append(mixed.finish(), Durability::Durable, pending_append().0, 0);
        }
        settle().await;
        // The log keeps the records that it accepts in memory, which would spoil the measurement.
        memory.set_faults(Faults { reject_messages: true, ..Faults::default() });
        Node::start(memory, GROUPS).await
    });
    let peak = allocation_counter::measure(|| runtime.block_on(settle())).bytes_max;
    assert!((1 << 20..24 << 20).contains(&peak), "routing used {peak} bytes");

    node.memory.set_faults(Faults::default());
    runtime.block_on(async {
        sleep(Duration::from_secs(5)).await;
        let backlogs = node.routing.state.backlogs.queues();
        assert_eq!(backlogs.len(), GROUPS);
        for (backlog, incarnation) in backlogs {
            let page =
                node.stores.queues.session.read(&backlog, incarnation, 0, 10, usize::MAX).await;
            let messages = page.expect("the backlog exists").messages;
            let last_bytes: Vec<u8> = messages
                .iter()
                .filter_map(|entry| entry.message.view().payload.get(PAYLOAD_BYTES).copied())
                .collect();
            assert_eq!(last_bytes, b"12");
        }
    });
}

/// Each pass waits until its moves are stored in the log, so the number of messages per pass limits
/// the rate of the whole group.
#[tokio::test(start_paused = true)]
async fn one_pass_uses_all_credit_of_a_member_without_a_queue() {
    let node = Node::new(1, 700).await;
    let client_id = ClientId::new(MEMBER);
    let settings = OutboxSettings { receive_maximum: 600, ..outbox_settings(&client_id) };
    let config = DeliveryConfig { v3_receive_maximum: 600, ..delivery_config() };
    let outbox = Outbox::new(settings, Arc::new(config), Arc::clone(&node.stores.queues.session));
    let session = SessionSnapshot {
        incarnation: FIRST,
        outbox: Some(Arc::clone(&outbox)),
        ..SessionSnapshot::default()
    };
    node.routing.session_handles.ensure(&client_id).set(session);
    assert!(node.deliver_backlogs().await);
    assert_eq!(outbox.in_flight(), 600);
}

/// INV-5: backlogs that are delivered concurrently must not overfill the queue of a client that is
/// a member of all their groups.
#[tokio::test(start_paused = true)]
async fn the_refill_limit_applies_to_all_groups_of_a_member_together() {
    let node = Node::new(30, 40).await;
    node.keep_delivering_backlogs().await;
    assert_eq!(node.received(MEMBER).await.len() as u64, REFILL_LIMIT);
}

/// New messages arrive during every round trip through the log. If they all went to the backlog,
/// some would always be on their way to it, and it would never count as empty.
#[tokio::test(start_paused = true)]
async fn a_backlog_becomes_empty_while_messages_keep_arriving() {
    const WAITING: usize = 10;
    const MESSAGES: usize = 800;
    let node = Node::new(1, WAITING).await;
    let publish = async {
        for number in WAITING..MESSAGES {
            node.publish(number);
            sleep(Duration::from_millis(1)).await;
            let has_backlog = node.routing.state.backlogs.may_have_messages(&filter(0));
            assert!(number < MESSAGES / 2 || !has_backlog, "still a backlog at message {number}");
        }
    };
    tokio::join!(publish, node.keep_delivering_backlogs());
    assert_eq!(node.received(MEMBER).await, (0..MESSAGES).collect::<Vec<_>>());
}

/// INV-2: a held message is in no queue, so the dispatcher must not commit past it.
#[tokio::test(start_paused = true)]
async fn a_held_message_survives_a_restart() {
    let Node { memory, task, .. } = Node::holding().await;
    task.abort();
    let node = Node::start(memory.restart(), 1).await;
    node.connect(MEMBER);
    node.keep_delivering_backlogs().await;
    assert_eq!(node.received(MEMBER).await, [0, 1]);
}

/// Normally, a member is not picked for a message that is older than its subscription. But it can
/// get such a message from the backlog, so it must also be able to get a held one.
#[tokio::test(start_paused = true)]
async fn a_held_message_goes_to_a_member_that_replaces_the_earlier_ones() {
    let node = Node::holding().await;
    add_session(&node.routing, "new").await;
    node.connect("new");
    let subscriptions = Arc::clone(&node.routing.subscriptions);
    node.stores.tables.observe(Table::Subscriptions, subscriptions);
    let group = TopicFilter::new(&filter(0)).expect("a valid filter");
    let key = |name: &str| SubscriptionRow::key(&ClientId::new(name), &group);
    let options = SubscriptionOptions::v3(QoS::AtLeastOnce);
    let value = Some(SubscriptionRow { options, incarnation: FIRST, since: None }.encode());
    node.put(Row { table: Table::Subscriptions, key: key("new"), value });
    node.put(Row { table: Table::Subscriptions, key: key(MEMBER), value: None });
    settle().await;

    assert!(!node.deliver_backlogs().await, "the backlog is empty");
    // The next batch releases the message.
    node.publish(2);
    node.keep_delivering_backlogs().await;
    assert_eq!(node.received("new").await, [1, 2]);
}

/// SHR-5: before a session ends, it waits only until the dispatcher has reached the end of the log.
/// If the dispatcher picked that member for a held message afterwards, the message could arrive in
/// a queue that is about to be deleted.
#[tokio::test(start_paused = true)]
async fn an_idle_dispatcher_sends_held_messages_to_the_backlog() {
    let node = Node::holding().await;
    assert!(!node.deliver_backlogs().await, "the backlog is empty");
    sleep(Duration::from_secs(1)).await;
    assert_eq!(node.stores.queues.inspect.depth(&QueueKey::DeviceGroup(filter(0).into())), 1);
    assert_eq!(node.received(MEMBER).await, [0]);
}

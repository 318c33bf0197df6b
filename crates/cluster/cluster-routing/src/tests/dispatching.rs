//! What subscribers receive, and what publishers are told.

use std::assert_matches;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sluice_cluster_queues::Source;
use sluice_cluster_services::memory::{LinkFaults, Servers};
use sluice_cluster_services::{LogId, write};
use sluice_mqtt::{ClientId, QoS};
use sluice_routing::ClusterRouting;
use sluice_storage::{
    AppendCallback, AppendOutcome, Durability, LogOffset, MessageKind, MessageView,
};
use tokio::time::{sleep, timeout};

use super::support::{Observer, TestNode, batch, message};
use crate::DispatcherState;
use crate::record::{Content, Entry, Messages};

/// A node without dispatchers, with the publisher `p` and the subscriber `s`.
async fn start(servers: &Servers) -> (TestNode, Observer) {
    let observer = Observer::start(servers).await;
    let node = TestNode::start(servers, 1).await;
    node.connect("p", 1, None).await;
    node.subscribe("s").await;
    (node, observer)
}

fn retained(payload: &str) -> MessageView<'_> {
    MessageView { retain: true, ..message(payload) }
}

fn qos_2(payload: &str) -> MessageView<'_> {
    MessageView { qos: QoS::ExactlyOnce, ..message(payload) }
}

/// ORD-1, OUT-2: also when some take the detour, appends are in doubt, and dispatchers crash.
#[test]
fn the_messages_of_a_publisher_arrive_once_and_in_order() {
    for seed in 0..6 {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(publish_with_faults(seed));
    }
}

async fn publish_with_faults(seed: u64) {
    let servers = Servers::new(seed);
    let (node, observer) = start(&servers).await;
    let (delay, mut sent) = (Duration::from_millis(40), Vec::new());
    for number in 2..5 {
        let worker = TestNode::start(&servers, number).await;
        worker.dispatch().await;
        worker.connection.set_faults(LinkFaults {
            delay,
            in_doubt_per_mille: 10,
            ..LinkFaults::default()
        });
        for step in 0..150 {
            let payload = sent.len().to_string();
            node.append("p", 1, MessageView { retain: step % 100 == 9, ..message(&payload) });
            sent.push(payload);
            sleep(Duration::from_millis(10 + 10 * seed)).await;
        }
        worker.connection.crash();
        worker.control.abort();
    }
    node.dispatch().await;
    node.router.wait_until_routed().await.unwrap();
    assert_eq!(observer.received().await["s"], sent, "seed {seed}");
    assert_eq!(node.router.log().lag(), (0, 0), "seed {seed}");
    assert_eq!(TestNode::start(&servers, 9).await.retained().unwrap(), "409", "seed {seed}");
}

/// QOS-1, WIL-1.
#[tokio::test(start_paused = true)]
async fn late_records_of_an_ended_connection_are_neither_routed_nor_acknowledged() {
    let (node, observer) = start(&Servers::new(1)).await;
    assert!(node.publish(1, qos_2("first")).await);
    node.connect("p", 2, Some("will")).await;
    assert!(node.publish(2, qos_2("first")).await);
    assert!(node.publish(2, MessageView { kind: MessageKind::Release, ..qos_2("") }).await);
    let late = [qos_2("first"), message("follower"), retained("late")];
    for mut pending in late.map(|message| node.append("p", 1, message)) {
        assert_eq!(pending.outcome().await, AppendOutcome::InDoubt);
    }
    assert!(node.publish(2, qos_2("second")).await);
    node.subscribe("too late").await;
    node.dispatch().await;
    let received = observer.received().await;
    assert_eq!(received["s"], ["first", "will", "second"]);
    assert_eq!((received.len(), node.retained()), (1, None));
}

#[tokio::test(start_paused = true)]
async fn an_idle_dispatcher_routes_wills_and_lets_the_floor_rise() {
    let (node, observer) = start(&Servers::new(1)).await;
    node.dispatch().await;
    node.connect("p", 2, Some("will")).await;
    assert_eq!(observer.received().await["s"], ["will"]);
    let position = node.control.position();
    sleep(Duration::from_secs(15)).await;
    assert!(node.control.floor() > position);
}

/// QOS-1.
#[tokio::test(start_paused = true)]
async fn a_retained_duplicate_replaces_only_a_value_of_its_own_client() {
    let (node, observer) = start(&Servers::new(1)).await;
    node.dispatch().await;
    node.connect("q", 1, None).await;
    let (a, b) = (retained("a"), MessageView { retain: true, ..qos_2("b") });
    let steps =
        [("p", a, "a"), ("p", b, "b"), ("p", a, "a"), ("p", b, "b"), ("q", a, "a"), ("p", b, "a")];
    for (client, message, value) in steps {
        let outcome = node.append(client, 1, message).outcome().await;
        assert_matches!(outcome, AppendOutcome::Stored(_));
        assert_eq!(node.retained().unwrap(), value);
    }
    assert_eq!(observer.received().await["s"], ["a", "b", "a", "a"]);
}

/// RET-18: no client repeats a QoS 0 message.
#[tokio::test(start_paused = true)]
async fn a_late_qos_0_message_is_delivered_but_replaces_no_newer_value() {
    let (node, observer) = start(&Servers::new(1)).await;
    node.dispatch().await;
    node.connect("p", 2, None).await;
    for (epoch, payload, value) in [(1, "a", "a"), (2, "b", "b"), (1, "c", "b")] {
        assert!(
            node.publish(epoch, MessageView { qos: QoS::AtMostOnce, ..retained(payload) }).await
        );
        assert_eq!(node.retained().unwrap(), value);
    }
    assert_eq!(observer.received().await["s"], ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn a_publisher_that_never_pauses_leaves_the_detour() {
    let servers = Servers::new(1);
    let (node, observer) = start(&servers).await;
    let worker = TestNode::start(&servers, 2).await;
    worker.dispatch().await;
    worker
        .connection
        .set_faults(LinkFaults { delay: Duration::from_millis(40), ..LinkFaults::default() });
    let sent: Vec<_> = (0..500).map(|number| number.to_string()).collect();
    for payload in &sent {
        node.append("p", 1, MessageView { retain: payload == "0", ..message(payload) });
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(observer.received().await["s"], sent);
    let forwards = servers.records(LogId::RETAINED).len() / 2;
    assert!((200..300).contains(&forwards), "{forwards} from each dispatcher");
}

/// The record that should have ended the detour in the checkpoint is lost.
#[tokio::test(start_paused = true)]
async fn an_idle_publisher_leaves_the_detour() {
    let (node, _observer) = start(&Servers::new(1)).await;
    let (log, mut state) = (node.control.layout().publish_log("p"), DispatcherState::default());
    let mut checkpoint = node.control.load_checkpoint(log).await.unwrap();
    let last = Source { log, position: checkpoint.position, index: 0, part: 0 };
    state.extend_detour(&batch("p", 1, 0, &retained("")), true, last);
    checkpoint.state = state.encode();
    node.control.save_checkpoint(log, checkpoint).await.unwrap();
    node.dispatch().await;
    sleep(Duration::from_secs(15)).await;
    let saved = node.control.load_checkpoint(log).await.unwrap();
    assert_eq!(saved.state, DispatcherState::default().encode());
}

/// OUT-2.
#[tokio::test(start_paused = true)]
async fn a_replay_waits_for_the_live_copies_of_the_values_in_the_table() {
    let (node, _observer) = start(&Servers::new(1)).await;
    let since = node.control.position();
    let is_ready = async || {
        timeout(Duration::from_secs(1), node.router.wait_for_retained(since)).await.is_ok()
    };
    assert!(is_ready().await);
    let source = Source {
        log: node.control.layout().publish_log("p"),
        position: LogOffset::ZERO,
        index: 0,
        part: 0,
    };
    let messages = Messages::new(batch("p", 1, 0, &retained("new")), vec![0]);
    let forward = Entry::new(since, Content::Forward { source, messages }).encode();
    write(&*node.control.services().logs.writer(LogId::RETAINED), forward).await.unwrap();
    node.router.sync_retained().await.unwrap();
    assert!(!is_ready().await);
    node.dispatch().await;
    assert!(is_ready().await);
}

/// LOG-1.
#[tokio::test(start_paused = true)]
async fn a_later_change_of_subscriptions_does_not_overtake_a_message_on_the_detour() {
    let (node, observer) = start(&Servers::new(1)).await;
    node.append("p", 1, retained("retained"));
    assert!(node.publish(1, message("follower")).await);
    node.subscribe("later").await;
    node.dispatch().await;
    let received = observer.received().await;
    assert_eq!(received["s"], ["retained", "follower"]);
    assert_eq!(received["later"], ["retained"]);
}

#[derive(Default)]
struct HeavyPublisher(OnceLock<Option<u64>>);

impl AppendCallback for HeavyPublisher {
    fn on_complete(&self, _: u64, _: AppendOutcome) {}

    fn waits_for_routing(&self) -> bool {
        true
    }

    fn on_routed(&self, _: u64, copies: Option<u64>) {
        self.0.set(copies).unwrap();
    }
}

/// IN-8: the admission gate would take late receipts for an overload.
#[tokio::test(start_paused = true)]
async fn receipts_keep_up_although_kafka_is_slow() {
    let (node, _observer) = start(&Servers::new(1)).await;
    node.dispatch().await;
    node.connection
        .set_faults(LinkFaults { delay: Duration::from_millis(100), ..LinkFaults::default() });
    let log = node.router.log();
    for _ in 0..800 {
        log.append(
            batch("p", 1, 0, &message("")),
            Durability::Durable,
            Arc::<HeavyPublisher>::default(),
            0,
        );
        sleep(Duration::from_millis(20)).await;
        assert!(log.lag().1 < 1500, "{:?}", log.lag());
    }
}

/// IN-8. No queue partition has an owner.
#[tokio::test(start_paused = true)]
async fn a_receipt_waits_for_a_queue_owner_that_is_behind() {
    let (node, _observer) = start(&Servers::new(1)).await;
    node.subscribe("queued").await;
    node.dispatch().await;
    for (bytes, is_held) in [(1, false), (256 << 10, true)] {
        let publisher = Arc::<HeavyPublisher>::default();
        let batch = batch("p", 1, 0, &message(&"x".repeat(bytes)));
        node.router.log().append(batch, Durability::Durable, Arc::clone(&publisher) as _, 0);
        sleep(Duration::from_secs(3)).await;
        assert_eq!(publisher.0.get().is_none(), is_held);
        sleep(Duration::from_secs(3)).await;
        assert_eq!(publisher.0.get(), Some(&Some(2)));
    }
}

/// INV-4
#[tokio::test(start_paused = true)]
async fn a_partition_that_waits_for_memory_delays_no_routing_and_no_receipt() {
    let node = TestNode::start(&Servers::new(1), 1).await;
    node.subscribe("queued").await;
    node.dispatch().await;
    node.set_waiting_for_memory(true).await;
    sleep(Duration::from_secs(1)).await;
    let (log, large) = (node.router.log(), batch("p", 1, 0, &message(&"x".repeat(256 << 10))));
    for _ in 0..20 {
        log.append(Arc::clone(&large), Durability::Durable, Arc::<HeavyPublisher>::default(), 0);
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!(log.lag(), (0, 0));
}

/// INV-5
#[tokio::test(start_paused = true)]
async fn only_limited_copies_collect_for_a_partition_that_waits_for_memory() {
    let node = TestNode::start(&Servers::new(1), 1).await;
    node.subscribe("queued").await;
    let cost = |message| node.router.shortage_cost(&ClientId::new("p"), &message);
    let admit = |cost| node.router.admit_in_shortage(cost);
    let (second, most) = (Duration::from_secs(1), node.queues.spare_copies() * 2 / 3);
    for _ in 0..2 {
        assert_eq!(cost(message("")), 0);
        node.set_waiting_for_memory(true).await;
        sleep(second).await;
        assert_eq!(cost(message("")), 3);
        assert_eq!(cost(MessageView { topic: "other", ..message("") }), 0);
        assert_eq!(cost(MessageView { qos: QoS::AtMostOnce, ..message("") }), 0);
        assert!(timeout(30 * second, admit(most)).await.is_err());
        assert!(timeout(60 * second, admit(most)).await.is_ok());
        let mut too_much = admit(most);
        assert!(timeout(200 * second, &mut too_much).await.is_err());
        assert!(timeout(second, admit(3)).await.is_ok());
        node.set_waiting_for_memory(false).await;
        assert!(timeout(second, too_much).await.is_ok());
    }
}

/// INV-4. The observer confirms no milestone.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_behind_delays_only_the_receipts_for_its_own_copies() {
    let (node, _observer) = start(&Servers::new(1)).await;
    node.dispatch().await;
    let large = "x".repeat(256 << 10);
    (0..40).for_each(|_| drop(node.append("p", 1, message(&large))));
    let [behind, other] = ["t", "other"].map(|topic| {
        let publisher = Arc::<HeavyPublisher>::default();
        let batch = batch("p", 1, 0, &MessageView { topic, ..message("") });
        node.router.log().append(batch, Durability::Durable, Arc::clone(&publisher) as _, 0);
        publisher
    });
    sleep(Duration::from_millis(500)).await;
    assert_eq!((behind.0.get(), other.0.get()), (None, Some(&Some(0))));
    sleep(Duration::from_secs(2)).await;
    assert_eq!(behind.0.get(), Some(&Some(1)));
}

#[tokio::test(start_paused = true)]
async fn a_late_expiry_does_not_delete_a_newer_value() {
    let (node, _) = start(&Servers::new(1)).await;
    node.dispatch().await;
    assert!(node.publish(1, MessageView { expiry_s: Some(60), ..retained("new") }).await);
    for (after_ms, is_kept) in [(0, true), (60_000, false)] {
        let content =
            Content::Expire { now_ms: node.now_ms() + after_ms, topics: vec!["t".into()] };
        let writer = node.control.services().logs.writer(LogId::RETAINED);
        write(&*writer, Entry::new(LogOffset::ZERO, content).encode()).await.unwrap();
        node.router.sync_retained().await.unwrap();
        assert_eq!(node.retained().is_some(), is_kept);
    }
}

#[tokio::test(start_paused = true)]
async fn the_largest_message_reaches_more_recipients_than_one_record_holds() {
    let (node, observer) = start(&Servers::with_record_limit(1, 200 << 10)).await;
    for number in 0..60 {
        node.subscribe(&format!("{number:010000}")).await;
    }
    node.dispatch().await;
    let payload = "x".repeat(node.router.log().max_message_bytes() - 1);
    assert!(node.publish(1, message(&payload)).await);
    let received = observer.received().await;
    assert_eq!(received.values().filter(|payloads| **payloads == [&*payload]).count(), 61);
}

/// IN-8: otherwise, the node would pause its publishers forever.
#[tokio::test(start_paused = true)]
async fn a_record_that_kafka_has_lost_stops_counting_as_lag() {
    let servers = Servers::new(1);
    let (node, _) = start(&servers).await;
    let log = node.control.layout().publish_log("p");
    let end = servers.end(log);
    let mut pending = node.append("p", 1, retained("lost"));
    sleep(Duration::from_secs(20)).await;
    assert!(node.router.log().lag().1 >= 20_000);
    servers.lose_tail(log, end);
    node.dispatch().await;
    assert_eq!(pending.outcome().await, AppendOutcome::InDoubt);
    assert_eq!(node.router.log().lag(), (0, 0));
}

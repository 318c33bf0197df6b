//! Tests changes of session ownership on the in-memory cluster engine.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_services::memory::Traffic;
use sluice_limits::BATCH_BYTES;
use sluice_mqtt::codec::Unsubscribe;
use sluice_mqtt::{ClientId, PacketId, ReasonCode, TopicFilter};
use sluice_storage::{
    AppendCallback, Durability, Position, Row, StorageError, Stores, Table, TableObserver,
    TableStore,
};
use tokio::time::sleep;

use super::cluster_support::{Cluster, QUIET_PERIOD};
use super::support::{Client, SUBACK, SUBSCRIBE};
use crate::client::conn::EndReason;
use crate::row::format::SessionCommand;
use crate::testing::{Node, config};

async fn has_session(node: &Node, id: &str) -> bool {
    let client_id = ClientId::new(id);
    let mut locked = node.components().registry.lock(&client_id).await;
    locked.session().is_some()
}

#[tokio::test(start_paused = true)]
async fn a_node_takes_over_from_a_node_that_left_while_it_was_starting() {
    let cluster = Cluster::new();
    let (a, a_storage) = cluster.load("a").await;
    let _client = a.connect(5, b'c').await;
    let (b, _b_storage) = cluster.load("b").await;
    a_storage.stop().await;
    sleep(QUIET_PERIOD).await;
    let _tasks = b.sessions.start();
    sleep(QUIET_PERIOD).await;
    assert!(has_session(&b, "c").await);
}

/// Node `b` learns too late that the limit is reached, and is slow to withdraw its claim.
#[tokio::test(start_paused = true)]
async fn a_client_refused_by_the_session_limit_has_no_session_after_its_node_crashes() {
    let cluster = Cluster::new();
    let start = async |name| {
        let mut settings = config(1 << 20);
        settings.sessions_limit = Some(1).into();
        let (node, storage) = cluster.join(name, settings, |_| {}).await;
        storage.work().await;
        (node, storage)
    };
    let (a, _a_storage) = start("a").await;
    let (b, b_storage) = start("b").await;
    let _tasks = a.sessions.start();
    b_storage.block(&[Traffic::ControlReads]);
    let _accepted = a.connect(5, b'c').await;
    let recover = async {
        for blocked in [&[Traffic::ControlWrites][..], &[]] {
            sleep(Duration::from_millis(200)).await;
            b_storage.block(blocked);
        }
        sleep(QUIET_PERIOD).await;
    };
    let persistent = [0, 4, b'M', b'Q', b'T', b'T', 5, 0, 0, 0, 5, 0x11, 0, 0, 1, 0, 0, 1, b'r'];
    let (_, code) = tokio::select! {
        biased;
        answer = b.try_connect(5, &persistent) => answer,
        () = recover => panic!("CONNECT was not answered"),
    };
    assert_eq!(code, ReasonCode::QuotaExceeded as u8);
    b_storage.block(Traffic::ALL);
    drop((b, b_storage));
    sleep(Duration::from_mins(1)).await;
    assert!(!has_session(&a, "r").await);
}

/// A claim can time out on an overloaded node, so changing an integration must not need one.
#[tokio::test(start_paused = true)]
async fn reopening_an_integration_reuses_a_claim_that_this_process_still_holds() {
    let open = async |node: &Node| {
        sleep(QUIET_PERIOD).await;
        node.sessions.integrations().open("1").await.expect("opens").publisher.epoch
    };
    let cluster = Cluster::new();
    let (a, a_storage) = cluster.load("a").await;
    let (b, b_storage) = cluster.load("b").await;
    let first = open(&a).await;
    assert_eq!(open(&a).await, first);
    let mut epochs = vec![first, open(&b).await, open(&a).await];
    b_storage.stop().await;
    a_storage.stop().await;
    let (restarted, _storage) = cluster.load("a").await;
    let _tasks = restarted.sessions.start();
    epochs.push(open(&restarted).await);
    assert!(epochs.is_sorted_by(|earlier, later| earlier < later), "{epochs:?}");
}

/// Records the key sizes of the subscription rows in each write.
struct SubscriptionWrites {
    tables: Arc<dyn TableStore>,
    key_sizes: Arc<Mutex<Vec<Vec<usize>>>>,
}

impl TableStore for SubscriptionWrites {
    fn put(
        &self,
        rows: Vec<Row>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let subscriptions = rows.iter().filter(|row| row.table == Table::Subscriptions);
        self.key_sizes.lock().push(subscriptions.map(|row| row.key.len()).collect());
        self.tables.put(rows, durability, callback, append_id);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError> {
        self.tables.load(table, visit)
    }

    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>) {
        self.tables.observe(table, observer);
    }
}

/// Kafka would reject a write that does not fit into one record, and the rows would stay.
#[tokio::test(start_paused = true)]
async fn long_subscriptions_are_deleted_in_writes_that_fit_into_a_record() {
    const FILTERS: u8 = 20;
    const FILTER_BYTES: u16 = 60_000;
    let cluster = Cluster::new();
    let key_sizes = Arc::<Mutex<Vec<_>>>::default();
    let record_writes = |stores: &mut Stores| {
        let (tables, key_sizes) = (Arc::clone(&stores.tables), Arc::clone(&key_sizes));
        stores.tables = Arc::new(SubscriptionWrites { tables, key_sizes });
    };
    let (node, storage) = cluster.join("a", config(1 << 20), record_writes).await;
    storage.work().await;
    let _tasks = node.sessions.start();
    let mut client = node.connect(4, b'c').await;
    for number in 0..FILTERS {
        let filter = vec![b'a' + number; usize::from(FILTER_BYTES)];
        let body = [&[0, 1][..], &FILTER_BYTES.to_be_bytes(), &filter, &[1]].concat();
        client.send(SUBSCRIBE, &body).await;
        assert_eq!(client.expect(SUBACK).await, [0, 1, 1]);
    }
    key_sizes.lock().clear();

    let clean_session = [0, 4, b'M', b'Q', b'T', b'T', 4, 0x02, 0, 0, 0, 1, b'c'];
    let _replacement = node.connect_with(4, &clean_session).await;
    sleep(QUIET_PERIOD).await;
    let key_sizes = key_sizes.lock();
    assert_eq!(key_sizes.iter().flatten().count(), usize::from(FILTERS));
    let fits = |write: &Vec<usize>| write.iter().sum::<usize>() <= BATCH_BYTES;
    assert!(key_sizes.iter().all(fits), "{key_sizes:?}");
}

/// WIL-2: the timer fires before the previous node has given up the session.
#[tokio::test(start_paused = true)]
async fn a_late_timer_does_not_publish_a_will_that_was_cancelled_on_another_node() {
    let cluster = Cluster::new();
    let (a, _a_storage) = cluster.load("a").await;
    let (b, _b_storage) = cluster.load("b").await;
    let mut subscriber = b.connect(5, b's').await;
    subscriber.subscribe().await;
    // A Session Expiry Interval of 256 seconds, and a Will with a delay of 20 seconds.
    let mut body = vec![0, 4, b'M', b'Q', b'T', b'T', 5, 0x0C, 0, 0, 5, 0x11, 0, 0, 1, 0];
    body.extend([0, 1, b'w', 5, 0x18, 0, 0, 0, 20, 0, 1, b't', 0, 1, b'1']);
    drop(a.connect_with(5, &body).await);
    sleep(QUIET_PERIOD).await;
    let _resumed = b.connect(5, b'w').await;
    sleep(Duration::from_secs(30)).await;
    a.components().lifecycle.timer_due(&ClientId::new("w")).await;
    sleep(QUIET_PERIOD).await;
    subscriber.expect_silence().await;
}

/// Subscribes at QoS 1 to a group with a name of 60 KB. Returns `false` if a quota prevents this.
async fn join_long_group(client: &mut Client, number: usize) -> bool {
    let filter = format!("$share/{number:03}{}/t", "g".repeat(60_000));
    let length = (filter.len() as u16).to_be_bytes();
    client.send(SUBSCRIBE, &[&[0, 1, 0][..], &length, filter.as_bytes(), &[1]].concat()).await;
    let code = *client.expect(SUBACK).await.last().expect("a reason code");
    assert!(code == ReasonCode::GrantedQoS1 as u8 || code == ReasonCode::QuotaExceeded as u8);
    code == ReasonCode::GrantedQoS1 as u8
}

#[tokio::test(start_paused = true)]
async fn the_filters_of_all_shared_groups_have_a_size_limit() {
    let cluster = Cluster::new();
    let (node, _storage) = cluster.load("a").await;
    let mut number = 0;
    // 69 of these filters fit into 4 MiB, and one client may use half of that.
    for (id, expected) in [(b'a', 34), (b'b', 34), (b'c', 1)] {
        let mut client = node.connect(5, id).await;
        let mut created = 0;
        for _ in 0..=expected {
            created += usize::from(join_long_group(&mut client, number).await);
            number += 1;
        }
        assert_eq!(created, expected);
    }
    let mut client = node.connect(5, b'd').await;
    assert!(join_long_group(&mut client, 0).await, "an existing group accepts members");
    assert!(!join_long_group(&mut client, number).await);

    let clean_start = [0, 4, b'M', b'Q', b'T', b'T', 5, 0x02, 0, 0, 0, 0, 1, b'b'];
    let _new_session = node.connect_with(5, &clean_start).await;
    sleep(QUIET_PERIOD).await;
    assert!(join_long_group(&mut client, number).await, "groups that have ended do not count");
}

#[tokio::test(start_paused = true)]
async fn a_refused_filter_does_not_count_towards_the_size_of_shared_groups() {
    let cluster = Cluster::new();
    let mut settings = config(1 << 20);
    settings.max_plus_filters = Some(0).into();
    let (node, storage) = cluster.join("a", settings, |_| {}).await;
    storage.work().await;
    let mut client = node.connect(5, b'c').await;
    // Leave space for one more group.
    for number in 0..33 {
        assert!(join_long_group(&mut client, number).await);
    }
    let mut body = vec![0, 1, 0];
    for last_level in ["+", "a"] {
        let filter = format!("$share/g/{}/{last_level}", "x".repeat(60_000));
        body.extend(u16::try_from(filter.len()).expect("a valid length").to_be_bytes());
        body.extend(filter.as_bytes());
        body.push(1);
    }
    client.send(SUBSCRIBE, &body).await;
    let codes = [ReasonCode::QuotaExceeded as u8, ReasonCode::GrantedQoS1 as u8];
    assert_eq!(client.expect(SUBACK).await[3..], codes);
}

/// An ended session stays in the `Directory`, the node's view of all sessions in the cluster, until
/// the node reads from the log that the session has ended.
#[tokio::test(start_paused = true)]
async fn a_node_does_not_take_over_a_session_that_it_has_just_ended() {
    let cluster = Cluster::new();
    let (node, storage) = cluster.load("a").await;
    let _tasks = node.sessions.start();
    drop(node.connect(5, b'c').await);
    sleep(QUIET_PERIOD).await;
    storage.block(&[Traffic::ControlWrites]);
    let (components, client_id) = (node.components(), ClientId::new("c"));
    let directory = components.directory.as_ref().expect("a cluster node");
    components.lifecycle.remove(&client_id, &mut components.registry.lock(&client_id).await);
    directory.add_work(|work| work.clients.insert(client_id.clone()));
    sleep(Duration::from_millis(100)).await;
    assert!(directory.epoch(&client_id).is_some(), "the session is still in the directory");
    assert!(!has_session(&node, "c").await);
}

/// A session stays locked while it waits for Kafka to store its last messages.
#[tokio::test(start_paused = true)]
async fn a_locked_session_does_not_delay_the_take_over_of_others() {
    let cluster = Cluster::new();
    let (a, a_storage) = cluster.load("a").await;
    let _clients = [a.connect(5, b'c').await, a.connect(5, b'd').await];
    let (b, _b_storage) = cluster.load("b").await;
    let _tasks = b.sessions.start();
    let locked = b.components().registry.lock(&ClientId::new("c")).await;
    a_storage.stop().await;
    sleep(QUIET_PERIOD).await;
    assert!(has_session(&b, "d").await);
    drop(locked);
    sleep(QUIET_PERIOD).await;
    assert!(has_session(&b, "c").await);
}

#[tokio::test(start_paused = true)]
async fn commands_and_abandoned_claims_of_a_locked_session_do_not_delay_others() {
    let cluster = Cluster::new();
    let (a, a_storage) = cluster.load("a").await;
    let _client = a.connect(5, b'd').await;
    let (b, _b_storage) = cluster.load("b").await;
    let _tasks = b.sessions.start();
    drop(b.connect(5, b'c').await);
    sleep(QUIET_PERIOD).await;
    let (components, client_id) = (b.components(), ClientId::new("c"));
    let directory = components.directory.as_ref().expect("a cluster node");
    let epoch = directory.epoch(&client_id).expect("the session is persistent");
    let locked = components.registry.lock(&client_id).await;
    directory.add_work(|work| work.abandoned_claims.insert(client_id.clone()));
    for command in [SessionCommand::Remove, SessionCommand::Disconnect] {
        directory.add_work(|work| work.commands.insert(client_id.clone(), (epoch, command)));
        sleep(QUIET_PERIOD).await;
    }
    a_storage.stop().await;
    sleep(QUIET_PERIOD).await;
    assert!(has_session(&b, "d").await);
    drop(locked);
    sleep(QUIET_PERIOD).await;
    assert!(!has_session(&b, "c").await, "the later command must not cancel the removal");
}

/// A client that pipelines SUBSCRIBEs locks its session again as soon as it has unlocked it.
#[tokio::test(start_paused = true)]
async fn a_command_is_executed_although_the_session_is_locked_again_and_again() {
    for command in [SessionCommand::Disconnect, SessionCommand::Remove] {
        let cluster = Cluster::new();
        let (node, _storage) = cluster.load("a").await;
        let _tasks = node.sessions.start();
        let mut client = node.connect(5, b'c').await;
        let (components, client_id) = (node.components(), ClientId::new("c"));
        let directory = components.directory.as_ref().expect("a cluster node");
        let epoch = directory.epoch(&client_id).expect("the session is persistent");
        let keep_locking = async {
            loop {
                let _locked = components.registry.lock(&client_id).await;
                sleep(Duration::from_millis(70)).await;
            }
        };
        directory.add_work(|work| work.commands.insert(client_id.clone(), (epoch, command)));
        tokio::select! {
            biased;
            () = keep_locking => {}
            () = client.expect_end() => {}
        }
        drop(client);
        sleep(QUIET_PERIOD).await;
        assert_eq!(has_session(&node, "c").await, command == SessionCommand::Disconnect);
    }
}

/// The old connection has already decoded its UNSUBSCRIBE when the new one claims the session.
#[tokio::test(start_paused = true)]
async fn an_unsubscribe_after_a_take_over_is_not_reported_as_a_storage_failure() {
    let cluster = Cluster::new();
    let (a, a_storage) = cluster.load("a").await;
    let (b, _b_storage) = cluster.load("b").await;
    let mut old = a.connect(4, b'c').await;
    old.subscribe().await;
    let client_id = ClientId::new("c");
    let mut locked = a.components().registry.lock(&client_id).await;
    let conn = locked.session().as_ref().and_then(|session| session.conn.clone()).unwrap();
    drop(locked);
    let filters = vec![TopicFilter::new("t")];
    let packet = Unsubscribe { packet_id: PacketId::MIN, user_properties: Vec::new(), filters };
    let handler = a.components().subscribing.handler(&conn);
    a_storage.block(&[Traffic::ControlWrites]);
    let take_over = async {
        let new = b.connect(4, b'c').await;
        a_storage.block(&[]);
        new
    };
    let packets = [packet];
    let (result, _new) = tokio::join!(handler.unsubscribe(&packets), take_over);
    assert_matches!(result, Err(EndReason::TakenOver));
}

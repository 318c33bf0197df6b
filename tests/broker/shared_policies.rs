//! Administration of shared subscriptions, and settings that restrict them (SHR-1, SHR-4, SHR-14).
//! An *entity* is a shared subscription that an administrator has defined through the REST API. A
//! *processing type* is the strategy by which a group picks the member for each message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::services::on_cluster;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Start, wire};

const ENTITIES: &str = "/api/app/shared/subs";
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(20);

/// Starts a broker with the users `app` (APPLICATION clients) and `dev` (DEVICE clients).
pub(crate) fn start_with_users(start: Start) -> (Broker, Operator) {
    let broker = start.start();
    let operator = Operator::login(&broker);
    for (user, kind) in [("app", "APPLICATION"), ("dev", "DEVICE")] {
        let value = json!({ "userName": user });
        let body = json!({ "name": user, "clientType": kind, "hasPassword": false, "credentialsValue": value });
        operator.post("/api/mqtt/client/credentials", &body).ok();
    }
    (broker, operator)
}

pub(crate) fn app(broker: &Broker, id: &str) -> Client {
    Client::connect(broker, &Connect::v5(id).user("app").persistent())
}

pub(crate) fn dev(broker: &Broker, id: &str) -> Client {
    Client::connect(broker, &Connect::v5(id).user("dev"))
}

fn entity(operator: &Operator, filter: &str, processing_type: Option<&str>) -> Value {
    let body = json!({ "name": "n", "topicFilter": filter, "partitions": 1,
        "processingType": processing_type });
    operator.post(ENTITIES, &body).ok()
}

/// Receives `total` messages, and returns the topics and payloads of each member. (Messages of a
/// group can arrive after those of plain subscriptions, so an end marker would not work.)
#[track_caller]
fn receive_all(members: &mut [Client], total: usize) -> Vec<Vec<(String, String)>> {
    let mut received = vec![Vec::new(); members.len()];
    let deadline = Instant::now() + TIMEOUT;
    while received.iter().map(Vec::len).sum::<usize>() < total {
        for (member, received) in members.iter_mut().zip(&mut received) {
            while let Some(publish) = member.recv_and_ack_within(POLL) {
                received.push((publish.topic(), publish.payload()));
            }
        }
        let counts: Vec<usize> = received.iter().map(Vec::len).collect();
        assert!(Instant::now() < deadline, "the members received {counts:?} of {total} messages");
    }
    received
}

/// SHR-4: entities can be created, read, listed, changed and deleted. Errors contain the name of
/// the invalid field.
#[test]
fn shared_subscription_entities_can_be_managed() {
    let (mut broker, operator) = start_with_users(operator::setup_basic());
    let created = entity(&operator, "$share/g/a/b", Some("hash-client"));
    assert_eq!(
        (&created["partitions"], &created["processingType"]),
        (&json!(1), &json!("HASH_CLIENT"))
    );
    let other = json!({ "name": "all groups", "topicFilter": "a/c", "partitions": 12 });
    let other = operator.post(ENTITIES, &other).ok();
    assert_eq!((&other["partitions"], &other["processingType"]), (&json!(12), &Value::Null));
    let id = created["id"].as_str().unwrap().to_owned();
    let entity_path = format!("{ENTITIES}/{id}");
    assert_eq!(operator.get(&entity_path).ok(), created);
    assert_eq!(operator.get(&format!("{ENTITIES}?topic=$share/g/a/b")).ok(), created);
    operator.get(&format!("{ENTITIES}?topic=a/b")).refused(404);
    let list = operator.get(&format!("{ENTITIES}?sortProperty=name&textSearch=A/")).ok();
    let names = |list: &Value| -> Vec<Value> {
        list["data"].as_array().unwrap().iter().map(|entity| entity["name"].clone()).collect()
    };
    assert_eq!(names(&list), [json!("all groups"), json!("n")]);
    let page = operator.get(&format!("{ENTITIES}?pageSize=1&page=1&sortProperty=partitions")).ok();
    assert_eq!((names(&page), &page["totalElements"]), (vec![json!("all groups")], &json!(2)));
    let bad = [
        (json!({ "topicFilter": "x" }), 400, "name"),
        (json!({ "name": " ", "topicFilter": "x" }), 400, "name"),
        (json!({ "name": 7, "topicFilter": "x" }), 400, "name"),
        (json!({ "name": "n" }), 400, "topicFilter"),
        (json!({ "name": "n", "topicFilter": "a/#/b" }), 400, "topicFilter"),
        (json!({ "name": "n", "topicFilter": "$share/g" }), 400, "topicFilter"),
        (json!({ "name": "n", "topicFilter": "x", "partitions": 0 }), 400, "partitions"),
        (json!({ "name": "n", "topicFilter": "x", "partitions": "1" }), 400, "partitions"),
        (json!({ "name": "n", "topicFilter": "x", "processingType": "?" }), 400, "processingType"),
        (json!({ "name": "n", "topicFilter": "$share/g/a/b" }), 409, &*id),
        (json!({ "id": "x", "name": "n", "topicFilter": "x" }), 404, "shared subscription"),
        (json!({ "id": id, "name": "n", "topicFilter": "x" }), 400, "topicFilter"),
        (
            json!({ "id": id, "name": "n", "topicFilter": "$share/g/a/b", "partitions": 2 }),
            400,
            "partitions",
        ),
    ];
    for (body, status, word) in bad {
        let response = operator.post(ENTITIES, &body);
        let message = response.body["message"].as_str().unwrap_or_default();
        assert!(message.contains(word), "{body}: {}", response.text);
        response.refused(status);
    }
    let change = json!({ "id": id, "name": "m", "topicFilter": "$share/g/a/b" });
    let changed = operator.post(ENTITIES, &change).ok();
    assert_eq!((&changed["name"], &changed["processingType"]), (&json!("m"), &Value::Null));
    assert_eq!(changed["createdTime"], created["createdTime"]);
    operator.post(&format!("{ENTITIES}/createTopics"), &json!({})).ok();
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    assert_eq!(operator.get(&entity_path).ok(), changed, "the entity survives a crash");
    operator.delete(&entity_path).ok();
    operator.delete(&entity_path).refused(404);
    operator.get(&entity_path).refused(404);
}

/// SHR-4: as in TBMQ, a setting can require an entity for each shared subscription of a persistent
/// APPLICATION client. Other clients need none. An entity in use cannot be deleted.
#[test]
fn application_clients_can_be_required_to_have_an_entity() {
    let setting = "MQTT_SHARED_SUBSCRIPTIONS_APP_WITHOUT_ENTITY";
    let (broker, operator) = start_with_users(operator::setup_basic().env(setting, false));
    let mut client = app(&broker, "a");
    let v3_client = Connect::v311("old").user("app").persistent();
    let mut v3_client = Client::connect(&broker, &v3_client);
    let requested: [(&[u8], u8); 2] = [(b"$share/g/t", 1), (b"t", 1)];
    assert_eq!(client.subscribe_with(&requested, &[]), [0x8F, 1]);
    assert_eq!(v3_client.subscribe_with(&requested, &[]), [0x80, 1]);
    assert_eq!(dev(&broker, "d").subscribe("$share/g/t", 1), 1);
    let not_persistent = Connect::v5("not persistent").user("app");
    assert_eq!(
        Client::connect(&broker, &not_persistent).subscribe("$share/g/t", 1),
        1,
        "a non-persistent session needs no entity"
    );
    let id = entity(&operator, "t", None)["id"].as_str().unwrap().to_owned();
    assert_eq!(client.subscribe("$share/g/t", 1), 1);
    assert_eq!(
        v3_client.subscribe("$share/h/t", 1),
        1,
        "an entity without a group applies to all groups"
    );
    assert_eq!(client.subscribe("$share/g/u", 1), 0x8F);
    operator.delete(&format!("{ENTITIES}/{id}")).refused(409);
    client.unsubscribe(&[b"$share/g/t"]);
    v3_client.unsubscribe(&[b"$share/h/t"]);
    broker.eventually("the entity is not in use", |_| {
        operator.delete(&format!("{ENTITIES}/{id}")).status == 200
    });
    assert_eq!(client.subscribe("$share/g/t", 1), 0x8F);
}

/// SHR-14: if shared subscriptions are disabled, CONNACK says so, and SUBSCRIBE to one ends the
/// connection with 0x9E. MQTT 3 clients receive an error in SUBACK.
#[test]
fn shared_subscriptions_can_be_disabled() {
    let broker = Start::new().env("MQTT_SHARED_SUBSCRIPTIONS_ENABLED", false).start();
    let mut client = Client::connect(&broker, &Connect::v5("c"));
    assert_eq!(client.connack.number(0x2A), Some(0));
    assert_eq!(client.subscribe("t", 1), 1);
    client.send(&wire::subscribe(Level::V5, 7, &[], &[(b"u", 1), (b"$share/g/t", 1)]));
    client.expect_disconnect(&[0x9E]);
    let mut v3_client = Client::connect(&broker, &Connect::v311("old"));
    let requested: [(&[u8], u8); 2] = [(b"$share/g/t", 1), (b"t", 1)];
    assert_eq!(v3_client.subscribe_with(&requested, &[]), [0x80, 1]);
    Client::connect(&broker, &Connect::v5("p")).publish("t", "m", 1);
    assert_eq!(v3_client.recv_and_ack().payload(), "m");
    let other = Broker::start();
    let client = Client::connect(&other, &Connect::v5("c"));
    assert_eq!(client.connack.number(0x2A), None, "enabled by default");
}

/// SHR-1: a group uses the processing type of its entity, or else the default from the broker's
/// settings. A change applies from the next message on.
#[test]
fn a_group_uses_its_processing_type() {
    let setting = "MQTT_SHARED_SUBSCRIPTIONS_PROCESSING_TYPE";
    let (broker, operator) = start_with_users(operator::setup_basic().env(setting, "sticky"));
    let mut members: Vec<Client> = (0..3).map(|n| dev(&broker, &format!("m{n}"))).collect();
    for member in &mut members {
        member.subscribe("$share/g/t/+", 1);
    }
    let mut publisher = dev(&broker, "publisher");
    let mut round = |members: &mut [Client]| -> Vec<Vec<(String, String)>> {
        for number in 0..60 {
            publisher.publish(format!("t/{}", number % 20), number.to_string(), 1);
        }
        receive_all(members, 60)
    };
    let counts =
        |received: &[Vec<(String, String)>]| received.iter().map(Vec::len).collect::<Vec<_>>();
    assert_eq!(counts(&round(&mut members)), [60, 0, 0], "sticky");
    let created = entity(&operator, "t/+", Some("HASH_TOPIC"));
    let received = round(&mut members);
    let mut members_by_topic: BTreeMap<&str, BTreeSet<usize>> = BTreeMap::new();
    for (member, received) in received.iter().enumerate() {
        received
            .iter()
            .for_each(|(topic, _)| _ = members_by_topic.entry(topic).or_default().insert(member));
        let numbers: Vec<u32> = received.iter().map(|(_, text)| text.parse().unwrap()).collect();
        assert!(numbers.is_sorted(), "in order");
    }
    assert_eq!(counts(&received).iter().sum::<usize>(), 60);
    assert!(
        members_by_topic.len() == 20 && members_by_topic.values().all(|members| members.len() == 1)
    );
    let set_processing_type = |processing_type: &str| {
        let change = json!({ "id": created["id"], "name": "n", "topicFilter": "t/+",
            "processingType": processing_type });
        operator.post(ENTITIES, &change).ok();
    };
    set_processing_type("hash_client");
    let mut sorted_counts = counts(&round(&mut members));
    sorted_counts.sort_unstable();
    assert_eq!(sorted_counts, [0, 0, 60], "all messages of a publisher go to one member");
    set_processing_type("ROUND_ROBIN");
    assert_eq!(counts(&round(&mut members)), [20, 20, 20]);
    set_processing_type("LEAST_INFLIGHT");
    assert_eq!(counts(&round(&mut members)).iter().sum::<usize>(), 60);
    let groups = operator.get("/api/subscription").ok();
    let group = &groups["data"][0];
    assert_eq!((&group["shareName"], &group["topicFilter"]), (&json!("g"), &json!("t/+")));
    assert_eq!(group["processingType"], "LEAST_INFLIGHT");
    assert_eq!((&group["entityId"], &group["application"]), (&created["id"], &json!(false)));
    let names: Vec<&Value> =
        group["members"].as_array().unwrap().iter().map(|member| &member["clientId"]).collect();
    assert_eq!(names, ["m0", "m1", "m2"]);
    assert!(group["members"].as_array().unwrap().iter().all(|member| member["connected"] == true));
    assert_eq!(operator.get("/api/subscription?textSearch=nothing").ok()["totalElements"], 0);
}

/// SHR-1: with LEAST_INFLIGHT, a member that does not acknowledge receives no further messages
/// while another member has fewer in flight.
#[test]
fn the_least_loaded_member_gets_the_next_message() {
    let setting = "MQTT_SHARED_SUBSCRIPTIONS_PROCESSING_TYPE";
    let broker = Start::new().env(setting, "LEAST_INFLIGHT").start();
    let connect = |id: &str| Client::connect(&broker, &Connect::v5(id));
    let (mut stalled, mut fast) = (connect("stalled"), connect("fast"));
    stalled.subscribe("$share/g/t", 1);
    let mut publisher = connect("publisher");
    // In a cluster, the next messages can reach the group before an acknowledgement does.
    for _ in 0..if on_cluster() { 10 } else { 1 } {
        publisher.publish("t", "held", 1);
        stalled.expect_publish();
    }
    fast.subscribe("$share/g/t", 1);
    for number in 0..50 {
        publisher.publish("t", number.to_string(), 1);
        // `stalled` never acknowledges, so `fast` always has fewer in flight.
        assert_eq!(fast.recv_and_ack().payload(), number.to_string());
        fast.ping();
    }
}

/// An APPLICATION group can have any number of members, with and without an entity,
/// regardless of the entity's partition count. Each message goes to one of them.
#[test]
fn every_member_of_an_application_group_gets_its_share() {
    let (broker, operator) = start_with_users(operator::setup_basic());
    entity(&operator, "$share/with/t", None);
    for share in ["with", "without"] {
        let filter = format!("$share/{share}/t");
        let mut members: Vec<Client> =
            (0..6).map(|number| app(&broker, &format!("{share}{number}"))).collect();
        for member in &mut members {
            assert_eq!(member.subscribe(&filter, 1), 1);
        }
        broker.await_metric("activeSharedAppProcessors", 6.0);
        let mut publisher = dev(&broker, "publisher");
        for number in 0..600 {
            publisher.publish("t", number.to_string(), 1);
        }
        let mut all_numbers: Vec<u32> = Vec::new();
        for received in receive_all(&mut members, 600) {
            let received: Vec<u32> =
                received.iter().map(|(_, text)| text.parse().unwrap()).collect();
            assert!(received.len() == 100 && received.is_sorted(), "{share}: {}", received.len());
            all_numbers.extend(received);
        }
        all_numbers.sort_unstable();
        assert!(all_numbers.into_iter().eq(0..600), "{share}: each message once");
        let groups = operator.get(&format!("/api/subscription?textSearch={share}/")).ok();
        let group = &groups["data"][0];
        assert_eq!((&group["application"], &group["waitingMessages"]), (&json!(true), &json!(0)));
        assert_eq!(group["members"].as_array().unwrap().len(), 6);
        assert_eq!(group["entityId"].is_string(), share == "with");
        for mut member in members {
            member.unsubscribe(&[filter.as_bytes()]);
        }
        broker.await_metric("activeSharedAppProcessors", 0.0);
    }
}

/// SHR-4: an APPLICATION member that does not read stays in the rotation, and its messages wait in
/// its queue. With `MQTT_SHARED_SUBSCRIPTIONS_APP_LEAVE`, it leaves the group until it reads again.
#[test]
fn a_stalled_application_member_stays_in_its_group_or_leaves() {
    const BACKLOG: usize = 1500;
    for leaves_group in [false, true] {
        let start = operator::setup_basic()
            .env("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 64)
            .env("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 32)
            .env("NETTY_SO_SEND_BUFFER", 8)
            .env("MQTT_SHARED_SUBSCRIPTIONS_APP_LEAVE", leaves_group);
        let (broker, operator) = start_with_users(start);
        let mut slow = Client::open_with_small_buffer(&broker, Level::V5)
            .handshake(&Connect::v5("slow").user("app").persistent());
        slow.subscribe("$share/g/t", 1);
        slow.subscribe("own", 1);
        let mut publisher = dev(&broker, "publisher");
        let own_ids: Vec<u16> = (0..BACKLOG).map(|_| publisher.fresh_id()).collect();
        for ids in own_ids.chunks(100) {
            let packet = |id: &u16| wire::publish(Level::V5, QOS_1, "own", *id, &[], [b'x'; 1024]);
            publisher.send(&ids.iter().flat_map(packet).collect::<Vec<u8>>());
            publisher.expect_acks(AckKind::Puback, ids.iter().copied());
        }
        broker.eventually("the slow member has a backlog", |_| {
            let session = operator.get("/api/client-session?clientId=slow").ok();
            session["lag"].as_u64().is_some_and(|lag| lag as usize == BACKLOG)
        });
        let mut fast = app(&broker, "fast");
        fast.subscribe("$share/g/t", 1);
        for number in 0..20 {
            publisher.publish("t", number.to_string(), 1);
        }
        let fast_count = if leaves_group { 20 } else { 10 };
        (0..fast_count).for_each(|_| assert_eq!(fast.recv_and_ack().topic(), "t"));
        let rest: Vec<String> =
            (fast_count..BACKLOG + 20).map(|_| slow.recv_and_ack().topic()).collect();
        let own_count = rest.iter().filter(|topic| *topic == "own").count();
        assert_eq!(
            (own_count, rest.len()),
            (BACKLOG, BACKLOG + 20 - fast_count),
            "leaves: {leaves_group}"
        );
        slow.ping();
        if leaves_group {
            // The member reads again, and is back in the group.
            broker.await_metric("nonWritableClients", 0.0);
            (0..2).for_each(|_| _ = publisher.publish("t", "back", 1));
            assert_eq!(
                [slow.recv_and_ack().payload(), fast.recv_and_ack().payload()],
                ["back", "back"]
            );
        }
    }
}

/// MQTT 5 section 4.8.2: an entity applies only to shared subscriptions, not to plain ones with the
/// same filter.
#[test]
fn entities_do_not_affect_plain_subscriptions() {
    let setting = "MQTT_SHARED_SUBSCRIPTIONS_APP_WITHOUT_ENTITY";
    let (broker, operator) = start_with_users(operator::setup_basic().env(setting, false));
    entity(&operator, "t", Some("STICKY"));
    let mut clients = ["a", "b"].map(|id| app(&broker, id));
    for client in &mut clients {
        assert_eq!(client.subscribe("t", 1), 1);
    }
    dev(&broker, "publisher").publish("t", "m", 1);
    for client in &mut clients {
        assert_eq!(client.recv_and_ack().payload(), "m");
    }
}

/// SHR-4, APP-3, SHR-15: the backlog of an APPLICATION group is limited by size and age
/// (retention), not by the limit of DEVICE queues. The backlog survives a crash, and the first
/// member that connects receives it in order, before live messages.
#[test]
fn the_backlog_of_an_application_group_is_limited_only_by_retention() {
    const BACKLOG: usize = 300;
    let limit = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let (mut broker, _) = start_with_users(operator::setup_basic().env(limit, 5));
    for id in ["a", "b"] {
        let mut member = app(&broker, id);
        member.subscribe("$share/g/t", 1);
        member.disconnect();
    }
    let mut publisher = dev(&broker, "publisher");
    (0..BACKLOG).for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
    publisher.ping();
    broker.kill_and_restart();
    let mut first = app(&broker, "a");
    assert!(first.session_present);
    let mut publisher = dev(&broker, "publisher");
    (BACKLOG..BACKLOG + 20).for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
    let received: Vec<usize> =
        (0..BACKLOG + 20).map(|_| first.recv_and_ack().payload().parse().unwrap()).collect();
    assert_eq!(received, (0..BACKLOG + 20).collect::<Vec<_>>());
    let mut members = [first, app(&broker, "b")];
    (0..20).for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
    let received = receive_all(&mut members, 20);
    assert!(
        received.iter().all(|messages| messages.len() == 10),
        "distributed in turn: {received:?}"
    );
    assert_eq!(broker.metric("droppedMsgs_total"), Some(0.0));
}

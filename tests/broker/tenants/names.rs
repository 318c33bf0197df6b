//! A tenant's own topics and client IDs, and the mount point of a listener.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::client_page::events;
use sluice_harness::scenarios::message_rules::{
    assert_sender, certificate, expect, forged, now_ms, rewrite, set, subscriber,
};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Broker, Client, Connect, Level, Start, Will, prop};

const RESPONSE_TOPIC: u8 = 0x08;
const ASSIGNED_ID: u8 = 0x12;
const TOPIC_ALIAS_MAXIMUM: u8 = 0x22;
const TOPIC_ALIAS: u8 = 0x23;
const MAXIMUM_PACKET_SIZE: u8 = 0x27;

/// Anonymous clients are outside the tenants.
fn setup() -> Start {
    let start = operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", true);
    let start = start.env("TCP_NETTY_MAX_PAYLOAD_SIZE", 100_000);
    start.allow_log("anonymous").allow_log("the Will topic")
}

fn add_tenants(broker: &Broker) {
    let allowed = ["#", "$aws/#", "$SYS/#", "$sparkplug/#", "$tenant/#"].map(|it| ("allow", it));
    let rules = [("deny", "secret/#")].into_iter().chain(allowed);
    let rules: Value =
        rules.map(|(action, filter)| json!({ "action": action, "filter": filter })).collect();
    let operator = Operator::login(broker);
    for name in ["acme", "globex"] {
        operator.adopting_tenant(name);
        let value = json!({ "userName": name, "password": "p", "authRules": { "rules": rules } });
        operator.tenant_credential(name, name, &value);
    }
}

fn login(tenant: &str, id: &str) -> Connect {
    Connect::v5(id).user(tenant).password("p")
}

fn member(broker: &Broker, tenant: &str, filter: &str) -> Client {
    let mut client = Client::connect(broker, &login(tenant, ""));
    assert_eq!(client.subscribe(filter, 1), 1, "{filter}");
    client
}

#[track_caller]
fn assert_refused(broker: &Broker, connect: &Connect, code: u8) {
    let mut client = Client::open(broker, Level::V5);
    client.send(&connect.bytes());
    client.expect_connect_refused(&[code]);
}

#[test]
fn every_feature_speaks_in_own_names() {
    let broker = setup().env("MQTT_TOPIC_MAX_SEGMENTS_COUNT", 6).start();
    let mut earlier = subscriber(&broker, "acme/past/#");
    earlier.publish("acme/past/before", "", 1);
    expect(&mut earlier, "acme/past/before");
    add_tenants(&broker);
    set(&broker, &broker, "streams", &json!([{ "name": "past", "topic_filter": "past/#" }]));
    set(&broker, &broker, "sender", &json!([{ "topic_filter": "+/who" }]));
    let mut other = member(&broker, "globex", "#");
    for filter in ["$aws/#", "$tenant/#", "$sparkplug/#", "$SYS/broker/#", "$share/g/jobs"] {
        assert_eq!(other.subscribe(filter, 1), 1);
    }
    topics(&broker);
    client_ids(&broker);
    groups(&broker);
    properties(&broker);
    limits(&broker);
    replays(&broker);
    other.publish("end", "", 1);
    expect(&mut other, "end");
}

fn topics(broker: &Broker) {
    let (mut all, mut backend) = (member(broker, "acme", "#"), subscriber(broker, "+/plant/#"));
    let mut special = member(broker, "acme", "$aws/#");
    let connect = login("acme", "device").will(Will::new("plant/gone", ""));
    let mut device = Client::connect(broker, &connect);
    device.publish("$aws/shadow", "", 1);
    expect(&mut special, "$aws/shadow");
    for topic in ["plant/7", "$delayed/0/plant/7"] {
        assert_eq!(device.retain(topic, "21"), 0);
        expect(&mut all, "plant/7");
        expect(&mut backend, "acme/plant/7");
    }
    assert!(expect(&mut member(broker, "acme", "+/7"), "plant/7").retain);
    assert_eq!([device.publish("secret/a", "", 1), device.subscribe("secret/#", 1)], [0x87; 2]);
    for topic in ["$SYS/broker/uptime", "$delayed/x/a", "$delayed/0/", "$share/g/a"] {
        assert!(device.publish(topic, "", 1) >= 0x80, "{topic}");
    }
    for topic in ["acme", "acme/", "acme/$SYS/x", "acme/secret/a", "acme2/a", "acme/open"] {
        assert_eq!(backend.publish(topic, "", 1), 0);
    }
    expect(&mut all, "open");

    let birth = "spBv1.0/g/NBIRTH/n";
    special.subscribe("$sparkplug/#", 1);
    device.publish(birth, "metrics", 1);
    expect(&mut special, &certificate(birth));
    expect(&mut all, birth);
    assert_eq!(backend.publish("$tenant/acme/$sparkplug/certificates/x", "", 1), 0x90);
    device.reset();
    expect(&mut all, "plant/gone");
    expect(&mut backend, "acme/plant/gone");
    assert_eq!(all.unsubscribe(&[b"acme/#", b"#"]), [0x11, 0]);
}

fn client_ids(broker: &Broker) {
    let mut watcher = member(broker, "acme", "$SYS/brokers/+/clients/twin/connected");
    assert!(watcher.connack.bytes(ASSIGNED_ID).unwrap().starts_with(b"auto-"));
    let connects = [Connect::v5("twin"), login("globex", "twin"), login("acme", "twin")];
    let mut twins = connects.map(|connect| Client::connect(broker, &connect));
    let event: Value = serde_json::from_slice(&watcher.recv_and_ack().payload).unwrap();
    assert_eq!([&event["clientid"], &event["username"]], ["twin", "acme"]);
    assert_eq!(twins[0].subscribe("$tenant/acme/$SYS/brokers/#", 1), 0x87);

    assert_refused(broker, &Connect::v5("$tenant/acme/twin"), 0x85);
    assert_refused(broker, &login("globex", "$tenant/acme/twin"), 0x85);
    assert_refused(broker, &login("acme", "twin").will(Will::new("secret/w", "")), 0x87);
    let operator = Operator::login(broker);
    let timeline = events(broker, &operator, "clientId=%24tenant%2Facme%2Ftwin", 2);
    assert!(timeline.to_string().contains("secret/w"), "{timeline}");
    twins.iter_mut().for_each(Client::ping);

    let subscribe = |filter: &str| {
        let list = json!([{ "topicFilter": filter, "qos": 1 }]);
        let body = json!({ "clientId": "$tenant/acme/twin", "subscriptions": list });
        operator.post("/api/subscription", &body)
    };
    subscribe("globex/#").refused(400);
    subscribe("acme/added").ok();
    twins[0].publish("acme/added", "", 1);
    expect(&mut twins[2], "added");
}

fn groups(broker: &Broker) {
    let mut backend = subscriber(broker, "$share/g/acme/jobs");
    let mut workers = ["$share/g/jobs", "$queue/jobs"].map(|it| member(broker, "acme", it));
    assert_eq!(backend.subscribe("$share/$tenant:acme:g/acme/jobs", 1), 0x87);
    workers[0].publish("jobs", "", 1);
    expect(&mut backend, "acme/jobs");
    for worker in &mut workers {
        expect(worker, "jobs");
    }
    assert_eq!(workers[1].unsubscribe(&[b"$queue/jobs"]), [0]);
}

fn properties(broker: &Broker) {
    let (mut backend, start) = (subscriber(broker, "acme/who"), now_ms());
    let mut peer = member(broker, "acme", "who");
    let request = |topic: &str| [prop::text(RESPONSE_TOPIC, topic), forged()].concat();
    let will = Will::new("who", "").with(request("globex/door"));
    let mut device = Client::connect(broker, &login("acme", "asker").will(will));
    device.publish_with("who", "", QOS_1, &request("globex/door"));
    device.reset();
    for _ in 0..2 {
        let (outside, inside) = (expect(&mut backend, "acme/who"), expect(&mut peer, "who"));
        assert_eq!(outside.properties.bytes(RESPONSE_TOPIC).unwrap(), b"acme/globex/door");
        assert_eq!(inside.properties.bytes(RESPONSE_TOPIC).unwrap(), b"globex/door");
        assert_sender(&outside, "$tenant/acme/asker", Some("acme"), start);
        assert_sender(&inside, "asker", Some("acme"), start);
    }
    for (global, own) in [("acme/answer", Some(&b"answer"[..])), ("globex/answer", None)] {
        backend.publish_with("acme/who", "", QOS_1, &request(global));
        let received = expect(&mut peer, "who").properties;
        assert_eq!(received.bytes(RESPONSE_TOPIC), own);
        assert!(received.user().iter().all(|(name, _)| name != "$clientid"));
    }
}

fn limits(broker: &Broker) {
    let topic = "t".repeat(60);
    // The size of the PUBLISH that defines the alias.
    let size = prop::u32(MAXIMUM_PACKET_SIZE, 70);
    let connect = login("acme", "small").with(prop::u16(TOPIC_ALIAS_MAXIMUM, 1)).with(size);
    let mut client = Client::connect(broker, &connect);
    client.subscribe(&topic, 1);
    for topic in [topic.as_str(), ""] {
        client.publish_with(topic, "", QOS_1, &prop::u16(TOPIC_ALIAS, 1));
        assert_eq!(expect(&mut client, topic).properties.number(TOPIC_ALIAS), Some(1));
    }
    let [longest, too_long] = [65_530, 65_531].map(|bytes| "x".repeat(bytes));
    for (topic, code) in
        [("1/2/3/4/5/6", 0), ("1/2/3/4/5/6/7", 0x90), (&longest, 0), (&too_long, 0x90)]
    {
        assert_eq!(client.publish(topic, "", 1), code);
    }
    assert_eq!(client.publish_with("a", "", QOS_1, &prop::text(RESPONSE_TOPIC, &too_long)), 0x90);
    assert_eq!(client.subscribe(&too_long, 1), 0x8F);
}

fn replays(broker: &Broker) {
    let mut writer = Client::connect(broker, &login("acme", "writer"));
    writer.publish("past/1", "", 1);
    for filter in ["$s/earliest/past/+", "$stream/past", "$stream/past/past/#"] {
        let mut reader = Client::connect(broker, &login("acme", ""));
        let offset = prop::user("stream-offset", "earliest");
        assert_eq!(reader.subscribe_with(&[(filter.as_bytes(), 1)], &offset), [1]);
        let properties = expect(&mut reader, "past/1").properties.user();
        assert!(properties.contains(&("key".into(), "writer".into())), "{properties:?}");
    }
}

#[test]
fn a_backend_follows_the_rewrites_within_a_tenant() {
    let broker = setup().start();
    add_tenants(&broker);
    let (mut device, mut other) =
        (member(&broker, "acme", "old/#"), member(&broker, "globex", "#"));
    let (mut moved, _wide) = (subscriber(&broker, "acme/old/#"), subscriber(&broker, "+/old/+"));
    let rules = json!([rewrite("old/#", "^old/(.+)$", "new/$1"),
        { "action": "publish", "source_topic": "+/+/door", "re": "/(.+)", "dest_topic": "$1" }]);
    let operator = Operator::login(&broker);
    let edit = json!({ "add": rewrite("old/+", "^old/(.+)$", "new/$1") });
    let preview = operator.post("/api/rewrite-preview", &edit).text;
    set(&broker, &broker, "rewrite", &rules);
    let mut group = subscriber(&broker, "$share/g/acme/old/#");
    let connect = Connect::v5("backend").will(Will::new("acme/old/1", ""));
    let mut backend = Client::connect(&broker, &connect);
    for topic in ["acme/globex/door", "globex/end", "acme/old/1"] {
        backend.publish(topic, "", 1);
    }
    expect(&mut other, "end");
    backend.reset();
    operator.post("/api/mqtt/publish", &json!({ "topic": "acme/old/1", "payload": "" })).ok();
    device.publish("old/1", "", 0);
    for _ in 0..4 {
        expect(&mut device, "old/1");
        expect(&mut moved, "acme/old/1");
        expect(&mut group, "acme/old/1");
    }
    assert!(preview.contains("within tenants, rewrite rule 1"), "{preview}");
}

/// Both kinds of mounts must be known for a session whose client has not returned since a restart.
#[test]
fn rules_and_wills_stay_inside_the_mount_across_a_crash() {
    let mut broker = setup().env("LISTENER_TCP_MOUNT_POINT", "site/7/").start();
    add_tenants(&broker);
    let rule = |to: &str| json!([rewrite("old/+/+", "^old/([^/]+)/([^/]+)$", to)]);
    set(&broker, &broker, "rewrite", &rule("new/$2/$1"));
    set(&broker, &broker, "auto-subscribe", &json!([{ "topic": "to/${clientid}", "qos": 1 }]));
    let connects = [login("acme", "d"), Connect::v5("d")].map(Connect::persistent);
    let publish = |broker: &Broker, topic: String| {
        let body = json!({ "topic": topic, "payload": "", "qos": 1 });
        Operator::login(broker).post("/api/mqtt/publish", &body).ok();
    };
    for connect in &connects {
        let mut device = Client::connect(&broker, connect);
        device.subscribe("old/+/+", 1);
        device.publish("old/1/a", "", 0);
        expect(&mut device, "old/1/a");
        device.disconnect();
    }
    let _dying = [login("acme", "w"), Connect::v5("w")].map(|connect| {
        Client::connect(&broker, &connect.persistent().will(Will::new("to/d", "").qos(1)))
    });
    broker.kill_and_restart();
    // The end of a session publishes its stored Will without the grace period of a crash.
    for id in ["%24tenant%2Facme%2Fw", "w"] {
        Operator::login(&broker).delete(&format!("/api/client-session/remove?clientId={id}")).ok();
    }
    set(&broker, &broker, "rewrite", &rule("newer/x/$1/$2"));
    for (connect, prefix) in connects.iter().zip(["acme/", "site/7/"]) {
        publish(&broker, format!("{prefix}newer/x/2/b"));
        let mut device = Client::connect(&broker, connect);
        let mut topics = [(); 2].map(|()| device.recv_and_ack().topic());
        topics.sort();
        assert_eq!(topics, ["old/2/b", "to/d"], "{prefix}");
        assert_eq!(device.unsubscribe(&[b"old/+/+"]), [0]);
    }

    broker.change_setting("LISTENER_TCP_MOUNT_POINT", "elsewhere/");
    broker.restart();
    publish(&broker, "site/7/to/d".into());
    let mut moved = Client::connect(&broker, &connects[1]);
    assert!(moved.session_present);
    moved.publish("to/d", "inside", 1);
    assert_eq!(expect(&mut moved, "to/d").payload(), "inside");
    broker.eventually("the other is dropped", |broker| broker.dropped("Not authorized") > 0);
}

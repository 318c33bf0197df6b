//! Provokes each outcome and each sentence, on a single node or in a cluster.

use serde_json::json;

use super::stage::{Script, Stage, clean, explain};
use crate::http_service::HttpService;
use crate::operator::Operator;
use crate::support::wire::QOS_1;
use crate::support::{Broker, Connect, Will, prop, wire};

const NO_LOCAL: u8 = 0b100;
const MAXIMUM_PACKET_SIZE: u8 = 0x27;
const PUBACK: u8 = 4;

/// Subscribers connect to `home`, and the publisher to `other`. Checks the answers of `other`.
pub fn run(home: &Broker, other: &Broker) -> Script {
    let target = HttpService::start(|_| (200, String::new()));
    let mut stage = Stage::new(home, other);
    for scenario in [delivered, queued, dropped, denied, groups, not_subscribed, ended_sessions] {
        scenario(&mut stage);
    }
    indirect(&mut stage);
    integration(&mut stage, &target);
    slow_clients(&mut stage);
    let script = stage.finish();
    script.ask(other, false);
    script
}

fn delivered(stage: &mut Stage<'_>) {
    let kinds = [
        ("clean", clean("clean"), 1),
        ("exact", clean("exact"), 2),
        ("device", clean("device").persistent(), 2),
        ("service", Connect::v5("service").user("app").persistent(), 1),
        ("casual", clean("casual").persistent(), 0),
    ];
    let clients =
        kinds.map(|(id, connect, qos)| (id, stage.subscriber(&connect, "all/#", qos), qos));
    stage.publish("all/1", 2);
    for (id, mut client, qos) in clients {
        client.recv_and_ack();
        // The answer must not depend on today's subscriptions.
        client.unsubscribe(&[b"all/#"]);
        client.disconnect();
        stage.expect("all/1", id, if qos == 0 { "SENT" } else { "ACKNOWLEDGED" }, id);
    }

    let mut heir = stage.subscriber(&clean("heir"), "last/+", 1);
    stage.publisher.retain("last/value", "1");
    heir.recv_and_ack();
    stage.connect(&clean("dying").will(Will::new("last/will", "gone").qos(1))).reset();
    heir.recv_and_ack();
    stage.keep(heir);
    for topic in ["last/value", "last/will"] {
        stage.expect(topic, "heir", "ACKNOWLEDGED", "heir acknowledged it");
    }

    stage.publisher.subscribe("echo", 1 | NO_LOCAL);
    stage.publish("echo", 1);
    stage.expect("echo", "publisher", "NO_LOCAL", "No Local");
}

fn queued(stage: &mut Stage<'_>) {
    for (id, user) in [("away", "dev"), ("away-service", "app"), ("back", "dev")] {
        stage.offline(id, user, "queued/+");
    }
    stage.publish("queued/0", 0);
    stage.publish("queued/1", 1);
    let mut back = stage.connect(&clean("back").persistent());
    assert_eq!(back.recv_and_ack().topic(), "queued/1");
    back.subscribe("queued/+", 0);
    stage.keep(back);
    stage.expect("queued/1", "back", "ACKNOWLEDGED", "back acknowledged it");
    for id in ["away", "away-service"] {
        stage.expect("queued/1", id, "WAITING", "waiting for away");
    }
    for id in ["away", "back"] {
        stage.expect("queued/0", id, "OFFLINE", "offline after it disconnected, and QoS 0");
    }
}

fn dropped(stage: &mut Stage<'_>) {
    stage.offline("full", "dev", "full/+");
    (0..4).for_each(|number| stage.publish(&format!("full/{number}"), 1));
    stage.expect("full/0", "full", "DROPPED", "the queue was full");
    stage.expect("full/1", "full", "WAITING", "waiting for full");

    let small = |id| clean(id).with(prop::u32(MAXIMUM_PACKET_SIZE, 200));
    for (id, connect) in [("small", small("small")), ("tiny", small("tiny").persistent())] {
        stage.keep(stage.subscriber(&connect, "large", 1));
        stage.expect("large", id, "DROPPED", "maximum packet size");
    }
    stage.publish("large", 1);

    stage.offline("emptied", "dev", "emptied");
    stage.publish("emptied", 1);
    stage.home.eventually("the message is queued", |_| {
        stage.operator.get("/api/client-session/queue?clientId=emptied").text.contains("publisher")
    });
    stage.operator.delete("/api/client-session/queue?clientId=emptied").ok();
    stage.expect("emptied", "emptied", "DROPPED", "an administrator emptied the queue");

    let mut rude = stage.subscriber(&clean("rude"), "rude", 1);
    stage.publish("rude", 1);
    rude.expect_publish();
    rude.disconnect();
    stage.expect("rude", "rude", "UNACKNOWLEDGED", "without an acknowledgement");
}

fn denied(stage: &mut Stage<'_>) {
    let limited = |id| Connect::v5(id).user("limited");
    let mut guest = stage.subscriber(&limited("guest"), "limited/#", 1);
    stage.keep(stage.subscriber(&limited("tenant").persistent(), "limited/#", 1));
    assert_eq!(guest.subscribe("private/#", 1), 0x87);
    assert_eq!(guest.publish("forbidden", "x", 1), 0x87);
    stage.keep(guest);
    stage.publish("limited/secret", 1);
    stage.publish("private/1", 1);
    for id in ["guest", "tenant"] {
        stage.expect("limited/secret", id, "DENIED", "A topic rule");
    }
    stage.expect("private/1", "guest", "SUBSCRIBE_DENIED", "its SUBSCRIBE to private/# was denied");
    stage.expect("forbidden", "anybody", "PUBLISH_REFUSED", "of guest to forbidden was refused");
    stage.expect("silent", "anybody", "NO_MESSAGE", "no message on silent");
}

fn groups(stage: &mut Stage<'_>) {
    for (topic, user, is_persistent, qos) in [
        ("g0", "dev", false, 0),
        ("g1", "dev", false, 1),
        ("g2", "dev", true, 1),
        ("g3", "app", true, 1),
    ] {
        let filter = format!("$share/team/{topic}");
        let [idle, busy] = ["idle", "busy"].map(|role| format!("{topic}-{role}"));
        stage.offline(&idle, user, &filter);
        let connect = Connect::v5(&busy).user(user);
        let connect = if is_persistent { connect.persistent() } else { connect };
        let mut member = stage.subscriber(&connect, &filter, 1);
        stage.publish(topic, qos);
        member.recv_and_ack();
        stage.keep(member);
        stage.expect(topic, &busy, if qos == 0 { "SENT" } else { "ACKNOWLEDGED" }, &busy);
        stage.expect(topic, &idle, "OTHER_MEMBER", &format!("given to {busy}"));
    }
    for topic in ["backlog", "relieved"] {
        stage.offline(topic, "dev", &format!("$share/team/{topic}"));
        stage.publish(topic, 1);
    }
    let mut relief = stage.subscriber(&clean("relief").persistent(), "$share/team/relieved", 1);
    relief.recv_and_ack();
    stage.keep(relief);
    stage.expect("backlog", "backlog", "WAITING", "a member of the group");
    stage.expect("relieved", "relieved", "OTHER_MEMBER", "given to relief");
    stage.expect("relieved", "relief", "ACKNOWLEDGED", "relief acknowledged it");
}

fn not_subscribed(stage: &mut Stage<'_>) {
    let topic = "order/7/items";
    stage.keep(stage.subscriber(&clean("near"), "order/+", 1));
    stage.keep(stage.subscriber(&clean("far"), "weather", 1));
    for (id, connect) in [("left", clean("left")), ("quit", clean("quit").persistent())] {
        let mut client = stage.subscriber(&connect, "order/#", 1);
        client.unsubscribe(&[b"order/#"]);
        stage.keep(client);
        stage.expect(topic, id, "UNSUBSCRIBED", "it had unsubscribed from order/#");
    }
    stage.offline("edited", "dev", "order/#");
    let nothing = json!({ "clientId": "edited", "subscriptions": [] });
    stage.operator.post("/api/subscription", &nothing).ok();
    stage.expect(topic, "edited", "UNSUBSCRIBED", "an administrator had unsubscribed it");
    stage.publish(topic, 1);
    stage.keep(stage.subscriber(&clean("late"), "order/#", 1));
    stage.expect(topic, "late", "SUBSCRIBED_LATER", "it subscribed to order/#");
    stage.expect(topic, "near", "NEAR_MISS", "its filter order/+ nearly matches");
    stage.expect(topic, "far", "NOT_SUBSCRIBED", "no matching subscription");
    stage.expect(topic, "stranger", "NO_SESSION", "no session");
}

fn ended_sessions(stage: &mut Stage<'_>) {
    for id in ["fresh", "renewed", "removed"] {
        stage.offline(id, "dev", "ended/+");
    }
    stage.disconnect("gone", stage.subscriber(&clean("gone"), "ended/+", 1));
    stage.publish("ended/before", 1);
    stage.operator.delete("/api/client-session/remove?clientId=removed").ok();
    // A SUBACK shows that all nodes route by the new session.
    stage.keep(stage.subscriber(&clean("fresh"), "weather", 1));
    stage.keep(stage.subscriber(&clean("renewed").expiry(600), "weather", 1));
    stage.publish("ended/after", 1);
    for id in ["fresh", "renewed"] {
        stage.expect("ended/before", id, "DROPPED", "a clean start ended its session");
        stage.expect("ended/after", id, "CLEAN_START", "a clean start ended its session");
    }
    stage.expect("ended/after", "removed", "SESSION_ENDED", "an administrator removed");
    stage.expect("ended/after", "gone", "SESSION_ENDED", "ended with its connection");
}

/// Replays, rewritten filters and delayed messages.
fn indirect(stage: &mut Stage<'_>) {
    let home = Operator::login(stage.home);
    home.post("/api/rules/streams", &json!({ "name": "past", "topic_filter": "past/#" })).ok();
    let rule = json!({ "source_topic": "limited/old", "re": "^.*$", "dest_topic": "past/1", "action": "all" });
    home.post("/api/rules/rewrite", &rule).ok();
    let mut old = stage.connect(&Connect::v5("old").user("limited"));
    assert_eq!(old.subscribe("limited/old", 1), 0x87);
    stage.keep(old);
    let replayer = stage.subscriber(&clean("replayer"), "$stream/past", 0);
    stage.publish("past/1", 1);
    stage.publish("present", 1);
    replayer.disconnect();
    assert_eq!(explain(&home, "topic=past/1")["recipients"][0]["clientId"], "replayer");
    assert_eq!(explain(&home, "topic=present")["recipients"], json!([]));
    stage.expect("past/1", "replayer", "UNKNOWN", "replay");
    stage.expect("past/1", "old", "SUBSCRIBE_DENIED", "was denied");

    stage.publish("$delayed/900/later", 1);
    for topic in ["later", "$delayed/900/later"] {
        stage.expect(topic, "anybody", "DELAYED", "of publisher to later is due in 1");
    }
}

fn integration(stage: &mut Stage<'_>, target: &HttpService) {
    let configuration = json!({
        "topicFilters": ["export/+"],
        "condition": "topic == 'export/yes'",
        "clientConfiguration": { "restEndpointUrl": format!("http://127.0.0.1:{}/", target.port()) },
    });
    let body = json!({ "name": "warehouse", "type": "HTTP", "configuration": configuration });
    let saved = stage.operator.post("/api/integration", &body).ok();
    let id = format!("$integration/{}", saved["id"].as_str().unwrap());
    stage.publish("export/no", 1);
    stage.publish("export/yes", 0);
    stage.expect("export/no", &id, "FILTERED", "left it out");
    stage.expect("export/yes", "warehouse", "ACKNOWLEDGED", "warehouse passed it to its target");
}

/// These scenarios share the time that they have to wait.
fn slow_clients(stage: &mut Stage<'_>) {
    stage.offline("dormant", "dev", "perishable");
    stage.offline("sleeper", "dev", "perishable");
    stage.publisher.publish_with("perishable", "x", QOS_1, &prop::message_expiry(1));
    stage.disconnect("brief", stage.subscriber(&clean("brief").expiry(1), "brief", 1));
    let mut slow = stage.subscriber(&clean("slow"), "slow", 1);
    stage.keep(stage.subscriber(&clean("stuck"), "slow", 1));
    stage.publish("slow", 1);
    stage.home.eventually("the copy is overdue, and the session has expired", |_| {
        stage.operator.get("/api/client-session?clientId=brief").status == 404
            && explain(&stage.operator, "topic=slow&clientId=slow")["outcome"] == "WAITING"
    });
    let id = slow.expect_publish().id;
    slow.send(&wire::ack(PUBACK, id));
    stage.keep(slow);
    stage.keep(stage.connect(&clean("sleeper").persistent()));
    stage.keep(stage.subscriber(&clean("tardy"), "perishable", 1));
    stage.publish("brief", 1);
    stage.expect("slow", "slow", "ACKNOWLEDGED", "slow acknowledged it");
    stage.expect("slow", "stuck", "WAITING", "waiting for stuck").after_crash("UNKNOWN", "a crash");
    stage.expect("perishable", "sleeper", "EXPIRED", "It expired");
    stage.expect("perishable", "dormant", "EXPIRED", "It expired");
    stage.expect("perishable", "tardy", "SUBSCRIBED_LATER", " s later");
    stage.expect("brief", "brief", "SESSION_ENDED", "its session expired");
}

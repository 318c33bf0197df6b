//! Situations in which the obvious answer would mislead, or would omit the cause.

use serde_json::{Value, json};

use super::stage::{Stage, clean, explain};
use crate::http_service::HttpService;
use crate::operator::Operator;
use crate::scenarios::rewrite_moves::{assert_stays, change, rename};
use crate::support::{AckKind, Broker, Client, Connect, Level, Will, wire};

/// The warnings that these scenarios cause.
pub const WARNINGS: [&str; 3] = ["exceeds the size limit", "503", "authentication failed"];
const NO_RETAINED_MESSAGES: u8 = 0x20;

/// Subscribers connect to `home`, and the publisher to `other`. Checks the answers of `other`.
pub fn run(home: &Broker, other: &Broker) {
    let target = HttpService::start(|_| (503, "a secret".to_owned()));
    let mut stage = Stage::new(home, other);
    failing_integration(&mut stage, &target);
    for scenario in [
        rewrites,
        rule_changes,
        replay_alias,
        hidden_retained,
        retained,
        retained_again,
        rejected,
        abandoned,
        away,
        unpublished,
    ] {
        scenario(&mut stage);
    }
    wills(&mut stage, other);
    let script = stage.finish();
    script.ask(other, false);
    let operator = Operator::login(other);
    assert_eq!(explain(&operator, "topic=bad/0")["recipients"][0]["reasonCode"], 0x99);
    assert!(!explain(&operator, "topic=orders").to_string().contains("a secret"));
    let notes = explain(&operator, "topic=camera/1")["notes"].to_string();
    assert!(notes.contains("A newer message may be missing. camera was turned away"), "{notes}");
}

fn failing_integration(stage: &mut Stage<'_>, target: &HttpService) {
    let configuration = json!({
        "topicFilters": ["orders"],
        "clientConfiguration": { "restEndpointUrl": format!("http://127.0.0.1:{}/", target.port()) },
    });
    let body = json!({ "name": "billing", "type": "HTTP", "configuration": configuration });
    stage.operator.post("/api/integration", &body).ok();
    stage.publish("orders", 1);
    stage.expect("orders", "billing", "WAITING", "503");
}

fn set_rewrites(stage: &Stage<'_>, rules: &[[&str; 4]]) {
    let list = Value::from_iter(rules.iter().map(|[action, source, re, to]| {
        json!({ "action": action, "source_topic": source, "re": re, "dest_topic": to })
    }));
    // A node applies the rules before it answers.
    for operator in [&Operator::login(stage.home), &stage.operator] {
        operator.request("PUT", "/api/rules/rewrite", Some(&list.to_string())).ok();
    }
}

fn rewrites(stage: &mut Stage<'_>) {
    let mut legacy = stage.subscriber(&clean("legacy"), "v1/#", 1);
    for topic in ["v1/7/rpm", "v1/me"] {
        stage.publish(topic, 1);
        legacy.recv_and_ack();
    }
    stage.keep(legacy);
    stage.publish("mill/8/speed", 1);
    set_rewrites(
        stage,
        &[
            ["publish", "v1/+/rpm", r"^v1/(\d+)/rpm$", "mill/$1/speed"],
            ["publish", "v1/me", "^.*$", "by/${clientid}-${host}"],
            ["subscribe", "inbox/#", "^inbox/(.+)$", "mail/$1"],
        ],
    );
    stage.keep(stage.subscriber(&clean("reader"), "inbox/+", 1));
    for topic in ["v1/7/rpm", "v1/me", "by/other-127.0.0.1", "inbox/1"] {
        stage.publish(topic, 1);
    }
    // The answers must not depend on today's rules.
    set_rewrites(stage, &[]);
    stage.publish("mail/1", 1);
    for (topic, words) in [
        ("v1/7/rpm", "rewrite rule 1 (v1/+/rpm) turned v1/7/rpm into mill/7/speed"),
        ("v1/%2B/rpm", "turned v1/+/rpm into mill/7/speed"),
        ("v1/me", "rewrite rule 2 (v1/me) turned v1/me into by/publisher-127."),
        ("v1/%23", "into by/publisher-127."),
    ] {
        stage.expect(topic, "legacy", "NOT_SUBSCRIBED", words);
    }
    await_period(stage, "legacy&topic=v1/7/rpm", [2, 1], "rewrite rule 1 (v1/+/rpm) turned");
    stage.expect("v1/8/rpm", "legacy", "NO_MESSAGE", "no message");
    stage.expect("inbox/1", "reader", "REWRITTEN", "inbox/+ into mail/+");
    for topic in ["inbox/1", "mail/1"] {
        stage.expect(topic, "reader", "REWRITTEN", "rewrite rule 3 (inbox/#)");
    }
}

/// Waits for the number of all messages and of the missed ones, and for words in the gaps.
fn await_period(stage: &Stage<'_>, question: &str, counts: [u64; 2], words: &str) {
    stage.home.eventually(&format!("{question} has {counts:?} and {words:?}"), |_| {
        let body =
            stage.operator.get(&format!("/api/messages/deliveries?clientId={question}")).body;
        ["total", "missed"].map(|name| body["counts"][name].as_u64()) == counts.map(Some)
            && body["gaps"].to_string().contains(words)
    });
}

fn rule_changes(stage: &mut Stage<'_>) {
    let [mut stayer, mut leaver] =
        ["stayer", "leaver"].map(|id| stage.subscriber(&clean(id), "lift/#", 1));
    stage.publish("hoist/unrelated", 1);
    set_rewrites(stage, &[["all", "lift/#", "^lift/(.+)$", "hoist/$1"]]);
    let cabin = stage.connect(&clean("cabin").will(Will::new("lift/1", "gone")));
    stage.publish("lift/1", 1);
    stayer.recv_and_ack();
    leaver.recv_and_ack();
    await_period(stage, "stayer", [1, 0], "[]");
    leaver.unsubscribe(&[b"lift/#"]);
    // Its Will Delay outlasts the time for which any message is tried against a removed rule.
    let will = Will::new("lift/1", "gone").delay(3);
    let motor = stage.connect(&clean("motor").expiry(9000).will(will));
    set_rewrites(stage, &[]);
    cabin.reset();
    motor.reset();
    await_period(stage, "stayer&topic=lift/1", [3, 2], "Earlier, rewrite rule 1 (lift/#)");
    // These have never had the old topic.
    stage.connect(&clean("winch").will(Will::new("hoist/1", "gone"))).reset();
    stage.publish("$delayed/1/hoist/1", 1);
    await_period(stage, "stayer&topic=hoist/1", [5, 4], "");
    await_period(stage, "stayer&topic=lift/1", [3, 2], "");
    stage.publish("lift/2", 1);
    stage.expect("lift/2", "leaver", "UNSUBSCRIBED", "unsubscribed from lift/#");
    stage.keep(stayer);
    stage.keep(leaver);
}

fn replay_alias(stage: &mut Stage<'_>) {
    stage.publish("kiln/heat", 1);
    let stream = json!([{ "name": "kiln", "topic_filter": "kiln/#" }]).to_string();
    stage.operator.request("PUT", "/api/rules/streams", Some(&stream)).ok();
    set_rewrites(stage, &[["subscribe", "again/#", "^again/(.+)$", "$s/earliest/$1"]]);
    let mut chart = stage.subscriber(&clean("chart"), "again/kiln/#", 1);
    chart.recv_and_ack();
    stage.expect("again/kiln/heat", "chart", "UNKNOWN", "is a replay of kiln/heat");
    await_period(stage, "chart&topic=again/kiln/%23", [1, 0], "are not recorded");
    stage.disconnect("chart", chart);
    set_rewrites(stage, &[]);
}

fn hidden_retained(stage: &mut Stage<'_>) {
    stage.publisher.retain("dial/a", "old");
    let add = json!({ "add": rename("dial", "knob") });
    stage.home.eventually("the preview names the retained message", |_| {
        stage.operator.post("/api/rewrite-preview", &add).text.contains("RETAINED_MESSAGE")
    });
    for (edit, words) in [(add, "no longer get it"), (json!({ "remove": 1 }), "may be outdated")] {
        assert_stays(&change(&stage.operator, &edit), "RETAINED_MESSAGE", "publisher", words);
    }
}

fn retained(stage: &mut Stage<'_>) {
    let returning = clean("returning").persistent();
    stage.disconnect("returning", stage.subscriber(&returning, "setup/+", 0));
    let mut watcher = stage.subscriber(&clean("watcher"), "setup/+", 0);
    let [replaced, _] = ["first", "second"].map(|value| {
        stage.publisher.retain("setup/valve", value);
        watcher.expect_publish();
        stage.publish("routed", 1);
        explain(&stage.operator, "topic=setup/valve")["message"]["id"].as_str().unwrap().to_owned()
    });
    for (id, connect) in [("valve", clean("valve")), ("returning", returning)] {
        let mut client = stage.subscriber(&connect, "setup/+", 1);
        assert!(client.recv_and_ack().retain);
        stage.keep(client);
        stage.expect("setup/valve", id, "UNKNOWN", "normally delivers a retained message");
    }
    stage.keep(stage.subscriber(&clean("live"), "setup/+", 1 | NO_RETAINED_MESSAGES));
    stage.expect("setup/valve", "live", "SUBSCRIBED_LATER", "did not get it");
    stage.expect(
        &format!("setup/valve&message={replaced}"),
        "valve",
        "SUBSCRIBED_LATER",
        "did not",
    );
}

/// The duplicate is not in the history, but restores the first value.
fn retained_again(stage: &mut Stage<'_>) {
    let id = stage.publisher.fresh_id();
    let send = |publisher: &mut Client, dup| {
        let flags = wire::QOS_2 | wire::RETAIN | dup;
        publisher.send(&wire::publish(publisher.level, flags, "mode/pump", id, &[], "first"));
        publisher.wait_for_ack(AckKind::Pubrec, id);
    };
    send(&mut stage.publisher, 0);
    stage.publish("routed", 1);
    let first = explain(&stage.operator, "topic=mode/pump");
    stage.publisher.retain("mode/pump", "second");
    send(&mut stage.publisher, wire::DUP);
    stage.publish("routed", 1);
    let mut pump = stage.subscriber(&clean("pump"), "mode/pump", 1);
    assert_eq!(pump.recv_and_ack().payload(), "first");
    stage.keep(pump);
    let topic = format!("mode/pump&message={}", first["message"]["id"].as_str().unwrap());
    stage.expect(&topic, "pump", "UNKNOWN", "normally delivers a retained message");
}

fn rejected(stage: &mut Stage<'_>) {
    let kinds = [
        ("dev", false, "", 1),
        ("dev", false, "", 2),
        ("dev", true, "", 1),
        ("dev", true, "", 2),
        ("app", true, "", 1),
        ("dev", false, "$share/team/", 1),
        ("dev", true, "$share/team/", 2),
    ];
    for (number, (user, is_persistent, share, qos)) in kinds.into_iter().enumerate() {
        let [id, bad, good] = ["picky-", "bad/", "good/"].map(|it| format!("{it}{number}"));
        let connect = Connect::v5(&id).user(user);
        let connect = if is_persistent { connect.persistent() } else { connect };
        let mut client = stage.subscriber(&connect, &format!("{share}+/{number}"), qos);
        stage.publish(&bad, qos);
        let [high, low] = client.expect_publish().id.to_be_bytes();
        let (kind, code) = if qos == 1 { (0x40, 0x99) } else { (0x50, 0x83) };
        client.send(&wire::frame(kind, &[high, low, code]));
        stage.publish(&good, qos);
        client.recv_and_ack();
        stage.keep(client);
        stage.expect(&bad, &id, "REJECTED", &format!("rejected it with the code {code:#x}"));
        stage.expect(&good, &id, "ACKNOWLEDGED", "acknowledged it");
    }
}

fn abandoned(stage: &mut Stage<'_>) {
    for (id, qos) in [("quitter-1", 1), ("quitter-2", 2)] {
        let mut member = stage.subscriber(&clean(id), &format!("$share/team/{id}"), qos);
        stage.publish(id, qos);
        member.expect_publish();
        member.disconnect();
        stage.expect(id, id, "UNACKNOWLEDGED", "acknowledgement, after it disconnected");
    }
}

fn fail_login(stage: &Stage<'_>, id: &str) {
    let mut client = Client::open(stage.home, Level::V5);
    client.send(&Connect::v5(id).user("nobody").password("wrong").bytes());
    client.expect_connect_refused(&[0x86, 0x87]);
}

fn away(stage: &mut Stage<'_>) {
    for id in ["silent", "locked-out"] {
        stage.offline(id, "dev", "alarm/+");
    }
    let mut silent = stage.connect(&clean("silent").persistent().keep_alive(1));
    for id in ["mistyped", "locked-out"] {
        fail_login(stage, id);
    }
    let [mut kicked, mut twin, lost] =
        ["kicked", "twin", "lost"].map(|id| stage.subscriber(&clean(id), "alarm/+", 1));
    Operator::login(stage.home).delete("/api/client-session/disconnect?clientId=kicked").ok();
    lost.reset();
    stage.keep(stage.subscriber(&clean("twin"), "weather", 1));
    for client in [&mut kicked, &mut twin, &mut silent] {
        client.expect_close();
    }
    stage.home.eventually("the publisher's node knows of all disconnects", |_| {
        let session = |id| stage.operator.get(&format!("/api/client-session?clientId={id}"));
        session("silent").body["disconnectedAt"].is_u64()
            && [session("kicked").status, session("lost").status] == [404, 404]
    });
    // A SUBACK shows that all nodes route by these changes.
    stage.keep(stage.subscriber(&clean("bystander"), "weather", 1));
    stage.publish("alarm/low", 0);
    stage.publish("alarm/high", 1);
    stage.expect("alarm/low", "silent", "OFFLINE", "offline after its keep-alive expired");
    for (id, outcome, words) in [
        ("silent", "WAITING", "which is offline after its keep-alive expired"),
        ("locked-out", "WAITING", "which is offline because its login was refused"),
        ("mistyped", "NO_SESSION", "it was offline because its login was refused"),
        ("kicked", "SESSION_ENDED", "after an administrator disconnected it"),
        ("twin", "SESSION_ENDED", "after another connection took over"),
        ("lost", "SESSION_ENDED", "after its socket closed"),
    ] {
        stage.expect("alarm/high", id, outcome, words);
    }
}

fn unpublished(stage: &mut Stage<'_>) {
    fail_login(stage, "meter");
    let mut camera = stage.connect(&clean("camera"));
    camera.publish("camera/1", "small", 1);
    camera.send(&[0x30, 0xFF, 0xFF, 0xFF, 0x7F]);
    camera.expect_close();
    stage.publish("hall/Door", 1);
    for (question, words) in [
        ("power&publisher=meter", "its login was refused"),
        ("photo&publisher=camera", "it sent a packet above the size limit"),
        ("photo", "Its publisher is not known, but camera was turned away"),
        ("hall/door", "but publisher published to hall/Door: upper and lower case differ"),
        ("/hall/%2B", "hall/Door: a slash or a space"),
    ] {
        stage.expect(question, "anybody", "NO_MESSAGE", words);
    }
    stage.publish("$delayed/900/reboot", 1);
    let waiting = stage.operator.get("/api/delayed-messages").ok();
    let id = waiting["data"][0]["id"].as_str().unwrap();
    stage.operator.delete(&format!("/api/delayed-message?id={id}")).ok();
    stage.expect("reboot", "anybody", "CANCELLED", "cancelled because an administrator");
}

fn wills(stage: &mut Stage<'_>, other: &Broker) {
    let connect = |id| clean(id).expiry(9000).will(Will::new(id, "gone").delay(7000));
    stage.connect(&connect("polite")).disconnect();
    stage.connect(&connect("absent")).reset();
    stage.keep(stage.connect(&connect("roaming")));
    stage.keep(Client::connect(other, &clean("roaming").persistent()));
    stage.expect("polite", "anybody", "CANCELLED", "discarded because the client disconnected");
    stage.expect("absent", "anybody", "DELAYED", "The Will of absent to absent is delayed");
    stage.expect("roaming", "anybody", "CANCELLED", "discarded because the client reconnected");
}

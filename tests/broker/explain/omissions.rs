//! The answer about a period is complete only if it leaves nothing out.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::problem_watcher::{await_events, ctl, listed};
use sluice_harness::scenarios::explain::stage::explain;
use sluice_harness::scenarios::rewrite_moves::restricted_user;
use sluice_harness::support::{Broker, Client, Connect};

use crate::backup::{back_up, restart_from, succeeds};

/// Waits for an answer whose summary has these words.
#[track_caller]
fn await_answer(broker: &Broker, operator: &Operator, query: &str, words: &str) -> Value {
    let mut answer = Value::Null;
    broker.eventually(&format!("{query}: {words}"), |_| {
        answer = operator.get(&format!("/api/messages/deliveries?{query}")).ok();
        answer["summary"].as_str().unwrap().contains(words)
    });
    answer
}

fn deliver(publisher: &mut Client, subscriber: &mut Client, topic: &str, count: usize) {
    for number in 0..count {
        assert_eq!(publisher.publish(topic, number.to_string(), 1), 0);
        subscriber.recv_and_ack();
    }
    subscriber.ping();
}

fn user(name: &str) -> Connect {
    Connect::v5(name).user(name).persistent()
}

#[test]
fn each_omission_is_named_and_ends_the_tick() {
    type Provoke = fn(&Operator, &mut Client, &mut Client);
    // A client, what happens after three deliveries, a further parameter, a summary and a note.
    let cases: [(&str, Provoke, &str, &str, &str); 6] = [
        (
            "denied",
            |_, _, client| assert_eq!(client.subscribe("alarms/#", 1), 0x87),
            "",
            "Its subscription to alarms/# was denied.",
            "Ask about a denied topic",
        ),
        (
            "restless",
            |_, _, client| (0..60).for_each(|n| _ = client.subscribe(format!("restless/{n}"), 1)),
            "",
            "Denied subscriptions may be missing.",
            "too often",
        ),
        (
            "refused",
            |_, sender, _| {
                (0..7).for_each(|_| assert_eq!(sender.publish("refused/no", "", 1), 0x87))
            },
            "",
            "Sluice refused 7 messages from publishers.",
            "The PUBLISH of sender to refused/no was refused",
        ),
        (
            "excluded",
            |operator, _, _| {
                let body = r#"{"excludedTopics":["excluded/secret"]}"#;
                operator.request("PUT", "/api/history", Some(body)).ok();
            },
            "",
            "Some topics are not counted.",
            "excluded/secret",
        ),
        ("early", |_, _, _| {}, "&since=1", "This covers only the last", "does not go back"),
        // The journal does not list so long a topic, which may be that of any client.
        (
            "unlisted",
            |_, sender, _| _ = sender.publish(format!("refused/no/{}", "x".repeat(2000)), "", 1),
            "",
            "Refused messages may be missing.",
            "than Sluice can list",
        ),
    ];
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    restricted_user(&operator, "sender", &["refused/no/#"]);
    let mut sender = Client::connect(&broker, &user("sender"));
    for (name, provoke, parameter, summary, note) in cases {
        restricted_user(&operator, name, &["alarms/#"]);
        let (mut client, query) =
            (Client::connect(&broker, &user(name)), format!("clientId={name}"));
        client.subscribe(format!("{name}/#"), 1);
        deliver(&mut sender, &mut client, &format!("{name}/yes"), 3);
        assert_eq!(await_answer(&broker, &operator, &query, "got 3 of 3")["complete"], true);
        provoke(&operator, &mut sender, &mut client);
        let answer = await_answer(&broker, &operator, &format!("{query}{parameter}"), summary);
        let has_note = answer["notes"].to_string().contains(note);
        assert!(answer["complete"] == false && has_note, "{answer:#}");
    }
}

#[test]
fn a_denial_that_the_timeline_has_forgotten_still_ends_the_tick() {
    let broker = operator::setup_basic().env("HISTORY_MAX_EVENTS", 100).start();
    let operator = Operator::login(&broker);
    restricted_user(&operator, "pump", &["alarms/#"]);
    let mut pump = Client::connect(&broker, &user("pump"));
    pump.subscribe("t", 1);
    let mut sender = Client::connect(&broker, &Connect::v5("sender").user("pump"));
    deliver(&mut sender, &mut pump, "t", 1);
    assert_eq!(pump.subscribe("alarms/#", 1), 0x87);
    for number in 0..60 {
        Client::connect(&broker, &Connect::v5(number.to_string()).user("pump")).disconnect();
    }
    let answer = await_answer(&broker, &operator, "clientId=pump", "may be missing");
    assert_eq!(answer["complete"], false, "{answer:#}");
}

#[test]
fn a_denial_ends_with_its_session() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    restricted_user(&operator, "pump", &["alarms/#"]);
    let mut pump = Client::connect(&broker, &Connect::v5("pump").user("pump"));
    pump.subscribe("t", 1);
    pump.subscribe("alarms/#", 1);
    pump.publish("other", "", 1);
    await_answer(&broker, &operator, "clientId=pump", "was denied");
    pump.disconnect();
    let mut pump = Client::connect(&broker, &Connect::v5("pump").user("pump"));
    await_events(&broker, "CONNECTED", 2);
    let since = sluice_telemetry::clock::wall_ms();
    pump.subscribe("t", 0);
    pump.publish("t", "", 0);
    pump.expect_publish();
    let answer =
        await_answer(&broker, &operator, &format!("clientId=pump&since={since}"), "1 of 1");
    assert_eq!(answer["complete"], true, "{answer:#}");
}

#[test]
fn a_restore_is_on_record_and_its_period_is_unknown() {
    let mut broker = operator::setup().start();
    let connect = |broker: &Broker| {
        let pump = Client::connect(broker, &Connect::v5("pump").persistent());
        (Client::connect(broker, &Connect::v5("sensor")), pump)
    };
    let (mut sensor, mut pump) = connect(&broker);
    pump.subscribe("t", 1);
    deliver(&mut sensor, &mut pump, "t", 20);
    await_answer(&broker, &Operator::login(&broker), "clientId=pump", "got 20 of 20");
    let file = broker.folder().join("backup");
    succeeds(&back_up(&broker, &file));
    pump.disconnect();
    (0..50).for_each(|_| _ = sensor.publish("t", "discarded", 1));
    restart_from(&file, &mut broker);

    let is_recorded = |broker: &Broker| {
        let operator = Operator::login(broker);
        broker.eventually("a problem", |_| listed(&operator, "data-restored").is_some());
        let entries = || operator.get("/api/audit-log").text.matches("\"backup restored\"").count();
        broker.eventually("one audit entry", |_| entries() == 1);
        let answer = await_answer(broker, &operator, "clientId=pump", "A restore has discarded");
        assert_eq!(answer["complete"], false);
        let notes = explain(&operator, "topic=never")["notes"].to_string();
        assert!(notes.contains("between a backup and its restore"), "{notes}");
        (operator, answer["discarded"][0]["until"].as_u64().unwrap())
    };
    let (operator, restored_ms) = is_recorded(&broker);
    assert!(broker.log().contains("starting with restored data"));
    let (mut sensor, mut pump) = connect(&broker);
    deliver(&mut sensor, &mut pump, "t", 20);
    let later = format!("clientId=pump&since={}", restored_ms + 1);
    assert_eq!(await_answer(&broker, &operator, &later, "got 20 of 20")["complete"], true);
    assert!(ctl(&operator, &["explain", "--client", "pump"]).contains("A restore has discarded"));
    // The sessions in a cluster's backup have no connection.
    if !sluice_harness::services::on_cluster() {
        let timeline = operator.get("/api/client-events?clientId=pump").text;
        assert!(timeline.contains("a backup was restored") && !timeline.contains("failed"));
    }
    broker.restart();
    is_recorded(&broker);
}

#[test]
fn a_tenants_client_is_found_by_its_own_id() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let join = |tenant: &str| {
        operator.tenant(tenant);
        operator.tenant_credential(tenant, tenant, &json!({ "userName": tenant }));
        let [mut sensor, mut meter] =
            ["sensor", "meter-1"].map(|id| Client::connect(&broker, &Connect::v5(id).user(tenant)));
        meter.subscribe("t", 1);
        deliver(&mut sensor, &mut meter, "t", 1);
        meter
    };
    let _acme = join("acme");
    await_answer(&broker, &operator, "clientId=meter-1", "$tenant/acme/meter-1 got 1 of 1");
    let _bolt = join("bolt");
    broker.eventually("the topic chooses the tenant", |_| {
        let answer = explain(&operator, "topic=bolt/t&clientId=meter-1");
        answer["summary"] == "$tenant/bolt/meter-1 acknowledged it."
    });
    let notes = await_answer(&broker, &operator, "clientId=meter-1", "")["notes"].to_string();
    assert!(notes.contains("$tenant/acme/meter-1") && notes.contains("$tenant/bolt/meter-1"));
}

//! Sluice explains where a past message went.

mod causes;
mod deliveries;
mod omissions;

use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::scenarios::explain::outcomes as scenarios;
use sluice_harness::scenarios::explain::stage::{SETTINGS, explain};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Client, Connect, Level, Start, Will, wire};

use crate::ctl_command::Ctl;

#[test]
fn every_outcome_is_explained_before_and_after_a_crash() {
    let start = SETTINGS.iter().fold(Start::new(), |start, (name, value)| start.env(name, value));
    let mut broker = start.start();
    let script = scenarios::run(&broker, &broker);
    // This waits for a checkpoint, so that the crash undoes no acknowledgement.
    Operator::login(&broker).delete("/api/client-session/queue?clientId=emptied").ok();
    broker.kill_and_restart();
    script.ask(&broker, true);
}

#[test]
fn a_copy_that_was_in_flight_at_a_crash_is_not_called_acknowledged() {
    let mut broker = operator::setup().start();
    let mut clients =
        [Connect::v5("clean").will(Will::new("w", "gone")), Connect::v5("device").persistent()]
            .map(|connect| Client::connect(&broker, &connect));
    clients.iter_mut().for_each(|client| _ = client.subscribe("t", 1));
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "x", 1);
    clients.iter_mut().for_each(|client| _ = client.expect_publish());
    broker.kill_and_restart();
    let recipients = &explain(&Operator::login(&broker), "topic=t")["recipients"];
    assert_eq!([&recipients[0]["outcome"], &recipients[1]["outcome"]], ["UNKNOWN", "WAITING"]);

    // Because of its Will, the clean session outlasts its subscription for a moment.
    let operator = Operator::login(&broker);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("t", "y", 1);
    let answer = explain(&operator, "topic=t&clientId=clean");
    assert_eq!(answer["outcome"], "SESSION_ENDED", "{answer}");
}

#[test]
fn a_will_that_waits_after_a_crash_is_delayed() {
    let mut broker = operator::setup().start();
    let will = Will::new("state", "gone").delay(900);
    let _client = Client::connect(&broker, &Connect::v5("device").persistent().will(will));
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    broker.eventually("a delay", |_| explain(&operator, "topic=state")["outcome"] == "DELAYED");
}

#[test]
fn the_last_member_of_a_group_was_sent_its_copy() {
    let broker = operator::setup().start();
    let mut member = Client::connect(&broker, &Connect::v5("member"));
    member.subscribe("$share/team/t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.subscribe("t", 0);
    publisher.publish("t", "x", 1);
    member.expect_publish();
    member.disconnect();
    broker.await_dropped("Session ended", 1);
    let summary = &explain(&Operator::login(&broker), "topic=t")["summary"];
    assert_eq!(summary, "2 subscriptions matched at that moment: 1 sent, 1 unacknowledged.");
}

#[test]
fn identical_messages_with_different_outcomes_are_not_confused() {
    let broker = operator::setup().start();
    let mut reader = Client::connect(&broker, &Connect::v5("reader"));
    reader.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.send(&[1, 2].map(|id| wire::publish(Level::V5, QOS_1, "t", id, &[], "x")).concat());
    publisher.expect_acks(AckKind::Puback, [1, 2]);
    reader.expect_publish();
    reader.recv_and_ack();
    reader.ping();
    let operator = Operator::login(&broker);
    broker.eventually("the answer names the twins", |_| {
        let answer = explain(&operator, "topic=t&clientId=reader");
        assert_eq!(answer["outcome"], "UNKNOWN");
        answer["summary"].as_str().unwrap().contains("identical copies")
    });
}

#[test]
fn ctl_and_viewers_get_answers_and_bad_questions_are_refused() {
    let broker = operator::setup().start();
    let mut pump = Client::connect(&broker, &Connect::v5("pump-3"));
    pump.subscribe("plant/+", 1);
    Client::connect(&broker, &Connect::v5("sensor")).publish("plant/7/temp", "21.5", 1);
    let (operator, ctl) = (Operator::login(&broker), Ctl::new(&broker));
    ctl.log_in();
    let text =
        ctl.run(&["explain", "--topic", "plant/7/temp", "--client", "pump-3", "--since", "2h"]);
    assert!(text.contains("message:\nsensor published plant/7/temp at 20"), "{text}");
    assert!(text.contains("pump-3 did not get it: its filter plant/+ nearly matches"), "{text}");

    let message = &explain(&operator, "topic=plant/%23&publisher=sensor")["message"];
    assert_eq!(message["payload"], "21.5");
    let by_id = format!("message={}", message["id"].as_str().unwrap());
    let account = json!({ "username": "viewer", "password": PASSWORD, "role": "VIEWER" });
    operator.post("/api/admin", &account).ok();
    let seen = &explain(&Operator::login_as(&broker, "viewer", PASSWORD), &by_id)["message"];
    assert_eq!((&seen["publisher"], seen.get("payload")), (&json!("sensor"), None));

    for limit in ["publisher=other", "until=1000", "since=18446744073709551615"] {
        let answer = explain(&operator, &format!("topic=plant/7/temp&{limit}"));
        assert_eq!(answer["outcome"], "NO_MESSAGE", "{limit}");
    }
    let ask = |query: &str| operator.get(&format!("/api/messages/explain?{query}"));
    for query in ["", "topic=a/%23/b", "message=x", "topic=a&since=2&until=1", "topic=a&client=b"] {
        ask(query).refused(400);
    }
    operator.request("PUT", "/api/history", Some(r#"{"excludedTopics":["plant/+/+"]}"#)).ok();
    assert_eq!(explain(&operator, "topic=plant/7/temp")["outcome"], "EXCLUDED");
    ask(&by_id).refused(404);
    operator.request("PUT", "/api/history", Some(r#"{"enabled":false}"#)).ok();
    ask("topic=a").refused(409);
}

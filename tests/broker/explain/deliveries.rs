//! Sluice tells which messages of a period a client has missed.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::explain::deliveries;
use sluice_harness::support::{Broker, Client, Connect, Start};

use crate::ctl_command::Ctl;

/// Asks again if the machine was too slow for a whole answer.
fn ask(broker: &Broker, operator: &Operator, query: &str) -> Value {
    let mut answer = Value::Null;
    broker.eventually("the period is read in time", |_| {
        answer = operator.get(&format!("/api/messages/deliveries?{query}")).ok();
        !answer["notes"].to_string().contains("in time")
    });
    answer
}

#[test]
fn the_counts_of_a_period_match_what_clients_received() {
    let settings = deliveries::SETTINGS.iter();
    let start = settings.fold(Start::new(), |start, (name, value)| start.env(name, value));
    deliveries::run(&mut [start.start()]);
}

#[test]
fn a_later_message_hides_no_loss_and_a_partial_answer_says_so() {
    let broker = operator::setup().start();
    let [mut sensor, mut pump] =
        ["sensor", "pump"].map(|id| Client::connect(&broker, &Connect::v5(id)));
    sensor.subscribe("plant/7", 0);
    sensor.publish("plant/7", "lost", 1);
    sensor.expect_publish();
    pump.subscribe("plant/+", 1);
    sensor.publish("plant/7", "found", 1);
    assert_eq!(pump.recv_and_ack().payload(), "found");
    let (operator, ctl) = (Operator::login(&broker), Ctl::new(&broker));
    ctl.log_in();
    let command = ["explain", "--topic", "plant/7", "--client", "pump", "--since", "2h"];
    let mut text = String::new();
    broker.eventually("the acknowledgement is recorded", |_| {
        text = ctl.run(&command);
        text.contains("pump acknowledged it") && !text.contains("cannot tell")
    });
    let headline = "pump got 1 of 2 messages on plant/7; 1 missed. This covers only the last";
    assert!(text.starts_with(headline) && text.contains("it subscribed to plant/+"), "{text}");
    let both: Value =
        serde_json::from_str(&ctl.run(&[&command[..], &["--json"]].concat())).unwrap();
    assert_eq!(
        json!([both["outcome"], both["period"]["complete"]]),
        json!(["ACKNOWLEDGED", false])
    );

    let coverage = |query: &str| {
        let answer = ask(&broker, &operator, &format!("clientId=pump&{query}"));
        (answer["counts"]["total"].as_u64().unwrap(), answer["complete"] == true)
    };
    assert_eq!(coverage("publisher=sensor"), (2, true));
    assert_eq!(coverage("publisher=other"), (0, true));
    assert_eq!(coverage("since=18446744073709551615"), (0, true));
    assert_eq!(coverage("since=1&until=1000"), (0, false));
    assert_eq!(coverage("until=1000"), (0, false));
    operator.request("PUT", "/api/history", Some(r#"{"excludedTopics":["plant/8"]}"#)).ok();
    assert_eq!(coverage("topic=plant/%23"), (2, false));
    for query in ["topic=a", "clientId=", "clientId=a&topic=%23/b", "clientId=a&since=2&until=1"] {
        operator.get(&format!("/api/messages/deliveries?{query}")).refused(400);
    }
    operator.request("PUT", "/api/history", Some(r#"{"enabled":false}"#)).ok();
    operator.get("/api/messages/deliveries?clientId=pump").refused(409);
}

mod long {
    use sluice_harness::support::{Level, wire};

    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn a_period_that_does_not_fit_into_memory_is_counted_exactly() {
        let broker = operator::setup().start();
        let [mut sensor, mut pump] =
            ["sensor", "pump"].map(|id| Client::connect(&broker, &Connect::v5(id)));
        sensor.subscribe("routed", 0);
        let mut publish = |count| {
            sensor.send(&wire::publish(Level::V5, 0, "t", 0, &[], "x").repeat(count));
            sensor.publish("routed", "", 0);
            sensor.expect_publish();
        };
        for count in [1; 5].into_iter().chain([500; 50]) {
            publish(count);
            pump.subscribe("t", 0);
            pump.unsubscribe(&[b"t"]);
            // Gaps whose causes have the same times would be one.
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        let operator = Operator::login(&broker);
        broker.eventually("the timeline says that it leaves out subscriptions", |broker| {
            ask(broker, &operator, "clientId=pump")["summary"]
                .to_string()
                .contains("may be missing")
        });
        // The events may have arrived between two parts of that answer, which then differ in a cause.
        let answer = ask(&broker, &operator, "clientId=pump");
        assert_eq!(
            answer["summary"],
            "pump got 0 of 25005 messages on t; 25005 missed. Denied subscriptions may be missing."
        );
        let counts = answer["gaps"].as_array().unwrap().iter().map(|gap| gap["count"].as_u64());
        assert_eq!(Vec::from_iter(counts), [Some(500); 50]);
        assert!(answer["notes"].to_string().contains("with 5 messages"), "{}", answer["notes"]);
    }
}

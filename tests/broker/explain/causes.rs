//! An explanation names the real cause.

use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::explain::causes;
use sluice_harness::scenarios::explain::stage::{SETTINGS, explain};
use sluice_harness::support::{Broker, Client, Connect, Start};

#[test]
fn answers_name_the_cause() {
    let start = SETTINGS.iter().fold(Start::new(), |start, (name, value)| start.env(name, value));
    let broker = causes::WARNINGS.into_iter().fold(start, Start::allow_log).start();
    causes::run(&broker, &broker);
}

#[test]
fn a_restart_is_named_as_the_end_of_a_clean_session() {
    let mut broker = operator::setup().start();
    for (id, restart, words) in [
        ("stopped", Broker::restart as fn(&mut Broker), "after its node shut down"),
        ("crashed", Broker::kill_and_restart, "after its node failed"),
    ] {
        let mut client = Client::connect(&broker, &Connect::v5(id));
        client.subscribe("t", 1);
        // This makes the subscription durable.
        client.publish("other", "x", 1);
        restart(&mut broker);
        let operator = Operator::login(&broker);
        let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
        broker.eventually(words, |_| {
            publisher.publish("t", "x", 1);
            let answer = explain(&operator, &format!("topic=t&clientId={id}"));
            answer["summary"].as_str().unwrap().contains(words)
        });
    }
}

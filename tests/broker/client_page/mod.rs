//! Everything that the page of a client shows and does: its timeline, counters, Will and queue.

use std::io::{Read, Write};

use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::scenarios::client_page as scenarios;
use sluice_harness::scenarios::client_page::{column, events};
use sluice_harness::support::{Broker, Client, Connect, Transport, Will};

use crate::authentication::refused;
use crate::ctl_command::Ctl;
use crate::listeners::Listeners;

fn start() -> (Broker, Operator) {
    let broker = operator::setup_basic().allow_log("the Will topic is not allowed").start();
    scenarios::create_users(&broker);
    let operator = Operator::login(&broker);
    (broker, operator)
}

#[test]
fn a_client_has_a_timeline_counters_and_a_will() {
    let (broker, operator) = start();
    scenarios::timeline_and_details(&broker, &operator);
    assert!(broker.log().contains("subscription denied"));
}

#[test]
fn a_queue_can_be_read_and_emptied() {
    let (broker, operator) = start();
    for user in ["dev", "app"] {
        scenarios::emptying_a_queue(&broker, &operator, user);
        scenarios::emptying_a_long_queue(&broker, &operator, user);
    }
    broker.await_dropped("Queue emptied", 2 * (4 + 4500));
    let viewer = json!({ "username": "viewer", "password": PASSWORD, "role": "VIEWER" });
    operator.post("/api/admin", &viewer).ok();
    let viewer = Operator::login_as(&broker, "viewer", PASSWORD);
    for method in ["GET", "DELETE"] {
        viewer.request(method, "/api/client-session/queue?clientId=dev", None).refused(403);
    }
}

#[test]
fn ctl_finds_the_largest_backlog_and_a_crash_does_not_undo_its_deletion() {
    let (mut broker, operator) = start();
    scenarios::sorting_by_backlog(&broker, &operator);
    let ctl = Ctl::new(&broker);
    ctl.run(&[
        "login",
        "--url",
        &format!("http://{}", broker.http_address()),
        "--password",
        PASSWORD,
    ]);
    assert!(ctl.run(&["clients", "list", "--by-backlog", "-n", "1"]).contains("s-many"));
    assert_eq!(ctl.run(&["clients", "queue", "s-many"]).matches("publisher").count(), 4);
    assert_eq!(ctl.run(&["clients", "empty-queue", "s-many"]), "messages deleted: 4\n");
    broker.kill_and_restart();
    let mut client = Client::connect(&broker, &Connect::v5("s-many").user("dev").persistent());
    client.publish("s-many", "new", 1);
    assert_eq!(client.recv_and_ack().payload(), "new");
}

#[test]
fn the_clients_that_a_change_disconnects_are_counted() {
    let (broker, operator) = start();
    scenarios::counting_affected_clients(&[broker], &operator);
}

#[test]
fn drops_and_charts_survive_a_restart() {
    scenarios::drops_and_charts_after_a_restart(&mut start().0);
}

#[test]
fn refusals_with_the_same_code_name_their_causes() {
    let (broker, operator) = start();
    let _owner = Client::connect(&broker, &Connect::v5("c").user("dev"));
    refused(&broker, &Connect::v5("c").user("meter").will(Will::new("x", "gone")), 0x87);
    refused(&broker, &Connect::v5("c").user("meter"), 0x87);
    let expected = json!([
        "not authorized: the Will topic \"x\" is not allowed: the client's topic rules deny it",
        "not authorized: the session with this client ID belongs to another user",
    ]);
    assert_eq!(column(&events(&broker, &operator, "type=REFUSED", 2), "/reason"), expected);
}

#[test]
fn one_client_cannot_flood_the_history_with_subscriptions() {
    let (broker, operator) = start();
    let mut client = Client::connect(&broker, &Connect::v5("busy").user("dev"));
    let names: Vec<String> = (0..300).map(|number| number.to_string()).collect();
    let filters: Vec<_> = names.iter().map(|name| (name.as_bytes(), 0)).collect();
    client.subscribe_with(&filters, &[]);
    client.disconnect();
    let all = events(&broker, &operator, "clientId=busy", 53);
    assert_eq!(all["data"][51]["type"], "EVENTS_OMITTED");
}

#[test]
fn a_repeated_tls_failure_is_recorded_once() {
    let listeners = Listeners::start(operator::setup());
    let broker = &listeners.broker;
    for _ in 0..2 {
        let mut socket = listeners.socket(Transport::Tls);
        socket.write_all(&Connect::v5("without-tls").bytes()).unwrap();
        drop(socket.read_to_end(&mut Vec::new()));
    }
    let _last = Client::connect(broker, &Connect::v5("last"));
    let operator = Operator::login(broker);
    let all = events(broker, &operator, "address=127.0.0.1", 2);
    assert!(all.to_string().contains("CONNECTED"), "{all}");
    let failures = events(broker, &operator, "type=TLS_FAILED", 1);
    assert_eq!(column(&failures, "/reason"), json!(["the client sent MQTT without TLS"]));
    events(broker, &operator, "address=127.0.0.2", 0);
}

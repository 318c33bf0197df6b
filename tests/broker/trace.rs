//! With `RUST_LOG=sluice=trace`, the log shows every step of a message that ARCHITECTURE.md lists.

use std::time::{Duration, Instant};

use sluice_harness::support::{Broker, Client, Connect, Start};

/// The log lines of the steps, with their numbers.
fn steps(log: &str) -> Vec<(u32, &str)> {
    let number = |line: &str| {
        let (_, rest) = line.split_once("step=")?;
        rest.split(' ').next()?.parse().ok()
    };
    log.lines().filter_map(|line| Some((number(line)?, line))).collect()
}

/// The value of a field in a log line.
fn field<'a>(line: &'a str, name: &str) -> &'a str {
    let (_, rest) = line.split_once(&format!(" {name}=")).unwrap_or_else(|| panic!("{line}"));
    rest.split(' ').next().unwrap()
}

/// The index of the first line at or after `from` that logs this step and contains all strings in
/// `fragments`.
#[track_caller]
fn next(log: &[(u32, &str)], from: usize, step: u32, fragments: &[&str]) -> usize {
    let is_match =
        |line: &(u32, &str)| line.0 == step && fragments.iter().all(|text| line.1.contains(text));
    let found = log[from..].iter().position(is_match);
    from + found.unwrap_or_else(|| panic!("no step {step} with {fragments:?} after line {from}"))
}

#[track_caller]
fn await_step(broker: &Broker, step: u32) -> String {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let log = broker.log();
        if steps(&log).iter().any(|(number, _)| *number == step) {
            return log;
        }
        assert!(Instant::now() < deadline, "no step {step}:\n{log}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The log shows the steps of a QoS 1 message to a persistent subscriber, in order.
#[test]
fn the_trace_log_shows_every_step_of_a_message() {
    let broker = Start::new().env("RUST_LOG", "sluice=trace").start();
    let mut subscriber = Client::connect(&broker, &Connect::v5("subscriber").persistent());
    subscriber.subscribe("one/message", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("one/message", "m", 1);
    let received = subscriber.recv_and_ack();
    assert_eq!(received.payload(), "m");
    let log = await_step(&broker, 12);
    let log = steps(&log);
    let (publisher_field, subscriber_field, topic) =
        ("client=publisher", "client=subscriber", "topic=\"one/message\"");
    let mut line = next(&log, 0, 1, &["peer=tcp:127.0.0.1"]);
    line = next(&log, line, 2, &[publisher_field]);
    line = next(&log, line, 3, &[publisher_field, "packet=\"PUBLISH\""]);
    line = next(&log, line, 4, &[publisher_field, topic]);
    line = next(&log, line, 5, &[publisher_field, "messages=1"]);
    let append_id = format!("append_id={}", field(log[line].1, "append_id"));
    line = next(&log, line, 6, &["durable=true"]);
    let written = line;
    line = next(&log, line, 7, &[publisher_field, &append_id]);
    line = next(&log, line, 8, &[publisher_field, topic, "copies=1"]);
    assert_eq!(field(log[line].1, "position"), field(log[written].1, "position"));
    line = next(&log, line, 9, &["queue=\"client subscriber\"", "copies=1"]);
    line = next(&log, line, 10, &[subscriber_field, topic, "qos=1", "dup=false"]);
    line = next(&log, line, 11, &[subscriber_field]);
    next(&log, line, 12, &[subscriber_field, "acks=1", "done=1"]);
}

#[test]
fn the_info_log_shows_no_message_steps() {
    let broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.subscribe("t", 1);
    client.publish("t", "m", 1);
    client.recv_and_ack();
    client.ping();
    assert_eq!(steps(&broker.log()).len(), 0);
}

//! PAR-7: every numeric setting works at 0, 1 and `u64::MAX`, or aborts startup with exit
//! code 2 and a message that contains its name.

use std::time::Duration;

use sluice_harness::support::wire::{QOS_0, QOS_1};
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start, wire};

/// Returns the environment variable and the last part of the YAML key for each numeric setting in
/// `config/sluice.yml`.
fn numeric_settings() -> Vec<(String, String)> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/config/sluice.yml");
    let file = std::fs::read_to_string(path).unwrap();
    let setting = |line: &str| {
        let (key, value) = line.trim().split_once(": \"${")?;
        let (name, default) = value.strip_suffix("}\"")?.split_once(':')?;
        let is_numeric = default == "auto" || default.parse::<u64>().is_ok();
        // The tests choose the ports themselves.
        (is_numeric && !name.ends_with("_PORT")).then(|| (name.to_owned(), key.to_owned()))
    };
    let settings: Vec<(String, String)> = file.lines().filter_map(setting).collect();
    assert!(settings.len() > 30, "only {} numeric settings in {path}", settings.len());
    settings
}

fn each_setting_at(value: &str) {
    for (name, key) in numeric_settings() {
        let start = Start::new().env(&name, value).allow_log(&key).allow_log(&name);
        match start.try_start() {
            Ok(mut broker) => exchange_messages(&mut broker, &name, value),
            Err((status, log)) => {
                assert_eq!(status.code(), Some(2), "{name}={value}: {status}\n{log}");
                let is_named = log.contains(&name) || log.contains(&key);
                assert!(is_named, "{name}={value}: the error does not contain the name:\n{log}");
            }
        }
    }
}

/// Sends a message at QoS 0 and one at QoS 1. The setting may prevent their delivery, but the
/// broker must not crash.
fn exchange_messages(broker: &mut Broker, name: &str, value: &str) {
    let mut client = Client::open(broker, Level::V5);
    client.try_send(&Connect::v5("client").keep_alive(60).bytes());
    let packet = client.recv_within(Duration::from_secs(5));
    if matches!(packet, Some(Packet::Connack { code: 0, .. })) {
        client.try_send(&wire::subscribe(Level::V5, 1, &[], &[(b"a/b", 1)]));
        client.try_send(&wire::publish(Level::V5, QOS_0, "a/b", 0, &[], "0"));
        client.try_send(&wire::publish(Level::V5, QOS_1, "a/b", 9, &[], "1"));
        client.try_send(&wire::DISCONNECT);
        client.expect_close();
    }
    assert!(broker.is_running(), "{name}={value}: the broker crashed");
}

#[test]
fn every_setting_at_0_works_or_is_named_in_an_error() {
    each_setting_at("0");
}

#[test]
fn every_setting_at_1_works_or_is_named_in_an_error() {
    each_setting_at("1");
}

#[test]
fn every_setting_at_its_maximum_works_or_is_named_in_an_error() {
    each_setting_at("18446744073709551615");
}

//! INT-6: both ends of a bridge retain the same messages.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use sluice_harness::support::wire::{QOS_0, QOS_1, RETAIN};
use sluice_harness::support::{Client, Connect, Level, Packet, free_port, parse, prop};

use super::setup::{Site, mosquitto, mosquitto_with};

/// The subscriptions with which the bridge's marker counts to 1 and to 2.
const FIRST_MARKER: &str = "sluice-marker/1";
const SECOND_MARKER: &str = "sluice-marker/2";

/// Waits until the retained messages below `t/` are these, written as `name=payload`.
fn await_retained(site: &Site, client: &mut Client, expected: &str) {
    let expected: BTreeSet<_> = expected.split(' ').map(|pair| format!("t/{pair}")).collect();
    site.broker.eventually(&format!("the broker retains {expected:?}"), |_| {
        client.subscribe("t/#", 0);
        let messages = client.drain(Duration::from_millis(100));
        let retained = messages.iter().filter(|message| message.retain);
        expected == retained.map(|m| format!("{}={}", m.topic(), m.payload())).collect()
    });
}

fn changes_during_a_pause_reach_both_brokers(version: u8) {
    let port = free_port();
    let mosquitto = mosquitto(port);
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    let mut site = Site::start();
    let mut local = site.client("local");
    for name in ["a", "b", "c", "d", "e"] {
        remote.retain(format!("t/{name}"), "1");
    }
    local.retain("t/f", "1");
    let topics = json!([{"pattern": "t/#", "direction": "both"}]);
    site.bridge(port, json!({"mqttVersion": version, "syncDeletions": true, "topics": topics}));
    for client in [&mut local, &mut remote] {
        await_retained(&site, client, "a=1 b=1 c=1 d=1 e=1 f=1");
    }

    site.pause();
    // Mosquitto does not queue these two, because they have QoS 0.
    remote.publish_with("t/a", "remote", RETAIN, &[]);
    remote.publish_with("t/b", "", RETAIN, &[]);
    local.retain("t/c", "local");
    local.retain("t/d", "");
    remote.retain("t/e", "remote");
    local.retain("t/e", "local");
    site.resume();
    for client in [&mut local, &mut remote] {
        await_retained(&site, client, "a=remote c=local e=local f=1");
    }
    site.await_text("notices", "t/a");
    assert!(!site.status("notices").to_string().contains("t/f"));
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn changes_during_a_pause_reach_both_brokers_with_mqtt_5() {
    changes_during_a_pause_reach_both_brokers(5);
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn changes_during_a_pause_reach_both_brokers_with_mqtt_3_1_1() {
    changes_during_a_pause_reach_both_brokers(4);
}

/// The retained payloads below `t/`, by topic.
fn retained(client: &mut Client) -> BTreeMap<String, String> {
    client.subscribe("t/#", 0);
    client.unsubscribe(&[b"t/#"]);
    let messages = client.drain(Duration::from_millis(100));
    messages.iter().filter(|it| it.retain).map(|it| (it.topic(), it.payload())).collect()
}

/// Each side sets or deletes a topic twice, in every combination.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn both_brokers_agree_after_every_kind_of_conflict() {
    let port = free_port();
    let mosquitto = mosquitto_with(port, "max_queued_messages 10000");
    let mut site = Site::start();
    let mut writers = [site.client("writer"), mosquitto.connect(&Connect::v5("writer"))];
    let mut readers = [site.client("reader"), mosquitto.connect(&Connect::v5("reader"))];
    site.bridge(
        port,
        json!({"mqttVersion": 5, "topics": [{"pattern": "t/#", "direction": "both"}]}),
    );
    let mut await_agreement = |writers: &mut [Client; 2], site: &Site, round: &str| {
        let marks = ["t/local", "t/remote"];
        writers.iter_mut().zip(marks).for_each(|(writer, mark)| _ = writer.retain(mark, round));
        site.broker.eventually(&format!("the brokers agree after round {round}"), |_| {
            let [local, remote] = readers.each_mut().map(retained);
            local == remote
                && marks.iter().all(|mark| local.get(*mark).is_some_and(|it| it == round))
        });
    };
    await_agreement(&mut writers, &site, "start");
    for (round, is_paused) in [true, false, false, false].into_iter().enumerate() {
        if is_paused {
            site.pause();
        }
        thread::scope(|scope| {
            for (side, writer) in writers.iter_mut().enumerate() {
                scope.spawn(move || {
                    for (topic, step) in (0..160).flat_map(|topic| [(topic, 0), (topic, 1)]) {
                        let is_deletion = topic >> (2 * side + step) & 1 == 1;
                        let value = format!("{round}.{side}.{step}");
                        let payload = if is_deletion { "" } else { &value };
                        writer.retain(format!("t/{topic}"), payload);
                    }
                });
            }
        });
        if is_paused {
            site.resume();
        }
        await_agreement(&mut writers, &site, &round.to_string());
        // The next round begins after the replay, which would repair differences.
        thread::sleep(Duration::from_secs(if is_paused { 4 } else { 0 }));
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_broker_that_has_lost_its_state_gets_the_retained_messages_again() {
    let port = free_port();
    let first = mosquitto(port);
    let mut remote = first.connect(&Connect::v5("remote"));
    remote.retain("t/both", "1");
    remote.retain("t/in", "1");
    let mut site = Site::start();
    let mut local = site.client("local");
    local.retain("t/out", "1");
    let topics =
        ["in", "out", "both"].map(|d| json!({"pattern": format!("t/{d}"), "direction": d}));
    site.bridge(port, json!({"topics": topics}));
    for client in [&mut local, &mut remote] {
        await_retained(&site, client, "both=1 in=1 out=1");
    }
    drop(first);
    let second = mosquitto(port);
    await_retained(&site, &mut second.connect(&Connect::v5("remote")), "both=1 out=1");
    await_retained(&site, &mut local, "both=1 in=1 out=1");
}

/// Mosquitto drops the retained messages that do not fit into the bridge's queue.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn an_incomplete_replay_deletes_only_what_the_other_broker_has_deleted() {
    let port = free_port();
    let mosquitto = mosquitto_with(port, "max_queued_messages 5");
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    let mut site = Site::start();
    let mut local = site.client("local");
    local.subscribe("t/#", 0);
    site.bridge(
        port,
        json!({"mqttVersion": 4, "syncDeletions": true, "receiveTopicFilters": ["t/#"]}),
    );
    for number in 0..50 {
        remote.retain(format!("t/{number}"), "1");
        local.recv_and_ack();
    }
    site.pause();
    remote.publish_with("t/0", "", RETAIN, &[]);
    remote.ping();
    site.resume();
    let remaining: Vec<_> = (1..50).map(|number| format!("{number}=1")).collect();
    await_retained(&site, &mut local, &remaining.join(" "));
}

/// After a power cut, the other broker likewise has the session, but lacks its newest messages.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_bridge_infers_no_deletions_by_default() {
    let port = free_port();
    let mosquitto = mosquitto(port);
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    remote.retain("t/old", "1");
    remote.retain("t/remote", "1");
    let mut site = Site::start();
    let mut local = site.client("local");
    local.retain("t/local", "1");
    site.bridge(port, json!({"topics": [{"pattern": "t/#", "direction": "both"}]}));
    await_retained(&site, &mut remote, "local=1 old=1 remote=1");
    await_retained(&site, &mut local, "local=1 old=1 remote=1");
    site.pause();
    for topic in ["t/local", "t/remote"] {
        remote.publish_with(topic, "", RETAIN, &[]);
    }
    remote.ping();
    site.resume();
    for client in [&mut remote, &mut local] {
        await_retained(&site, client, "local=1 old=1 remote=1");
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn an_outdated_message_of_the_bridge_itself_is_replaced() {
    let port = free_port();
    let mosquitto = mosquitto(port);
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    // The user property with which the bridge would have sent it.
    remote.publish_with("t/mode", "old", RETAIN, b"\x26\0\x0dsluice-bridge\0\x04site");
    remote.ping();
    let mut site = Site::start();
    let mut local = site.client("local");
    local.retain("t/mode", "new");
    await_retained(&site, &mut local, "mode=new");
    let topics = json!([{"pattern": "t/#", "direction": "both"}]);
    site.bridge(port, json!({"mqttVersion": 5, "topics": topics}));
    for client in [&mut remote, &mut local] {
        await_retained(&site, client, "mode=new");
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_rollback_to_a_message_of_the_bridge_does_not_replace_a_newer_received_one() {
    let (mut site, port) = (Site::start(), free_port());
    let first = mosquitto(port);
    let mut remote = first.connect(&Connect::v5("remote"));
    remote.retain("t/mode", "initial");
    let mut local = site.client("local");
    site.bridge(port, json!({"topics": [{"pattern": "t/#", "direction": "both"}]}));
    await_retained(&site, &mut local, "mode=initial");
    remote.subscribe("t/mode", 0);
    local.retain("t/mode", "old");
    let old = std::iter::repeat_with(|| remote.recv_and_ack()).find(|m| m.payload() == "old");
    site.await_count("sent", 1);
    remote.retain("t/mode", "new");
    await_retained(&site, &mut local, "mode=new");

    site.broker.pause();
    drop(first);
    let second = mosquitto(port);
    let mut remote = second.connect(&Connect::v5("remote"));
    let properties = old.unwrap().properties.user().into_iter();
    let properties = Vec::from_iter(properties.flat_map(|(name, value)| prop::user(name, value)));
    remote.publish_with("t/mode", "old", RETAIN, &properties);
    remote.ping();
    site.broker.resume();
    for client in [&mut remote, &mut local] {
        await_retained(&site, client, "mode=new");
    }
}

/// Mosquitto lets the bridge use only its own topics. `qos` has the flags of the old values.
fn a_crash_of_the_other_broker_brings_no_older_value_back(version: u8, qos: u8) {
    const NO_LOCAL: u8 = 0x04;
    let (mut site, port) = (Site::start(), free_port());
    let folder = site.broker.folder().to_owned();
    std::fs::write(folder.join("acl"), "topic t/#\ntopic down/#\n").unwrap();
    let (path, log) = (folder.display(), site.log_settings());
    let settings =
        format!("acl_file {path}/acl\npersistence true\npersistence_location {path}/\n{log}");
    let mut mosquitto = mosquitto_with(port, &settings);
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    let mut local = site.client("local");
    local.subscribe("#", 1 | NO_LOCAL);
    for topic in ["t/door", "t/alarm", "down/door"] {
        remote.publish_with(topic, "open", qos | RETAIN, &[]);
    }
    remote.ping();
    let topics = json!([
        {"pattern": "t/#", "direction": "both"}, {"pattern": "down/#", "direction": "in"},
    ]);
    site.bridge(port, json!({"mqttVersion": version, "topics": topics}));
    assert_eq!([(); 3].map(|()| local.recv_and_ack().payload()), ["open"; 3]);
    // The bridge's acknowledgements precede this message, so the snapshot has an empty queue.
    site.await_count("received", 3);
    local.publish("t/ping", "1", 0);
    site.await_count("sent", 1);
    if version == 5 {
        site.await_subscribed(FIRST_MARKER, 1);
    }
    mosquitto.save();
    site.broker.eventually("Mosquitto has saved", |_| folder.join("mosquitto.db").exists());

    local.retain("t/door", "closed");
    local.retain("t/alarm", "");
    site.await_count("sent", 3);
    if version == 5 {
        site.await_subscribed(SECOND_MARKER, 1);
    }
    remote.retain("down/door", "closed");
    assert_eq!(local.recv_and_ack().payload(), "closed");
    mosquitto.kill_and_restart();
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    await_retained(&site, &mut remote, "door=closed");
    remote.publish("down/end", "1", 0);
    assert_eq!(local.recv_and_ack().topic(), "down/end");

    // An earlier value is new if a client has published it again, even if it was not queued.
    site.pause();
    remote.publish_with("t/door", "open", RETAIN, &[]);
    remote.retain("t/alarm", "open");
    site.resume();
    await_retained(&site, &mut site.client("reader"), "alarm=open door=open");

    // Mosquitto still retains the old value of a topic that the bridge only receives.
    remote.publish("down/end", "2", 1);
    while local.recv_and_ack().payload() != "2" {}
    let mut reader = site.client("last");
    reader.subscribe("down/door", 0);
    assert_eq!(reader.recv_and_ack().payload(), "closed");
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_crash_of_the_other_broker_brings_no_older_value_back_with_mqtt_5() {
    a_crash_of_the_other_broker_brings_no_older_value_back(5, QOS_1);
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_crash_of_the_other_broker_brings_no_older_value_back_at_qos_0() {
    a_crash_of_the_other_broker_brings_no_older_value_back(5, QOS_0);
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_crash_of_the_other_broker_brings_no_older_value_back_with_mqtt_3_1_1() {
    a_crash_of_the_other_broker_brings_no_older_value_back(4, QOS_1);
}

/// The bridge only receives `t/#`, so Mosquitto keeps the values to which it has returned.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn an_old_value_stays_old_after_a_restart_of_sluice() {
    for version in [5, 4] {
        let (mut site, port) = (Site::start(), free_port());
        let folder = site.broker.folder().to_owned();
        let (path, log) = (folder.display(), site.log_settings());
        let settings = format!("persistence true\npersistence_location {path}/\n{log}");
        let mut mosquitto = mosquitto_with(port, &settings);
        let mut remote = mosquitto.connect(&Connect::v5("remote"));
        let mut local = site.client("local");
        remote.retain("t/door", "v1");
        remote.retain("t/alarm", "v1");
        let topics = json!([
            {"pattern": "t/#", "direction": "in"}, {"pattern": "up/#", "direction": "out"},
        ]);
        site.bridge(port, json!({"mqttVersion": version, "topics": topics}));
        // The bridge's acknowledgements precede this message, so the snapshot has an empty queue.
        site.await_count("received", 2);
        local.publish("up/ping", "1", 0);
        site.await_count("sent", 1);
        if version == 5 {
            site.await_subscribed(FIRST_MARKER, 1);
        }
        mosquitto.save();
        site.broker.eventually("Mosquitto has saved", |_| folder.join("mosquitto.db").exists());
        remote.retain("t/door", "v2");
        if version == 5 {
            site.await_subscribed(SECOND_MARKER, 1);
        }
        remote.retain("t/alarm", "");
        await_retained(&site, &mut local, "door=v2");

        site.pause();
        mosquitto.kill_and_restart();
        let mut remote = mosquitto.connect(&Connect::v5("remote"));
        // Mosquitto does not queue such a message, and replays it last.
        remote.publish_with("t/crash", "1", RETAIN, &[]);
        remote.ping();
        site.resume();
        await_retained(&site, &mut local, "crash=1 door=v2");

        site.broker.stop();
        remote.publish_with("t/restart", "1", RETAIN, &[]);
        remote.ping();
        site.broker.start_again();
        let mut local = site.client("local");
        await_retained(&site, &mut local, "crash=1 door=v2 restart=1");

        remote.retain("t/door", "v1");
        remote.retain("t/alarm", "v1");
        await_retained(&site, &mut local, "alarm=v1 crash=1 door=v1 restart=1");
    }
}

/// Nothing has gone back after a pause. After a restart without the session, nothing shows it.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn an_old_value_that_is_set_again_at_qos_0_wins() {
    for loses_session in [false, true] {
        let (mut site, port) = (Site::start(), free_port());
        let mut mosquitto = mosquitto_with(port, &site.log_settings());
        let mut remote = mosquitto.connect(&Connect::v5("remote"));
        remote.publish_with("t/door", "open", RETAIN, &[]);
        remote.ping();
        site.bridge(port, json!({"topics": [{"pattern": "t/#", "direction": "both"}]}));
        site.await_subscribed(FIRST_MARKER, 1);
        let mut local = site.client("local");
        await_retained(&site, &mut local, "door=open");
        local.retain("t/door", "closed");
        site.await_count("sent", 1);
        site.await_subscribed(SECOND_MARKER, 1);
        // This follows the echo, so the pause leaves nothing unacknowledged.
        remote.retain("t/end", "1");
        await_retained(&site, &mut local, "door=closed end=1");

        site.pause();
        if loses_session {
            mosquitto.kill_and_restart();
            remote = mosquitto.connect(&Connect::v5("remote"));
            remote.retain("t/end", "1");
        }
        remote.publish_with("t/door", "open", RETAIN, &[]);
        remote.ping();
        site.resume();
        for client in [&mut local, &mut remote] {
            await_retained(&site, client, "door=open end=1");
        }
    }
}

/// Returns the port of a proxy for an MQTT 3.1.1 broker, which behaves as in [`pause_messages`].
fn slow_proxy(port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own_port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for mut bridge in listener.incoming().map_while(Result::ok) {
            let Ok(mut broker) = TcpStream::connect(("127.0.0.1", port)) else { return };
            let (from, to) = (broker.try_clone().unwrap(), bridge.try_clone().unwrap());
            thread::spawn(move || pause_messages(from, to));
            thread::spawn(move || {
                drop(std::io::copy(&mut bridge, &mut broker));
                broker.shutdown(Shutdown::Both)
            });
        }
    });
    own_port
}

/// In a resumed session, messages pause after the first one. All other packets pass.
fn pause_messages(mut from: TcpStream, mut to: TcpStream) -> Option<()> {
    from.set_read_timeout(Some(Duration::from_millis(50))).ok()?;
    let (mut unread, mut held, mut chunk) = (Vec::new(), Vec::new(), [0; 1024]);
    let (mut until, mut messages) = (Instant::now(), 0);
    loop {
        match from.read(&mut chunk) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Ok(0) | Err(_) => return None,
            Ok(count) => unread.extend_from_slice(&chunk[..count]),
        }
        while let Some((packet, length)) = parse(Level::V311, &unread).unwrap() {
            let bytes: Vec<u8> = unread.drain(..length).collect();
            if matches!(packet, Packet::Connack { session_present: true, .. }) {
                until += Duration::from_secs(3);
            }
            let is_message = matches!(packet, Packet::Publish(_));
            messages += usize::from(is_message);
            if is_message && messages > 1 {
                held.extend(bytes)
            } else {
                to.write_all(&bytes).ok()?
            }
        }
        if Instant::now() >= until {
            to.write_all(&std::mem::take(&mut held)).ok()?;
        }
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_retained_message_that_is_only_late_is_not_deleted() {
    let port = free_port();
    let mosquitto = mosquitto(port);
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    let mut site = Site::start();
    let mut local = site.client("local");
    for name in ["a", "b", "c"] {
        remote.retain(format!("t/{name}"), "1");
    }
    let topics = json!([{"pattern": "t/#", "direction": "in"}]);
    site.bridge(
        slow_proxy(port),
        json!({"mqttVersion": 4, "syncDeletions": true, "topics": topics}),
    );
    await_retained(&site, &mut local, "a=1 b=1 c=1");
    site.pause();
    remote.publish_with("t/c", "", RETAIN, &[]);
    remote.ping();
    site.resume();
    let mut messages = std::iter::repeat_with(|| local.recv_and_ack());
    assert_eq!(messages.find(|message| message.payload.is_empty()).unwrap().topic(), "t/c");
    local.expect_silence(Duration::from_millis(200));
}

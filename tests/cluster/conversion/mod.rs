//! STO-14: a cluster converts the data that earlier releases have stored in Kafka and Redis.
//!
//! `tests/data/stored` has recordings of a stopped and of a killed cluster. To record another
//! release, run `stored_clusters` with the variables of `sluice_harness::support::releases`.
//!
//! CI leaves out the module `long`, which `tests/run cluster-long` runs. `tests/run upgrade`
//! converts a cluster that is running.

mod check;
mod fill;
mod long;
mod recording;
mod stored_clusters;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use redis::Commands;
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::SubscriptionRow;
use sluice_storage::Table;
use tempfile::NamedTempFile;

use self::check::check;
pub(crate) use self::fill::past_clock;
use sluice_harness::services::services;
use sluice_harness::support::{Broker, Client, Connect, Start, TIMEOUT, free_port, releases};

use self::fill::{End, node};
use self::recording::{LOG_TOPIC, Record, Recording, Site};

const CONVERTED: &str = "converted the data of the previous release";
/// Kinds of records in data format 1.
const PUBLISHES: u8 = 1;
const ROWS: u8 = 3;
const MEMBERSHIP: u8 = 7;
const RETAINED: u8 = 8;

fn file(release: &str, end: End) -> PathBuf {
    releases::folder().join(release).join(end.file_name())
}

fn load(release: &str, end: End) -> (Site, Recording) {
    let (site, recording) = (Site::new(services()), Recording::read(&file(release, end)));
    site.load(&recording);
    (site, recording)
}

/// The keys of old queues: a hash tag of 22 characters, and a letter.
fn old_keys(site: &Site, letters: &str) -> Vec<String> {
    site.key_names(&format!("{{{}}}[{letters}]", "?".repeat(22)))
}

/// The last record of a kind whose value contains a text.
fn old_record(recording: &Recording, kind: u8, text: &str) -> Record {
    let is_wanted = |record: &&Record| {
        let value = String::from_utf8_lossy(record.value.as_deref().unwrap());
        record.headers[0].1[1] == kind && value.contains(text)
    };
    recording.log().iter().rfind(is_wanted).unwrap().clone()
}

fn is_sealed(site: &Site) -> bool {
    let is_format_2 = |record: &Record| record.key.as_deref() == Some(b"format/2");
    site.records("tbmq.sys.state", 1).iter().any(is_format_2)
        || site.records(LOG_TOPIC, 1).iter().any(|record| record.headers[0].1[0] != 1)
}

fn start_together(site: &Site) -> [Broker; 3] {
    scope(|scope| {
        let threads = ["a", "b", "c"].map(|name| scope.spawn(move || node(site, name).start()));
        threads.map(|thread| thread.join().unwrap())
    })
}

/// Starts a node that aborts at a fail point, which is given with its number of hits.
#[track_caller]
fn abort_at(start: Start, point: &str) {
    let trigger = NamedTempFile::new().unwrap();
    let setting = format!("conversion.{point}:{}", trigger.path().display());
    let Err((status, log)) = start.env("SLUICE_FAIL_POINT", setting).try_start() else {
        panic!("the node did not reach {point}");
    };
    assert_eq!(status.code(), None, "{point}: {log}");
}

fn three_nodes_convert(release: &str, end: End) {
    let (site, _) = load(release, end);
    assert!(!old_keys(&site, "p").is_empty(), "the recording has no spilled entries");
    let nodes = start_together(&site);
    assert_eq!(old_keys(&site, "mlpi"), [""; 0]);
    check(&nodes);
    assert_eq!(nodes.iter().filter(|node| node.log().contains(CONVERTED)).count(), 1);
}

#[test]
fn three_nodes_that_start_at_once_convert_a_killed_cluster() {
    three_nodes_convert("e96d0f33", End::Killed);
}

/// Each attempt finds what all earlier ones have left behind.
fn abort_at_each_step(release: &str) {
    let (site, _) = load(release, End::Killed);
    let before_the_switch = [
        "recorded:1",
        "sealed:1",
        "fenced:1",
        "frozen:1",
        "appended:2",
        "payload:5",
        "checkpoint:1",
        "checkpoint:4",
    ];
    for point in before_the_switch.into_iter().chain(["switched:1", "deleting:3", "done:1"]) {
        abort_at(node(&site, "a"), point);
    }
    assert_eq!(old_keys(&site, "mlpi"), [""; 0]);
    assert_eq!(site.key_names("{sluice}nodes"), [""; 0], "the old nodes are still listed");
    check(&[node(&site, "a").start()]);
}

#[test]
fn the_converter_can_be_killed_at_each_step() {
    abort_at_each_step("79f6490a");
}

#[test]
fn converted_queues_survive_a_crash_and_the_loss_of_redis() {
    let (site, _) = load("79f6490a", End::Stopped);
    let mut node = node(&site, "a").start();
    node.kill();
    site.key_names("*").iter().for_each(|key| site.redis().del(key).unwrap());
    node.start_again();
    check(&[node]);
}

#[test]
fn data_that_is_damaged_or_too_large_is_left_unchanged() {
    const LIMIT: &str = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT_BYTES";
    let (site, _) = load("e96d0f33", End::Stopped);
    let refused = node(&site, "a").env(LIMIT, 50).try_start();
    assert!(refused.is_err_and(|(_, log)| log.contains(&format!("raise {LIMIT}"))));
    let (intact, list) = (site.keys(), old_keys(&site, "l").remove(0));
    () = site.redis().lset(&list, 0, "damaged").unwrap();
    let damaged = site.keys();
    let Err((status, log)) = node(&site, "a").try_start() else { panic!("the node started") };
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains(&format!("delete the Redis key {}m", &list[..list.len() - 1])), "{log}");
    assert!(!is_sealed(&site) && site.keys() == damaged);
    site.restore(&intact);
    check(&[node(&site, "a").start()]);
}

/// The commits of this recording are within the last five records.
#[test]
fn a_log_that_ends_before_the_commits_is_reported_and_converted() {
    const LOST: &str = "Kafka has lost the newest log records";
    let site = Site::new(services());
    let mut recording = Recording::read(&file("e96d0f33", End::Stopped));
    recording.remove_last_log_records(7);
    site.load(&recording);
    let node = node(&site, "a").allow_log(LOST).start();
    assert!(node.log().contains(LOST));
    let mut scattered = Client::connect(&node, &fill::session("scattered"));
    for payload in ["first", "round 0", "round 1", "round 2"] {
        assert_eq!(scattered.recv_and_ack().payload(), payload);
    }
}

/// SHR-4: the old node was killed before it could return the messages. Each group has the numbers
/// up to 10, of which the odd ones have QoS 2, and may have been sent.
#[test]
fn the_group_messages_of_a_session_that_has_just_ended_go_to_another_member() {
    const HEIRS: [(&str, &str, &str); 2] =
        [("m0", "heir", "will/+"), ("app0", "worker", "pool/plant")];
    let (site, recording) = load("79f6490a", End::Killed);
    for (member, heir, old_filter) in HEIRS {
        let mut record = old_record(&recording, ROWS, old_filter);
        // The number of rows, and for each: its table, its key's length, the key, and the value.
        let old = record.value.take().unwrap();
        let subscription = &old[3 + usize::from(old[2])..];
        let filter = TopicFilter::new(&format!("$share/{member}/work")).unwrap();
        let key = SubscriptionRow::key(&ClientId::new(heir), &filter);
        let row =
            |table, key: &[u8], value: &[u8]| [&[table, key.len() as u8], key, value].concat();
        let joined = row(Table::Subscriptions as u8, &key, subscription);
        let ended = row(Table::Sessions as u8, member.as_bytes(), &[0]);
        record.value = Some([vec![2], joined, ended].concat());
        site.append(&[(LOG_TOPIC, record)]);
    }
    let node = node(&site, "a").start();
    Client::connect(&node, &Connect::v5("source")).publish("work", "11", 1);
    for (member, heir, _) in HEIRS {
        assert!(!Client::connect(&node, &fill::session(member)).session_present);
        let mut client = Client::connect(&node, &fill::session(heir));
        let work = std::iter::repeat_with(|| client.recv_and_ack()).filter(|m| m.topic() == "work");
        let numbers = work.map(|message| message.payload().parse::<u8>().unwrap());
        let even = numbers.take_while(|number| *number < 11).filter(|number| number % 2 == 0);
        assert_eq!(even.collect::<Vec<_>>(), [0, 2, 4, 6, 8, 10], "{member}");
    }
}

/// The response of a starting node, or an empty text.
fn health(port: u16) -> String {
    let mut response = String::new();
    if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) {
        let request = "GET /actuator/health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_to_string(&mut response).unwrap();
    }
    response
}

#[test]
fn a_node_waits_while_an_old_node_sends_heartbeats() {
    const WAITING: &str = "waiting for nodes of the previous release to stop (nodes=old1,old2)";
    let (site, recording) = load("79f6490a", End::Killed);
    let heartbeat = [(LOG_TOPIC, old_record(&recording, MEMBERSHIP, "old2"))];
    let port = free_port();
    let node = scope(|scope| {
        let starting = scope.spawn(|| node(&site, "a").env("HTTP_BIND_PORT", port).start());
        let (deadline, mut seconds_waited) = (Instant::now() + 4 * TIMEOUT, 0);
        while seconds_waited < 8 {
            assert!(Instant::now() < deadline && !starting.is_finished(), "{}", health(port));
            site.append(&heartbeat);
            sleep(Duration::from_secs(1));
            seconds_waited += u32::from(health(port).contains(WAITING));
        }
        starting.join().unwrap()
    });
    assert!(node.log().contains(WAITING) && node.log().contains(CONVERTED));
}

/// The old node may have acknowledged its QoS 1 message, but not its QoS 2 message.
#[test]
fn messages_of_a_suspended_old_node_are_routed_after_the_seal() {
    let (site, recording) = load("79f6490a", End::Stopped);
    let late = |payload| {
        let message = old_record(&recording, PUBLISHES, "round 2").replacing("round 2", payload);
        let mut records = recording.log().to_vec();
        records.retain(|record| ![PUBLISHES, RETAINED].contains(&record.headers[0].1[1]));
        records.extend([old_record(&recording, PUBLISHES, "plant/rpm"), message]);
        site.append(&records.into_iter().map(|record| (LOG_TOPIC, record)).collect::<Vec<_>>());
    };
    abort_at(node(&site, "a"), "sealed:1");
    late("round 3");
    let node = node(&site, "a").start();
    let mut scattered = Client::connect(&node, &fill::session("scattered"));
    for payload in ["first", "round 0", "round 1", "round 2", "round 3"] {
        assert_eq!(scattered.recv_and_ack().payload(), payload);
    }
    let mut observer = Client::connect(&node, &Connect::v5("observer"));
    observer.subscribe_with(&[(b"plant/rpm", 2), (b"scattered", 2)], &[]);
    late("round 4");
    assert_eq!(observer.recv_and_ack().payload(), "round 4");
    assert_eq!(scattered.recv_and_ack().payload(), "round 4");
}

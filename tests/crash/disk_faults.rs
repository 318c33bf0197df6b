//! STO-1: the disk fails while the broker is running. The broker never acknowledges a message that
//! it has not stored, responds in time, reports the problem in its health check, and recovers
//! without a restart.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use sluice_harness::support::wire::{QOS_0, QOS_1};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Random, Start, wire,
};

use crate::lost_writes::{Disk, EIO, ENOSPC, Loss, Scope, on_lossy_disk};

/// The maximum time for a response and for the recovery.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a broker and allows the log messages that are expected during a fault.
fn start() -> Broker {
    let start = Start::new()
        .env("QUEUE_APPEND_TIMEOUT_MS", 1000)
        .allow_log("rejecting new messages")
        .allow_log("publish log cannot store messages")
        .allow_log("could not be stored")
        .allow_log("cannot store a session")
        .allow_log("cannot store delivery state")
        .allow_log("cannot write a checkpoint")
        // The database also logs the failure if a checkpoint writes during the fault.
        .allow_log("fjall::journal")
        .allow_log("fjall::batch");
    on_lossy_disk(start).start()
}

/// The result of publishing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PublishResult {
    Acknowledged,
    /// The broker responded with an error code, so the message is not stored.
    Refused(u8),
    /// The connection was closed: it is unknown whether the message is stored.
    Closed,
}

/// Publishes one message on a new connection.
fn publish(broker: &Broker, level: Level, qos: u8, text: &str) -> PublishResult {
    let mut client = Client::open(broker, level);
    // Each message has its own client ID, so that no session is resumed.
    if !client.try_send(&Connect::new(level, format!("p{text}")).bytes()) {
        return PublishResult::Closed;
    }
    publish_on(&mut client, qos, text)
}

/// Publishes on a connection that has sent CONNECT, whether or not it has received CONNACK.
fn publish_on(client: &mut Client, qos: u8, text: &str) -> PublishResult {
    let level = client.level;
    client.try_send(&wire::publish(level, qos << 1, "t", 1, &[], text));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match client.recv_or_end(deadline.saturating_duration_since(Instant::now())) {
            Ok(Some(Packet::Connack { code: 0, .. })) => {}
            Ok(Some(Packet::Connack { code, .. })) => return PublishResult::Refused(code),
            Ok(Some(Packet::Ack { kind: AckKind::Puback | AckKind::Pubrec, code, .. })) => {
                return if code < 0x80 {
                    PublishResult::Acknowledged
                } else {
                    PublishResult::Refused(code)
                };
            }
            Ok(Some(Packet::Disconnect { code, .. })) => assert!(code >= 0x80, "{code:#x}"),
            Ok(Some(other)) => panic!("unexpected {other:?}"),
            Ok(None) => panic!("{level:?} QoS {qos}: no response or disconnect in {TIMEOUT:?}"),
            Err(_) => return PublishResult::Closed,
        }
    }
}

#[track_caller]
fn await_health(broker: &Broker, status: u16) -> String {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (actual_status, body) = broker.get("/actuator/health");
        if actual_status == status {
            return body;
        }
        assert!(Instant::now() < deadline, "health is {actual_status} after {TIMEOUT:?}: {body}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Publishes until a message is acknowledged, and returns the acknowledged message.
#[track_caller]
fn await_recovery(broker: &Broker) -> Vec<String> {
    // Each payload is unique, so that a message from an earlier call cannot hide a lost one.
    static ATTEMPTS: AtomicU32 = AtomicU32::new(0);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let text = format!("recovered{}", ATTEMPTS.fetch_add(1, Ordering::Relaxed));
        if publish(broker, Level::V5, 1, &text) == PublishResult::Acknowledged {
            return vec![text];
        }
        assert!(Instant::now() < deadline, "no acknowledgement in {TIMEOUT:?} after recovery");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn subscribe(broker: &Broker) -> Connect {
    let connect = Connect::v5("sub").persistent();
    let mut sub = Client::connect(broker, &connect);
    sub.subscribe("t", 2);
    sub.disconnect();
    // The broker closes the socket before it writes the session's row. Wait for that write, so that
    // it precedes those of the next client.
    broker.await_metric("connectedSessions", 0.0);
    connect
}

/// Checks that all acknowledged messages are received, and no rejected ones.
#[track_caller]
fn assert_received(broker: &Broker, connect: &Connect, acked: &[String], refused: &[String]) {
    let mut sub = Client::connect(broker, connect);
    assert!(sub.session_present);
    let received = sub.drain_at_least(acked.len(), Duration::from_millis(300));
    let received: Vec<String> = received.iter().map(|publish| publish.payload()).collect();
    let missing: Vec<_> = acked.iter().filter(|text| !received.contains(text)).collect();
    assert!(missing.is_empty(), "acknowledged and not received: {missing:?}");
    let wrong: Vec<_> = refused.iter().filter(|text| received.contains(text)).collect();
    assert!(wrong.is_empty(), "refused, but received: {wrong:?}");
}

/// Kills the broker, removes all unsynced data, and starts the broker again.
fn lose_power(broker: &mut Broker, disk: &Disk) {
    broker.kill();
    disk.lose_unsynced(Loss::Everything, &mut Random::seeded(1));
    broker.start_again();
}

/// Publishes with QoS 1 and 2 and several protocol versions. Each result must be `allowed`.
fn publish_variants(
    broker: &Broker,
    allowed: impl Fn(PublishResult) -> bool,
    acked: &mut Vec<String>,
    refused: &mut Vec<String>,
) {
    for round in 0..3 {
        for (level, qos) in [(Level::V5, 1), (Level::V5, 2), (Level::V311, 1), (Level::V311, 2)] {
            let text = format!("fault{round}{level:?}{qos}");
            let result = publish(broker, level, qos, &text);
            assert!(allowed(result), "{level:?} QoS {qos}: {result:?}");
            match result {
                PublishResult::Acknowledged => acked.push(text),
                PublishResult::Refused(code) => {
                    assert!([0x80, 0x83, 0x97, 0x88, 3].contains(&code), "code {code:#x}");
                    refused.push(text);
                }
                PublishResult::Closed => {}
            }
        }
    }
}

/// STO-1: every write fails with ENOSPC. Nothing is acknowledged. MQTT 5 clients receive an error
/// code or are disconnected, and MQTT 3 clients are disconnected. QoS 0 messages do not stay in
/// memory. The health is DOWN. When there is space again, the broker recovers without a restart.
#[test]
fn a_full_disk_rejects_messages_and_recovers() {
    let mut broker = start();
    let disk = Disk::of(&broker);
    let sub = subscribe(&broker);
    assert_eq!(publish(&broker, Level::V311, 1, "before"), PublishResult::Acknowledged);
    let (mut acked, mut refused) = (vec!["before".to_owned()], Vec::new());
    let mut steady = Client::connect(&broker, &Connect::v5("steady"));
    let mut flood = Client::connect(&broker, &Connect::v5("flood"));
    let before = broker.rss_kib();
    disk.fail_writes(ENOSPC);
    // Publish on a connection that was opened before the fault. The broker knows that the message
    // is not stored, so it may answer with an error code.
    steady.send(&wire::publish(Level::V5, QOS_1, "t", 9, &[], "steady"));
    match steady.recv_or_end(TIMEOUT) {
        Ok(Some(Packet::Ack { kind: AckKind::Puback, id: 9, code: 0x80 | 0x97, .. })) => {
            refused.push("steady".to_owned());
        }
        Ok(Some(Packet::Disconnect { .. })) | Err(_) => {}
        other => panic!("unexpected {other:?}"),
    }
    let is_unacknowledged = |result| result != PublishResult::Acknowledged;
    publish_variants(&broker, is_unacknowledged, &mut acked, &mut refused);
    let body = await_health(&broker, 503);
    assert!(body.contains("DOWN"), "{body}");
    // 100 MB in total, which is three times the memory growth that is allowed below.
    let message = wire::publish(Level::V5, QOS_0, "flood", 0, &[], vec![0; 50_000]);
    (0..2000).for_each(|_| flood.send(&message));
    flood.ping();
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 32 * 1024, "memory grew by {growth} KiB while the disk was full");
    assert!(broker.is_running());

    disk.fail_writes(0);
    acked.extend(await_recovery(&broker));
    await_health(&broker, 200);
    lose_power(&mut broker, &disk);
    assert_received(&broker, &sub, &acked, &refused);
}

/// STO-1: the disk becomes full while messages are written, so some writes are incomplete.
/// Acknowledged messages are still stored.
#[test]
fn a_disk_that_fills_up_keeps_acknowledged_messages() {
    let mut broker = start();
    let disk = Disk::of(&broker);
    let sub = subscribe(&broker);
    let (mut acked, mut refused) = (Vec::new(), Vec::new());
    for round in 0..4_u32 {
        // Use a limit that is not a round number, so that the last write is incomplete.
        disk.limit_space(Some(3001 + 777 * u64::from(round)));
        for number in 0..12 {
            let text = format!("{round}/{number}/{}", "x".repeat(500));
            match publish(&broker, Level::V5, 1 + (number % 2) as u8, &text) {
                PublishResult::Acknowledged => acked.push(text),
                PublishResult::Refused(_) => refused.push(text),
                PublishResult::Closed => {}
            }
        }
        disk.limit_space(None);
        acked.extend(await_recovery(&broker));
        if round == 2 {
            lose_power(&mut broker, &disk);
        }
    }
    assert!(acked.len() > 4, "only {} messages were stored", acked.len());
    lose_power(&mut broker, &disk);
    assert_received(&broker, &sub, &acked, &refused);
}

/// STO-1, docs/decisions/021: after a failed sync, it is unknown whether the message is stored. It
/// is neither acknowledged nor rejected, and the connection is closed. The simulated disk treats
/// the data as unsynced, even if a later sync succeeds. After a power failure, all acknowledged
/// messages are still there.
#[test]
fn a_failed_sync_acknowledges_nothing() {
    let mut broker = start();
    let disk = Disk::of(&broker);
    let sub = subscribe(&broker);
    let (mut acked, mut refused) = (Vec::new(), Vec::new());
    for scope in [Scope::Log, Scope::All, Scope::State] {
        let mut steady = Client::connect(&broker, &Connect::v5("steady"));
        disk.scope(scope);
        disk.fail_syncs(EIO);
        let log_works = scope == Scope::State;
        let allowed = |result| (result == PublishResult::Acknowledged) == log_works;
        // For the first message, the outcome is unknown, so its connection is closed without a
        // code. Later messages are certainly not stored.
        if !log_works {
            let first = publish_on(&mut steady, 1, "in doubt");
            // After a restart, the broker writes table rows of its own. If such a write was the
            // first to fail, the broker refuses this message instead.
            let row_failed = scope != Scope::Log && matches!(first, PublishResult::Refused(_));
            assert!(first == PublishResult::Closed || row_failed, "{scope:?}: {first:?}");
        }
        publish_variants(&broker, allowed, &mut acked, &mut refused);
        if !log_works {
            await_health(&broker, 503);
        }
        disk.fail_syncs(0);
        acked.extend(await_recovery(&broker));
        await_health(&broker, 200);
        lose_power(&mut broker, &disk);
        assert_received(&broker, &sub, &acked, &refused);
        // The next round uses the same payloads.
        acked.clear();
        refused.clear();
    }
}

/// STO-1: a sync hangs. Nothing is acknowledged before it returns, and the connection is closed
/// after `queue.append-timeout-ms`. The broker recovers when the disk does.
#[test]
fn nothing_is_acknowledged_while_a_sync_hangs() {
    let mut broker = start();
    let disk = Disk::of(&broker);
    let sub = subscribe(&broker);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    disk.set_sync_delay_us(30_000_000);
    let started = Instant::now();
    let (mut acked, mut refused) = (Vec::new(), Vec::new());
    assert_eq!(publish_on(&mut publisher, 1, "hung"), PublishResult::Closed);
    assert_ne!(publish(&broker, Level::V5, 1, "new connection"), PublishResult::Acknowledged);
    assert!(started.elapsed() < TIMEOUT, "the connection was closed too late");
    assert!(broker.get("/actuator/health").0 > 0, "the HTTP server does not respond");
    disk.set_sync_delay_us(0);
    acked.extend(await_recovery(&broker));
    publish_variants(
        &broker,
        |result| result == PublishResult::Acknowledged,
        &mut acked,
        &mut refused,
    );
    lose_power(&mut broker, &disk);
    assert_received(&broker, &sub, &acked, &refused);
}

/// The publisher learns that its QoS 1 message has failed, so only the QoS 0 messages are counted
/// as dropped.
#[test]
fn qos_0_messages_of_a_failed_mixed_batch_are_counted() {
    let broker = start();
    let disk = Disk::of(&broker);
    subscribe(&broker);
    let mut publisher = Client::connect(&broker, &Connect::v5("mixed"));
    assert_eq!(publisher.publish("t", "before", 1), 0);
    disk.fail_writes(ENOSPC);
    let qos_0 = wire::publish(Level::V5, QOS_0, "t", 0, &[], "m");
    let qos_1 = wire::publish(Level::V5, QOS_1, "t", 9, &[], "m");
    publisher.send(&[qos_0.repeat(2), qos_1].concat());
    broker.eventually("two drops are counted", |broker| broker.dropped("Internal error") == 2);
    disk.fail_writes(0);
    await_recovery(&broker);
}

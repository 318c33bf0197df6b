//! While messages arrive steadily, the log thread reads the TCP sockets itself
//! (docs/decisions/031). Clients must still be served, even if that thread is stuck in a sync.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use sluice_harness::support::wire::{QOS_0, QOS_1};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Packet, Start, Will, wire};

use crate::lost_writes::{Disk, on_lossy_disk};

/// After ten seconds of silence, a connection is woken anyway, which would hide a missed event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(8);

/// The log thread polls the sockets only if syncs take less time than the group commit interval. A
/// long interval ensures this even on a busy machine.
fn start(start: Start) -> Broker {
    on_lossy_disk(start.env("STORAGE_EMBEDDED_GROUP_COMMIT_MS", 20)).start()
}

fn polled_reads(broker: &Broker) -> f64 {
    broker.metric("publishLogPolledReads_total").unwrap()
}

/// Publishers that do not wait for acknowledgements. They stop when this is dropped.
struct SteadyLoad {
    is_running: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl SteadyLoad {
    /// Returns once the log thread is polling the sockets.
    fn start(broker: &Broker) -> Self {
        let connect = |number| Client::connect(broker, &Connect::v311(format!("steady-{number}")));
        let mut clients: Vec<Client> = (0..5).map(connect).collect();
        let is_running = Arc::new(AtomicBool::new(true));
        let keep_running = Arc::clone(&is_running);
        let thread = std::thread::spawn(move || {
            while keep_running.load(Ordering::Relaxed) {
                for client in &mut clients {
                    let id = client.fresh_id();
                    client.try_send(&wire::publish(Level::V311, QOS_1, "steady", id, &[], ""));
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        });
        let load = Self { is_running, thread: Some(thread) };
        let before = polled_reads(broker);
        broker.eventually("polling starts", |broker| polled_reads(broker) > before + 20.0);
        load
    }
}

impl Drop for SteadyLoad {
    fn drop(&mut self) {
        self.is_running.store(false, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// The log thread leaves each of these cases to a session task.
#[test]
fn polled_connections_handle_every_kind_of_input() {
    let mut broker = start(Start::new());
    let _load = SteadyLoad::start(&broker);
    let connect =
        |id: &str| Client::connect(&broker, &Connect::v5(id).will(Will::new("t", "will")));
    let packet = |id, payload: &str| wire::publish(Level::V5, QOS_1, "t", id, &[], payload);
    let mut subscriber = connect("subscriber");
    subscriber.subscribe("t", 2);

    let mut halves = connect("halves");
    halves.send(&[&packet(1, "whole")[..], &packet(2, "halves")[..5]].concat());
    assert_eq!(subscriber.recv_and_ack().payload(), "whole");
    halves.send(&packet(2, "halves")[5..]);
    assert_eq!(subscriber.recv_and_ack().payload(), "halves");

    // A polled read takes 4096 bytes, so it ends between two of these packets.
    let payload = "x".repeat(56);
    assert_eq!(packet(1, &payload).len(), 64);
    let mut burst = connect("burst");
    burst.send(&(1..=100).flat_map(|id| packet(id, &payload)).collect::<Vec<_>>());
    burst.expect_acks(AckKind::Puback, 1..=100);
    (0..100).for_each(|_| assert_eq!(subscriber.recv_and_ack().payload(), payload));

    let mut pings = connect("pings");
    pings.send(&wire::PINGREQ.repeat(100));
    (0..100).for_each(|_| assert_matches!(pings.recv(), Packet::Pingresp));

    // The end of the stream arrives together with data. The message has QoS 0, because a PUBACK to
    // the closed socket would cause a TCP reset.
    connect("closes").send(&wire::publish(Level::V5, QOS_0, "t", 0, &[], "last"));
    assert_eq!(subscriber.recv_and_ack().payload(), "last");
    assert_eq!(subscriber.recv_and_ack_within(EVENT_TIMEOUT).expect("the Will").payload(), "will");

    let mut malformed = connect("malformed");
    malformed.send(&[0xC1, 0]);
    malformed.expect_disconnect(&[0x81]);

    let mut replaced = connect("twice");
    replaced.publish("other", "", 2);
    let mut successor = connect("twice");
    replaced.expect_disconnect(&[0x8E]);
    successor.publish("other", "", 1);
    broker.stop();
    successor.expect_disconnect(&[0x8B]);
}

#[test]
fn polling_ends_with_the_load() {
    let broker = start(Start::new());
    let mut client = Client::connect(&broker, &Connect::v5("waits"));
    for _ in 0..2 {
        drop(SteadyLoad::start(&broker));
        broker.eventually("polling stops", |broker| {
            let before = polled_reads(broker);
            (0..5).for_each(|_| assert_eq!(client.publish("t", "", 1), 0));
            polled_reads(broker) == before
        });
    }
}

#[test]
fn pings_are_answered_while_a_polling_log_waits_for_the_disk() {
    let broker = start(Start::new());
    let mut client = Client::connect(&broker, &Connect::v5("pings"));
    let _load = SteadyLoad::start(&broker);
    let disk = Disk::of(&broker);
    disk.set_sync_delay_us(u32::MAX);
    client.send(&wire::publish(Level::V5, QOS_1, "t", 1, &[], "hung"));
    client.expect_silence(Duration::from_millis(200));
    client.send(&wire::PINGREQ);
    assert_matches!(client.recv_within(EVENT_TIMEOUT), Some(Packet::Pingresp));
    disk.set_sync_delay_us(0);
    client.wait_for_ack(AckKind::Puback, 1);
}

#[test]
fn a_panic_in_a_polled_connection_does_not_stop_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let (prepared, trigger) = (folder.path().join("prepared"), folder.path().join("trigger"));
    let point = format!("socket.polled:1:{}", trigger.display());
    let settings = Start::new().env("SLUICE_FAIL_POINT", point).allow_log("panic");
    let broker = start(settings);
    let _load = SteadyLoad::start(&broker);
    // An empty trigger file would abort the process.
    std::fs::write(&prepared, "panic").unwrap();
    std::fs::rename(&prepared, &trigger).unwrap();
    broker.eventually("a connection ends", |broker| broker.log().contains("client disconnected"));
    std::fs::remove_file(&trigger).unwrap();
    assert_eq!(Client::connect(&broker, &Connect::v5("later")).publish("t", "", 1), 0);
}

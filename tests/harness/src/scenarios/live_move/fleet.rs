//! Devices that send numbered messages to each other in a ring, and change brokers on request.

use std::collections::BTreeSet;
use std::net::{SocketAddrV4, TcpStream};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::support::{Client, ClientStream, Connect, Level, TIMEOUT, Transport};

pub(super) const USER: &str = "fleet";
pub(super) const PASSWORD: &str = "PASSWORD";
const PAUSE: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Device {
    pub(super) number: usize,
    /// How many messages the device may publish in all. This bounds the backlog on a slow machine.
    pub(super) limit: AtomicUsize,
    /// Counted before the PUBLISH is sent.
    pub(super) published: AtomicUsize,
    /// The lowest number that has not arrived.
    pub(super) first_missing: AtomicUsize,
    /// The broker to move to. It is cleared once the device is there.
    pub(super) destination: Mutex<Option<SocketAddrV4>>,
}

impl Device {
    pub(super) fn client_id(&self) -> String {
        format!("pump-{}", self.number)
    }

    pub(super) fn topic(&self) -> String {
        format!("pumps/{}", self.number)
    }

    pub(super) fn login(&self) -> Connect {
        let level = if self.number.is_multiple_of(2) { Level::V5 } else { Level::V311 };
        Connect::new(level, self.client_id()).persistent().user(USER).password(PASSWORD)
    }

    pub(super) fn run(&self, mut client: Client, stop: &AtomicBool) {
        let mut received = BTreeSet::new();
        while !stop.load(SeqCst) {
            let destination = *self.destination.lock();
            if let Some(address) = destination {
                client.disconnect();
                let stream =
                    ClientStream::over(TcpStream::connect(address).unwrap(), Transport::Tcp);
                client = Client::over(stream, self.login().level).handshake(&self.login());
                assert!(client.session_present, "{}", self.client_id());
                *self.destination.lock() = None;
            }
            if self.published.load(SeqCst) < self.limit.load(SeqCst) {
                let number = self.published.fetch_add(1, SeqCst);
                let qos = if self.number.is_multiple_of(3) { 2 } else { 1 };
                assert!(client.publish(self.topic(), number.to_string(), qos) < 0x80);
            }
            while let Some(message) = client.recv_and_ack_within(PAUSE) {
                received.insert(message.payload().parse::<usize>().unwrap());
                while received.contains(&self.first_missing.load(SeqCst)) {
                    self.first_missing.fetch_add(1, SeqCst);
                }
            }
        }
    }

    /// Waits until the first `count` messages have arrived.
    pub(super) fn await_messages(&self, count: usize) {
        await_count(&format!("received by {}", self.client_id()), &self.first_missing, count);
    }
}

/// Fails only if the counter stops rising.
pub(super) fn await_count(what: &str, counter: &AtomicUsize, count: usize) {
    let (mut reached, mut since) = (0, Instant::now());
    while reached < count {
        std::thread::sleep(PAUSE);
        let now = counter.load(SeqCst);
        if now > reached {
            (reached, since) = (now, Instant::now());
        }
        assert!(since.elapsed() < 3 * TIMEOUT, "only {reached} of {count} messages were {what}");
    }
}

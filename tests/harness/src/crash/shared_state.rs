//! The state that the clients and the test share: the broker's address, the sent messages and the
//! errors.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::connection::{Connection, ConnectionEnd};
use crate::support::Connect;

/// The delay before a client connects again.
const RETRY_DELAY: Duration = Duration::from_millis(3);

/// The messages of one publisher with one QoS. They are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Series {
    pub publisher: usize,
    pub qos: u8,
}

impl Series {
    pub fn topic(self) -> String {
        format!("load/{}/{}", self.publisher, self.qos)
    }
}

/// The text of a message. The padding varies the size of the frames.
pub fn payload(series: Series, number: usize, padding: usize) -> String {
    format!("{}:{}:{number}:{}", series.publisher, series.qos, "x".repeat(padding))
}

pub fn read_payload(payload: &[u8]) -> Option<(Series, usize)> {
    let text = std::str::from_utf8(payload).ok()?;
    let mut parts = text.splitn(4, ':');
    let publisher = parts.next()?.parse().ok()?;
    let qos = parts.next()?.parse().ok()?;
    let number = parts.next()?.parse().ok()?;
    parts.next()?.bytes().all(|byte| byte == b'x').then_some((Series { publisher, qos }, number))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// All clients are active.
    Load,
    /// Publishers finish their pending messages.
    Finish,
    /// All clients disconnect.
    End,
}

#[derive(Default)]
pub struct SharedState {
    /// How many messages the subscribers have received, not counting duplicates.
    pub received: AtomicUsize,
    /// The address of the broker, or of the nodes of a cluster.
    addresses: Mutex<Vec<SocketAddrV4>>,
    next: AtomicUsize,
    phase: AtomicU8,
    /// How many times each message was sent.
    sent: Mutex<BTreeMap<Series, Vec<u32>>>,
    errors: Mutex<Vec<String>>,
}

impl SharedState {
    pub fn set_address(&self, address: Option<SocketAddrV4>) {
        self.set_addresses(address.into_iter().collect());
    }

    pub fn set_addresses(&self, addresses: Vec<SocketAddrV4>) {
        *self.addresses.lock() = addresses;
    }

    /// Returns the addresses in turn.
    fn address(&self) -> Option<SocketAddrV4> {
        let addresses = self.addresses.lock();
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        addresses.get(next % addresses.len().max(1)).copied()
    }

    pub fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    pub fn phase(&self) -> Phase {
        match self.phase.load(Ordering::Relaxed) {
            0 => Phase::Load,
            1 => Phase::Finish,
            _ => Phase::End,
        }
    }

    /// Reports an error and ends the run, because later errors may only be consequences.
    pub fn report_error(&self, text: String) {
        self.errors.lock().push(text);
        self.set_phase(Phase::End);
    }

    pub fn errors(&self) -> Vec<String> {
        self.errors.lock().clone()
    }

    pub fn record_sent(&self, series: Series, number: usize) {
        let mut sent = self.sent.lock();
        let numbers = sent.entry(series).or_default();
        if number == numbers.len() {
            numbers.push(0);
        }
        numbers[number] += 1;
    }

    pub fn send_count(&self, series: Series, number: usize) -> u32 {
        let sent = self.sent.lock();
        sent.get(&series).and_then(|numbers| numbers.get(number)).copied().unwrap_or(0)
    }

    pub fn all_sent(&self) -> BTreeMap<Series, Vec<u32>> {
        self.sent.lock().clone()
    }

    /// Whether the client may reconnect after its connection ended this way. If so, sleeps until
    /// the next attempt is due. Otherwise, reports an error, which ends the run.
    pub fn can_retry(&self, client: &str, end: ConnectionEnd) -> bool {
        let error = match end {
            ConnectionEnd::Closed => None,
            ConnectionEnd::Unavailable if self.addresses.lock().len() > 1 => {
                std::thread::sleep(Duration::from_millis(100));
                None
            }
            ConnectionEnd::Unavailable => Some("the broker is unavailable".to_owned()),
            ConnectionEnd::Violation(violation) => Some(violation),
        };
        let Some(violation) = error else {
            std::thread::sleep(RETRY_DELAY);
            return true;
        };
        self.report_error(format!("{client}: {violation}"));
        false
    }

    /// Connects as soon as the broker is available. Returns `None` at the end of the run. In a
    /// cluster, a node may be unavailable while it takes over from a failed one.
    pub fn connect(&self, client: &str, connect: &Connect) -> Option<Connection> {
        loop {
            if self.phase() == Phase::End {
                return None;
            }
            match self.address().map(|address| Connection::connect(address, connect)) {
                Some(Ok(connection)) => return Some(connection),
                Some(Err(end)) => _ = self.can_retry(client, end),
                None => std::thread::sleep(RETRY_DELAY),
            }
        }
    }
}

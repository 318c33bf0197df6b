//! The network between a node and the servers.

use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::StorageError;
use tokio::time::{sleep, timeout};

use super::watched::Watched;

/// How long a request waits for blocked traffic.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Faults to inject between a node and the servers. By default, there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkFaults {
    /// Each request and each response takes up to this long.
    pub delay: Duration,
    /// A query for the bounds of a log takes this much longer.
    pub bounds_delay: Duration,
    /// How many writes to a log, per thousand, get no response.
    pub in_doubt_per_mille: u32,
    /// The publish log refuses all records.
    pub rejects_messages: bool,
    /// The kinds of traffic that stall until the fault is removed.
    pub blocked: &'static [Traffic],
}

/// A node has a separate connection for each kind of traffic, so one can stall alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    ControlWrites,
    ControlReads,
    /// Writes to all other logs, and to the table topics.
    LogWrites,
    LogReads,
    Cache,
}

impl Traffic {
    pub const KAFKA: &[Self] =
        &[Self::ControlWrites, Self::ControlReads, Self::LogWrites, Self::LogReads];
    /// With all traffic blocked, a node behaves as if it were suspended.
    pub const ALL: &[Self] =
        &[Self::ControlWrites, Self::ControlReads, Self::LogWrites, Self::LogReads, Self::Cache];
}

pub(super) struct Link {
    /// `None` after a crash.
    faults: Watched<Option<LinkFaults>>,
    rng: Mutex<Rng>,
}

impl Link {
    pub(super) fn new(rng: Rng) -> Self {
        Self { faults: Watched::new(Some(LinkFaults::default())), rng: Mutex::new(rng) }
    }

    pub(super) fn faults(&self) -> LinkFaults {
        self.faults.borrow().unwrap_or(LinkFaults { blocked: Traffic::ALL, ..Default::default() })
    }

    pub(super) fn set_faults(&self, faults: LinkFaults) {
        self.faults.change(|current| *current = current.and(Some(faults)));
    }

    pub(super) fn close(&self) {
        self.faults.change(|faults| *faults = None);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.faults.borrow().is_none()
    }

    pub(super) async fn unblocked(&self, traffic: Traffic) {
        let passes = |faults: &LinkFaults| !faults.blocked.contains(&traffic);
        self.faults.wait_for(|faults| faults.filter(passes)).await;
    }

    /// Waits as long as a request or a response takes. Fails if it stays blocked.
    pub(super) async fn transfer(&self, traffic: Traffic) -> Result<(), StorageError> {
        let delay = self.random_delay(self.faults().delay);
        if !delay.is_zero() {
            sleep(delay).await;
        }
        if !self.faults().blocked.contains(&traffic) {
            return Ok(());
        }
        let unblocked = timeout(REQUEST_TIMEOUT, self.unblocked(traffic)).await;
        unblocked.map_err(|_| StorageError::Unavailable("the request timed out".into()))
    }

    /// Sends a request, lets the server `execute` it, and receives the response.
    pub(super) async fn call<T>(
        &self,
        traffic: Traffic,
        execute: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let response = async {
            self.transfer(traffic).await?;
            let response = execute();
            self.transfer(traffic).await.and(response)
        };
        let response = response.await;
        if self.is_closed() { std::future::pending().await } else { response }
    }

    pub(super) fn random_delay(&self, max: Duration) -> Duration {
        Duration::from_micros(self.random_below(max.as_micros() as u64))
    }

    pub(super) fn random_below(&self, bound: u64) -> u64 {
        self.rng.lock().next() % bound.max(1)
    }
}

/// SplitMix64.
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) fn fork(&mut self) -> Self {
        Self(self.next())
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ mixed >> 31
    }
}

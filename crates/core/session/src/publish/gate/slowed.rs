//! The publishers that have recently waited at the gate, for administrators.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_mqtt::ClientId;
use tokio::time::Instant;

use super::speed::RecentCost;

/// The share of waiting is an average over this time.
const PERIOD: Duration = Duration::from_secs(2);
/// A node lists only this many publishers: the heaviest.
const MAX_LISTED: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowedPublisher {
    pub client_id: String,
    /// Its recent [cost](super::cost).
    pub copies_per_second: u64,
    /// How much of the last seconds it has waited.
    pub waiting_percent: u8,
}

#[derive(Default)]
pub(crate) struct Slowed(Mutex<HashMap<ClientId, Entry, ahash::RandomState>>);

#[derive(Clone, Copy)]
struct Entry {
    activity: RecentCost,
    /// In microseconds, up to `since`.
    waited: RecentCost,
    since: Instant,
    /// The requests of a tenant's administrators share a client ID.
    waits: usize,
}

impl Entry {
    fn update(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(std::mem::replace(&mut self.since, now));
        let waited = if self.waits > 0 { elapsed.min(PERIOD) } else { Duration::ZERO };
        self.waited = self.waited.plus(waited.as_micros() as u64, now);
    }

    fn waiting_percent(mut self, now: Instant) -> u8 {
        self.update(now);
        (self.waited.per_second(now) / 10_000.0).min(100.0) as u8
    }
}

/// Counts a publisher as waiting until it is dropped.
pub(super) struct Waiting<'a>(&'a Slowed, &'a ClientId);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(entry) = self.0.0.lock().get_mut(self.1) {
            entry.update(Instant::now());
            entry.waits -= 1;
        }
    }
}

impl Slowed {
    pub(super) fn wait<'a>(&'a self, client_id: &'a ClientId, activity: RecentCost) -> Waiting<'a> {
        let (now, mut entries) = (Instant::now(), self.0.lock());
        let new = || Entry { activity, waited: RecentCost::new(PERIOD), since: now, waits: 0 };
        let entry = entries.entry(client_id.clone()).or_insert_with(new);
        entry.update(now);
        entry.activity = activity;
        entry.waits += 1;
        Waiting(self, client_id)
    }

    pub(super) fn forget_old(&self) {
        let (now, mut entries) = (Instant::now(), self.0.lock());
        entries.retain(|_, entry| entry.waits > 0 || now - entry.since < 5 * PERIOD);
        let needed = 2 * entries.len();
        entries.shrink_to(needed);
    }

    /// The heaviest first.
    pub(crate) fn list(&self) -> Vec<SlowedPublisher> {
        let (now, mut slowed) = (Instant::now(), Vec::new());
        for (client_id, entry) in self.0.lock().iter() {
            let (percent, cost) = (entry.waiting_percent(now), entry.activity.per_second(now));
            if percent > 0 || entry.waits > 0 {
                slowed.push((Reverse(cost.ceil() as u64), percent, client_id.clone()));
            }
        }
        slowed.sort_unstable_by_key(|(cost, ..)| *cost);
        let publisher = |(Reverse(copies_per_second), waiting_percent, id): (_, _, ClientId)| {
            SlowedPublisher { client_id: id.to_string(), copies_per_second, waiting_percent }
        };
        slowed.into_iter().take(MAX_LISTED).map(publisher).collect()
    }
}

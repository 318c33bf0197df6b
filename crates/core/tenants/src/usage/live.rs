//! The state of one tenant on this node.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::pace::{BURST, Demand, MAX_PAUSE, Pace};
use super::requests::Requests;
use super::totals::Totals;
use crate::quotas::{Quota, Quotas};

/// A slowed tenant appends in batches, instead of causing a write for each message.
const MIN_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub struct Usage {
    pub requests: Requests,
    state: Mutex<State>,
    /// Waiting publishers take turns, and only the first one has a timer.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    pace: Pace,
    /// Since the last [`Usage::take_totals`].
    totals: Totals,
}

impl State {
    /// Charges a message to the rates, unless it would have to wait longer than `tolerance`.
    fn charge(
        &mut self,
        quotas: &Quotas,
        bytes: usize,
        tolerance: Duration,
    ) -> Result<(), (Duration, Quota)> {
        let now = Instant::now();
        if let Some(delay) = self.pace.delay(quotas, now).filter(|(time, _)| *time > tolerance) {
            return Err(delay);
        }
        self.pace.charge(quotas, bytes as u64, now);
        Ok(())
    }

    fn count(&mut self, bytes: usize) {
        self.totals.messages_in += 1;
        self.totals.bytes_in += bytes as u64;
    }
}

impl Usage {
    /// Counts a published message, unless it must wait for a rate quota.
    pub fn try_admit(&self, quotas: &Quotas, bytes: usize) -> Result<(), Quota> {
        let mut state = self.state.lock();
        state.charge(quotas, bytes, Duration::ZERO).map_err(|(_, quota)| quota)?;
        state.count(bytes);
        Ok(())
    }

    /// Waits for a message's turn, and counts it. `on_pause` gets the cause of each pause. Cancel
    /// safe: yes.
    pub async fn admit(&self, quotas: impl Fn() -> Quotas, bytes: usize, on_pause: impl Fn(Quota)) {
        self.charge(quotas, bytes, on_pause).await;
        self.state.lock().count(bytes);
    }

    /// Like [`Self::charge`], but returns `false` instead of waiting or passing those who wait.
    pub fn try_charge(&self, quotas: &Quotas, bytes: usize) -> bool {
        let charge = || self.state.lock().charge(quotas, bytes, Duration::ZERO).is_ok();
        self.turn.try_lock().is_ok_and(|_turn| charge())
    }

    /// Like [`Self::admit`], for a message that counts towards the rates but was not published.
    pub async fn charge(
        &self,
        quotas: impl Fn() -> Quotas,
        bytes: usize,
        on_pause: impl Fn(Quota),
    ) {
        let _turn = self.turn.lock().await;
        let mut tolerance = Duration::ZERO;
        loop {
            let admitted = self.state.lock().charge(&quotas(), bytes, tolerance);
            let Err((delay, quota)) = admitted else { return };
            on_pause(quota);
            sleep(delay.clamp(MIN_PAUSE, MAX_PAUSE)).await;
            if delay <= MAX_PAUSE {
                // Publishers that have not waited must not take this turn away.
                tolerance = Duration::MAX;
            }
        }
    }

    /// Counts a Will, which can neither wait nor be refused. It delays the tenant's publishers, but
    /// only briefly, because a whole fleet can lose its connections at once.
    pub fn count_will(&self, quotas: &Quotas, bytes: usize) {
        let mut state = self.state.lock();
        state.charge(quotas, bytes, BURST).ok();
        state.count(bytes);
    }

    pub fn add(&self, totals: &Totals) {
        self.state.lock().totals.merge(totals, u64::saturating_add);
    }

    /// Returns `None` if the tenant has used nothing since the last call.
    pub fn take_totals(&self) -> Option<Totals> {
        Some(std::mem::take(&mut self.state.lock().totals)).filter(|it| *it != Totals::default())
    }

    /// Ends a period of measurement. Returns `None` if the tenant has published nothing.
    pub fn report(&self, period: Duration) -> Option<Demand> {
        self.state.lock().pace.report(period)
    }

    pub fn set_other_nodes(&self, demands: Vec<Demand>) {
        self.state.lock().pace.set_other_nodes(demands);
    }

    /// The messages and bytes per second of all nodes, as last reported.
    pub fn rates(&self) -> [u64; 2] {
        self.state.lock().pace.rates()
    }
}

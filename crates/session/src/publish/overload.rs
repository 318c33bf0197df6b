//! Chooses the clients that are paused while a cluster node is overloaded (docs/decisions/034).
//!
//! A pause also delays a client's pings and acknowledgements, so only *heavy publishers* are
//! paused: clients that have exceeded a small allowance in the current *period*.
//!
//! A node notices an overload only after the messages are stored, and by then a thousand heavy
//! publishers could have appended several batches each. So a heavy publisher that sends one large
//! batch after another needs a [`BatchPermit`] for each, even while no node is overloaded.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::BatchBuilder;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// A period ends after this time, or when an overload ends. Paused clients then get a new
/// allowance, so none of them starves.
const PERIOD: Duration = Duration::from_secs(2);
/// The number of messages that a client may publish per period without being paused.
const MIN_ALLOWANCE: i32 = 10;
/// Each full 16 KiB of payload counts as one extra message.
const BYTES_PER_MESSAGE: usize = 16 << 10;
/// Each PUBACK or PUBREC allows one more message, up to this total, because pausing a busy
/// subscriber could make it miss messages.
const MAX_ALLOWANCE: i32 = 1000;
/// Added to a paused connection's allowance when its client reconnects to this node, so that a
/// short burst and a DISCONNECT can still be read.
const TAKEOVER_ALLOWANCE: i32 = 100;

/// The total *weight* of the batches that can have a permit at once. The weight of a batch is its
/// size in bytes, but at least [`MIN_MESSAGE_WEIGHT`] per message.
const TOTAL_WEIGHT: usize = 4 << 20;
const MIN_MESSAGE_WEIGHT: usize = 128;
/// A batch of at least this weight is *large*. Lighter batches never need a permit.
const LARGE_BATCH_WEIGHT: usize = 4 << 10;
/// Heavier batches count as this much, so that several can be on their way to the log at once.
const MAX_BATCH_WEIGHT: usize = TOTAL_WEIGHT / 4;

/// A large batch needs a permit only during the *cooldown* that follows the client's previous large
/// batch. The cooldown grows with the weight of the previous batch, up to [`MAX_COOLDOWN`].
const COOLDOWN_PER_KIB: Duration = Duration::from_millis(125);
/// Longer than [`PERIOD`], so that the fastest publishers still need a permit after a pause.
const MAX_COOLDOWN: Duration = Duration::from_millis(2500);

/// Allows a heavy publisher to append a large batch. It is held until the append completes.
pub(crate) type BatchPermit = OwnedSemaphorePermit;

pub(crate) struct Overload {
    is_active: AtomicBool,
    period: AtomicU32,
    period_end: Mutex<Option<Instant>>,
    available_weight: Arc<Semaphore>,
}

impl Overload {
    pub(crate) fn new() -> Self {
        Self {
            is_active: AtomicBool::new(false),
            period: AtomicU32::new(0),
            period_end: Mutex::new(None),
            available_weight: Arc::new(Semaphore::new(TOTAL_WEIGHT)),
        }
    }

    /// Call this regularly. Returns whether a new period has begun.
    pub(crate) fn update(&self, is_active: bool) -> bool {
        let was_active = self.is_active.swap(is_active, Ordering::Relaxed);
        let now = Instant::now();
        let mut period_end = self.period_end.lock();
        let starts_new_period = match (was_active, is_active) {
            // Extend the period, so that heavy publishers can be paused for its full length.
            (false, true) => {
                *period_end = Some(now + PERIOD);
                false
            }
            (true, false) => true,
            _ => period_end.is_none_or(|end| now >= end),
        };
        if starts_new_period {
            *period_end = Some(now + PERIOD);
            self.period.fetch_add(1, Ordering::Relaxed);
        }
        starts_new_period
    }

    /// Returns a permit if one is available, and no node is overloaded.
    pub(crate) fn try_acquire(&self, weight: u32) -> Option<BatchPermit> {
        if self.is_active.load(Ordering::Relaxed) {
            return None;
        }
        Arc::clone(&self.available_weight).try_acquire_many_owned(weight).ok()
    }

    /// Waits for a permit. Publishers get permits in the order in which they ask.
    pub(crate) async fn acquire(&self, weight: u32) -> BatchPermit {
        let permit = Arc::clone(&self.available_weight).acquire_many_owned(weight).await;
        permit.expect("the semaphore is never closed")
    }

    pub(crate) fn period(&self) -> u32 {
        self.period.load(Ordering::Relaxed)
    }

    /// Whether a node is overloaded, and `period` has not ended.
    pub(crate) fn is_active_in(&self, period: u32) -> bool {
        self.is_active.load(Ordering::Relaxed) && self.period() == period
    }
}

/// How many more messages a client may publish in the current period, and when its cooldown ends.
/// Each new period raises `remaining` to [`MIN_ALLOWANCE`] if it is lower.
#[derive(Clone, Copy)]
pub(crate) struct PublishAllowance {
    period: u32,
    remaining: i32,
    cooldown_end: Option<Instant>,
    /// [`TAKEOVER_ALLOWANCE`] is added only once. Otherwise, a client could avoid pauses by
    /// repeating a CONNECT that is refused.
    can_extend: bool,
}

impl PublishAllowance {
    pub(crate) fn new() -> Self {
        Self { period: 0, remaining: MIN_ALLOWANCE, cooldown_end: None, can_extend: true }
    }

    pub(crate) fn count_publish(&mut self, overload: &Overload, payload_bytes: usize) {
        self.add(overload, -1 - (payload_bytes / BYTES_PER_MESSAGE) as i32);
    }

    pub(crate) fn count_ack(&mut self, overload: &Overload) {
        self.add(overload, 1);
    }

    pub(crate) fn start_cooldown_if_large(&mut self, batch: &BatchBuilder) {
        if let Some(weight) = weight_if_large(batch) {
            let cooldown = (COOLDOWN_PER_KIB * (weight / 1024)).min(MAX_COOLDOWN);
            self.cooldown_end = Some(Instant::now() + cooldown);
        }
    }

    pub(crate) fn end_cooldown(&mut self) {
        self.cooldown_end = None;
    }

    pub(crate) fn can_extend(&self) -> bool {
        self.can_extend
    }

    pub(crate) fn extend_for_takeover(&mut self) {
        if std::mem::take(&mut self.can_extend) {
            self.remaining += TAKEOVER_ALLOWANCE;
        }
    }

    fn add(&mut self, overload: &Overload, messages: i32) {
        let period = overload.period();
        if period != self.period {
            self.period = period;
            self.remaining = self.remaining.max(MIN_ALLOWANCE);
        }
        self.remaining = self.remaining.saturating_add(messages).min(MAX_ALLOWANCE);
    }

    /// Returns the weight of the client's batch, if the batch needs a [`BatchPermit`].
    pub(crate) fn required_permit_weight(&self, batch: &BatchBuilder) -> Option<u32> {
        let weight = weight_if_large(batch)?;
        let is_in_cooldown = self.cooldown_end.is_some_and(|end| Instant::now() < end);
        (self.remaining < 0 && is_in_cooldown).then_some(weight)
    }

    pub(crate) fn must_pause(&self, overload: &Overload) -> bool {
        self.remaining < 0 && overload.is_active_in(self.period)
    }
}

fn weight_if_large(batch: &BatchBuilder) -> Option<u32> {
    let weight = batch.bytes().max(batch.len() * MIN_MESSAGE_WEIGHT).min(MAX_BATCH_WEIGHT);
    (weight >= LARGE_BATCH_WEIGHT).then_some(weight as u32)
}

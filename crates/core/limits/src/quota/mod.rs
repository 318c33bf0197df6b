//! A rate limit for the whole cluster, based on a token bucket that all nodes share. Each node
//! *draws* tokens from the bucket in blocks, and keeps them in its *lease*. A PUBLISH therefore
//! usually costs an atomic operation instead of a round trip (QUO-1 to QUO-9). A cluster keeps the
//! bucket in Redis, and a single node in its own memory.
//!
//! Sessions charge the quota for PUBLISHes, Wills and retained messages; routing charges it for the
//! copies sent to subscribers. [`Quota::run`], which the broker starts, draws tokens from the
//! [`TokenBucket`] and returns unused ones. The caller decides how to refuse a message.
//!
//! ```text
//!           got fewer tokens than requested          time to refill one block has passed
//! drawing ──────────────────────────────────→ pause ─────────────────────────────────────→ drawing
//! any state ──draw failed or timed out──→ unavailable ──a retry succeeded──→ drawing
//! ```
//!
//! While the bucket is unavailable, all messages are admitted for 30 s. After that, only the leased
//! tokens can be used.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | quota | 1 per token bucket | leases tokens of the quota for this node |

mod alert;
mod driver;
mod lease;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{TokenBucket, Window};
use sluice_telemetry::metrics;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::lease::Lease;
use crate::RateWindows;

pub use self::alert::ThroughputAlert;

/// How long all messages are admitted while the bucket is unavailable (QUO-8; not a setting).
pub const GRACE: Duration = Duration::from_secs(30);
/// Timeout for drawing tokens from the bucket or returning them.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to retry a draw while the bucket is unavailable.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The range of [`QuotaSettings::back_off`].
const MIN_BACK_OFF: Duration = Duration::from_millis(50);
const MAX_BACK_OFF: Duration = Duration::from_secs(1);

/// What a bucket limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaKind {
    /// PUBLISH packets, inbound and outbound (QUO-1).
    Throughput,
    /// Messages stored in the queues of DEVICE clients (DEV-7).
    DeviceQueues,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaSettings {
    pub purpose: QuotaKind,
    /// The number of tokens up to which a draw normally fills the lease (QUO-6).
    pub block: u64,
    /// The *back-off*, or pause, after a draw that found the bucket empty: the time that the bucket
    /// needs to refill one block, but at least `MIN_BACK_OFF` and at most `MAX_BACK_OFF`.
    pub back_off: Duration,
    /// Whether to pause even after a draw that got all requested tokens, if a recent draw found the
    /// bucket empty. This is off if the bucket refills more than one block during a pause, because
    /// pausing would then limit the node to less than the quota.
    pub pauses_while_scarce: bool,
    /// How often to return unused tokens to the bucket; `None`: never (QUO-7).
    pub lease_return: Option<Duration>,
    /// The limit on the *deficit*: tokens that were spent without having been leased. Draws cover
    /// the deficit first, so a large one would block other messages. Any excess is not charged.
    pub max_deficit: u64,
}

impl QuotaSettings {
    /// `block_size` is the operator's setting. By default, a block is a tenth of the per-second
    /// rate, and at least 1.
    pub fn new(
        purpose: QuotaKind,
        windows: &RateWindows,
        block_size: Option<u64>,
        lease_return: Option<Duration>,
    ) -> Self {
        let per_second = windows.sustained(1.0);
        let block = block_size.unwrap_or((per_second / 10.0) as u64).clamp(1, u64::from(u32::MAX));
        let refill = Duration::try_from_secs_f64(block as f64 / per_second).unwrap_or(MAX_BACK_OFF);
        let back_off = refill.clamp(MIN_BACK_OFF, MAX_BACK_OFF);
        let pauses_while_scarce = refill >= back_off;
        let max_deficit =
            windows.windows().iter().map(|window| window.limit).min().unwrap_or(block);
        Self { purpose, block, back_off, pauses_while_scarce, lease_return, max_deficit }
    }

    fn unlimited(purpose: QuotaKind) -> Self {
        Self::new(purpose, &RateWindows::of_messages(u32::MAX.into(), 1), Some(1), None)
    }
}

/// Tokens that were taken for a message. They can be given back if the message is not stored. The
/// charge is zero if the message was admitted without leased tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Charge(u64);

impl Charge {
    /// The sum of two charges.
    pub fn and(self, other: Charge) -> Charge {
        Charge(self.0 + other.0)
    }
}

/// The result of an attempt to take tokens without waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum QuotaDecision {
    Admitted(Charge),
    Refused,
    /// The lease has too few tokens, but the bucket may have more: call [`Quota::take`].
    Wait,
}

/// Tokens that were taken in advance for the copies of messages that are sent to subscribers.
/// [`Quota::release`] puts the unused ones back into the lease.
#[derive(Debug)]
#[must_use]
pub struct TokenReservation {
    /// Tokens from the lease.
    leased: u64,
    /// Copies that are admitted without tokens, because the bucket is unavailable.
    free: u64,
}

impl TokenReservation {
    /// For use without a quota.
    pub const UNLIMITED: TokenReservation = TokenReservation { leased: 0, free: u64::MAX };
    pub const EMPTY: TokenReservation = TokenReservation { leased: 0, free: 0 };

    /// Uses one token. Returns `false` if none is left.
    pub fn spend(&mut self) -> bool {
        let from = if self.leased > 0 { &mut self.leased } else { &mut self.free };
        let has_token = *from > 0;
        *from = from.saturating_sub(1);
        has_token
    }

    /// The number of copies that can still be sent.
    pub fn available(&self) -> u64 {
        self.leased.saturating_add(self.free)
    }
}

/// What this node knows about the bucket from its recent draws.
#[derive(Debug, Default)]
struct BucketState {
    /// The end of the pause after a draw that found the bucket empty, or probably emptied it. Until
    /// then, nothing is drawn, and messages for which the lease has too few tokens are refused.
    back_off_until: Option<Instant>,
    /// The time of the last draw, if tokens were *scarce*: the draw got fewer than requested, or
    /// probably emptied the bucket.
    scarce_at: Option<Instant>,
    unavailable_since: Option<Instant>,
    /// Tokens that tasks wait for.
    wanted_tokens: u64,
}

/// One node's lease from one bucket.
pub struct Quota {
    bucket: Arc<dyn TokenBucket>,
    is_enabled: AtomicBool,
    settings: Mutex<QuotaSettings>,
    /// [`QuotaSettings::block`], which each message reads.
    block: AtomicU64,
    /// Tells [`Self::run`] about new settings.
    changed: Notify,
    lease: Lease,
    state: Mutex<BucketState>,
    /// Tokens that were spent without having been leased. The next draw covers them first.
    deficit: AtomicU64,
    /// Wakes [`Self::run`] to draw tokens.
    draw_wanted: Notify,
    /// Wakes waiting tasks after a draw, whatever its result.
    drawn: Notify,
    alert: ThroughputAlert,
}

impl Quota {
    pub fn new(settings: QuotaSettings, bucket: Arc<dyn TokenBucket>) -> Arc<Self> {
        Arc::new(Self {
            bucket,
            is_enabled: AtomicBool::new(true),
            settings: Mutex::new(settings),
            block: AtomicU64::new(settings.block),
            changed: Notify::new(),
            lease: Lease::default(),
            state: Mutex::default(),
            deficit: AtomicU64::new(0),
            draw_wanted: Notify::new(),
            drawn: Notify::new(),
            alert: ThroughputAlert::default(),
        })
    }

    /// A quota that has no limit until [`Self::set`] gives it one.
    pub fn disabled(purpose: QuotaKind, bucket: Arc<dyn TokenBucket>) -> Arc<Self> {
        let quota = Self::new(QuotaSettings::unlimited(purpose), bucket);
        quota.is_enabled.store(false, Ordering::Relaxed);
        quota
    }

    /// Returns `None` if there is no limit, so that the caller need not count its messages.
    #[inline]
    pub fn enabled(&self) -> Option<&Self> {
        self.is_enabled.load(Ordering::Relaxed).then_some(self)
    }

    /// Replaces or removes the limit. Tasks that wait for tokens get them under the new limit. See
    /// [`QuotaSettings::new`] for the arguments.
    pub fn set(
        &self,
        limit: Option<&RateWindows>,
        block_size: Option<u64>,
        lease_return: Option<Duration>,
    ) {
        let purpose = self.settings().purpose;
        let settings = match limit {
            Some(windows) => QuotaSettings::new(purpose, windows, block_size, lease_return),
            None => QuotaSettings::unlimited(purpose),
        };
        let windows = limit.into_iter().flat_map(RateWindows::windows).map(|window| Window {
            capacity: window.limit,
            period: Duration::from_secs(window.seconds),
        });
        self.bucket.set_windows(&windows.collect::<Vec<_>>());
        *self.settings.lock() = settings;
        self.block.store(settings.block, Ordering::Relaxed);
        // The lease and the pause stem from the previous limit.
        self.lease.take_up_to(u64::MAX);
        let mut state = self.state.lock();
        (state.back_off_until, state.scarce_at) = (None, None);
        self.is_enabled.store(limit.is_some(), Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// The most tokens that the bucket can give at once.
    pub fn capacity(&self) -> u64 {
        self.settings().max_deficit
    }

    fn settings(&self) -> QuotaSettings {
        *self.settings.lock()
    }

    /// Takes `n` tokens if this is possible without waiting.
    pub fn attempt(&self, n: u64) -> QuotaDecision {
        if self.lease.take(n) {
            self.draw_ahead();
            return QuotaDecision::Admitted(Charge(n));
        }
        self.attempt_without_tokens(1)
    }

    /// Takes `n` tokens. If the lease has too few, waits for a draw (QUO-6). Returns `None` if the
    /// message is refused. Cancel safe: yes.
    pub async fn take(&self, n: u64) -> Option<Charge> {
        loop {
            let drawn = self.drawn.notified();
            tokio::pin!(drawn);
            drawn.as_mut().enable();
            match self.attempt(n) {
                QuotaDecision::Admitted(charge) => return Some(charge),
                QuotaDecision::Refused => return None,
                QuotaDecision::Wait => self.request_draw(n),
            }
            drawn.await;
        }
    }

    /// Takes up to `n` tokens, as many as are available. If the lease has too few, waits for a
    /// draw. Cancel safe: no; the tokens taken so far would be lost.
    pub async fn reserve_up_to(&self, n: u64) -> TokenReservation {
        let mut reservation = TokenReservation::EMPTY;
        if n == 0 {
            // Do not top up the lease: another node may need the tokens.
            return reservation;
        }
        loop {
            let drawn = self.drawn.notified();
            tokio::pin!(drawn);
            drawn.as_mut().enable();
            reservation.leased += self.lease.take_up_to(n - reservation.leased);
            let missing = n - reservation.leased;
            if missing == 0 {
                self.draw_ahead();
                return reservation;
            }
            match self.attempt_without_tokens(missing) {
                QuotaDecision::Admitted(_) => {
                    reservation.free = missing;
                    return reservation;
                }
                QuotaDecision::Refused => return reservation,
                QuotaDecision::Wait => self.request_draw(missing),
            }
            drawn.await;
        }
    }

    /// Takes `n` tokens, for messages that cannot wait. If a draw from Redis would be needed,
    /// admits the message at once, and deducts its tokens from the next draw. Returns `None` if the
    /// message is refused.
    pub fn take_now(&self, n: u64) -> Option<Charge> {
        match self.attempt(n) {
            QuotaDecision::Admitted(charge) => Some(charge),
            QuotaDecision::Refused => None,
            QuotaDecision::Wait => {
                match self.bucket.draw_now(n.saturating_sub(self.lease.tokens())) {
                    Some(drawn) => {
                        self.lease.add(drawn);
                        if self.lease.take(n) {
                            return Some(Charge(n));
                        }
                        self.on_bucket_empty();
                        None
                    }
                    None => {
                        self.add_to_deficit(n);
                        Some(Charge(0))
                    }
                }
            }
        }
    }

    fn on_bucket_empty(&self) {
        self.state.lock().back_off_until = Some(Instant::now() + self.settings().back_off);
        if self.settings().purpose == QuotaKind::Throughput {
            self.alert.raise();
        }
    }

    /// Charges for a message that must not be refused, for example one that is sent again and
    /// may already be stored.
    pub fn charge(&self, n: u64) -> Charge {
        if self.lease.take(n) {
            return Charge(n);
        }
        self.add_to_deficit(n);
        Charge(0)
    }

    /// Puts the tokens of a message that was not stored back into the lease.
    pub fn refund(&self, charge: Charge) {
        self.lease.add(charge.0);
    }

    /// Puts the unused tokens of a reservation back into the lease.
    pub fn release(&self, reservation: TokenReservation) {
        self.lease.add(reservation.leased);
    }

    pub fn alert(&self) -> &ThroughputAlert {
        &self.alert
    }

    /// The number of unused tokens in the lease.
    pub fn leased(&self) -> u64 {
        self.lease.tokens()
    }

    fn add_to_deficit(&self, n: u64) {
        self.deficit.fetch_add(n, Ordering::Relaxed);
        self.draw_wanted.notify_one();
    }

    fn request_draw(&self, n: u64) {
        self.state.lock().wanted_tokens += n;
        self.draw_wanted.notify_one();
    }

    /// Decides whether to admit messages for which the lease has no tokens.
    fn attempt_without_tokens(&self, message_count: u64) -> QuotaDecision {
        let now = Instant::now();
        let state = self.state.lock();
        if let Some(since) = state.unavailable_since {
            drop(state);
            if self.settings().purpose == QuotaKind::Throughput {
                metrics::QUOTA_DEGRADED.add(message_count);
            }
            // A refusal after the grace period raises no alert, because the quota may not have been
            // exceeded (QUO-8).
            let in_grace = now.duration_since(since) < GRACE;
            return if in_grace {
                QuotaDecision::Admitted(Charge(0))
            } else {
                QuotaDecision::Refused
            };
        }
        if state.back_off_until.is_none_or(|until| until <= now) {
            return QuotaDecision::Wait;
        }
        drop(state);
        if self.settings().purpose == QuotaKind::Throughput {
            self.alert.raise();
        }
        QuotaDecision::Refused
    }

    /// Requests a draw before the lease is empty, so that a steady stream never has to wait.
    fn draw_ahead(&self) {
        if self.is_lease_low() {
            self.draw_wanted.notify_one();
        }
    }

    /// Whether the next block should be drawn. The remaining tokens are spent during the draw.
    fn is_lease_low(&self) -> bool {
        self.lease.tokens() <= self.block.load(Ordering::Relaxed) / 16
    }
}

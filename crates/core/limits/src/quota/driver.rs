//! The task that draws tokens from the shared token bucket into this node's lease, normally one
//! *block* ([`super::QuotaSettings::block`]) at a time. No other task waits for the bucket, so a
//! node never has more than one draw from Redis in progress (QUO-6).

use std::sync::atomic::Ordering;

use sluice_storage::StorageError;
use tokio::time::{Instant, sleep_until, timeout};

use super::{BucketState, PROBE_INTERVAL, Quota, RESPONSE_TIMEOUT};

impl Quota {
    /// Draws tokens from the bucket and gives unused ones back, until the task is aborted.
    pub async fn run(&self) {
        let mut period = self.settings().lease_return;
        let mut next_return = period.map(|period| Instant::now() + period);
        let mut has_drawn = false;
        let mut next_probe = None;
        loop {
            let unavailable = self.is_unavailable();
            if unavailable {
                next_probe = next_probe.or_else(|| Some(Instant::now() + PROBE_INTERVAL));
            } else {
                next_probe = None;
            }
            tokio::select! {
                biased;
                () = self.changed.notified() => {
                    period = self.settings().lease_return;
                    next_return = period.map(|period| Instant::now() + period);
                }
                () = sleep_until_or_forever(next_probe) => {
                    next_probe = None;
                    self.draw().await;
                }
                () = sleep_until_or_forever(next_return) => {
                    next_return = period.map(|period| Instant::now() + period);
                    self.return_unused(has_drawn).await;
                    has_drawn = false;
                }
                () = self.draw_wanted.notified(), if !unavailable => {
                    if self.should_draw() {
                        has_drawn = true;
                        self.draw().await;
                    }
                    self.drawn.notify_waiters();
                }
            }
        }
    }

    fn is_unavailable(&self) -> bool {
        self.state.lock().unavailable_since.is_some()
    }

    fn should_draw(&self) -> bool {
        let mut state = self.state.lock();
        if state.back_off_until.is_some_and(|until| until > Instant::now()) {
            // A recent draw found the bucket empty, or probably emptied it. Until the back-off
            // ends, waiting tasks are refused if the lease has too few tokens.
            state.wanted_tokens = 0;
            return false;
        }
        // The deficit is the number of tokens that were spent without having been leased.
        let deficit = self.deficit.load(Ordering::Relaxed);
        state.wanted_tokens > 0 || deficit > 0 || self.is_lease_low()
    }

    async fn draw(&self) {
        let wanted = std::mem::take(&mut self.state.lock().wanted_tokens);
        let max_deficit = self.settings().max_deficit;
        let deficit = self.deficit.fetch_min(max_deficit, Ordering::Relaxed).min(max_deficit);
        // Fill the lease up to one block, or up to the number of tokens that tasks are waiting for
        // if that is more.
        let missing = wanted.max(self.settings().block).saturating_sub(self.lease.tokens());
        let requested = (missing + deficit).max(1);
        let drawn = with_timeout(self.bucket.draw(requested)).await;
        let now = Instant::now();
        let mut state = self.state.lock();
        match drawn {
            Ok(drawn) => {
                let covered = drawn.min(deficit);
                self.deficit.fetch_sub(covered, Ordering::Relaxed);
                self.lease.add(drawn - covered);
                let is_scarce = drawn < requested || self.is_still_scarce(&state, drawn, now);
                state.scarce_at = is_scarce.then_some(now);
                state.back_off_until = is_scarce.then(|| now + self.settings().back_off);
                if state.unavailable_since.take().is_some() {
                    let purpose = self.settings().purpose;
                    tracing::info!(?purpose, "token bucket is available again");
                }
            }
            Err(error) => {
                drop(state);
                self.set_unavailable(&error);
            }
        }
    }

    /// Whether a draw has probably emptied the bucket, although it got all requested tokens. This
    /// is assumed if tokens were scarce a moment ago, and the draw took at most one block.
    fn is_still_scarce(&self, state: &BucketState, drawn: u64, now: Instant) -> bool {
        let is_recent = |time: Instant| now.duration_since(time) < 2 * self.settings().back_off;
        self.settings().pauses_while_scarce
            && drawn <= self.settings().block
            && state.scarce_at.is_some_and(is_recent)
    }

    fn set_unavailable(&self, error: &StorageError) {
        let mut state = self.state.lock();
        if state.unavailable_since.is_none() {
            state.unavailable_since = Some(Instant::now());
            state.back_off_until = None;
            drop(state);
            tracing::warn!(%error, purpose = ?self.settings().purpose,
                "token bucket is unavailable, not limiting messages for 30 s");
        }
    }

    /// Gives unused tokens back to the bucket (QUO-7). `has_drawn` says whether the node has drawn
    /// tokens since the previous call. If so, the unused tokens go back only if they exceed half a
    /// block.
    async fn return_unused(&self, has_drawn: bool) {
        if self.is_unavailable() {
            return;
        }
        let threshold = if has_drawn { self.settings().block / 2 } else { 0 };
        let unused = self.lease.take_unused(threshold);
        if unused == 0 {
            return;
        }
        if let Err(error) = with_timeout(self.bucket.refund(unused)).await {
            // The bucket may have received the tokens. Using them here as well would exceed the
            // limit, so discard them. This usually loses at most one block.
            self.set_unavailable(&error);
            self.drawn.notify_waiters();
        }
    }
}

async fn sleep_until_or_forever(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => std::future::pending().await,
    }
}

async fn with_timeout<T>(
    call: impl Future<Output = Result<T, StorageError>>,
) -> Result<T, StorageError> {
    let timed_out = || StorageError::Unavailable("the token bucket request timed out".into());
    timeout(RESPONSE_TIMEOUT, call).await.unwrap_or_else(|_| Err(timed_out()))
}

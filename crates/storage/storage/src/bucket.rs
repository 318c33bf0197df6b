//! Token buckets: the trait, and an in-process bucket for a single node (QUO-1).

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::operation::{BoxFuture, StorageError};

/// A rate limit for the whole cluster (QUO-1).
pub trait TokenBucket: Send + Sync {
    /// Takes up to `n` tokens, and returns the number taken.
    fn draw(&self, n: u64) -> BoxFuture<'_, Result<u64, StorageError>>;

    /// Like [`Self::draw`], without waiting. Returns `None` if the bucket is in another process,
    /// such as Redis.
    fn draw_now(&self, _n: u64) -> Option<u64> {
        None
    }

    /// Puts unused tokens back into the bucket, up to its capacity.
    fn refund(&self, n: u64) -> BoxFuture<'_, Result<(), StorageError>>;

    /// Replaces the limit for this node's later draws. Without windows, there is no limit.
    fn set_windows(&self, windows: &[Window]);
}

/// A rate limit: `capacity` tokens, which are refilled evenly over `period`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub capacity: u64,
    pub period: Duration,
}

/// A token bucket with several windows. A draw takes the same number of tokens from every window,
/// so the window with the fewest tokens limits it. Without windows, there is no limit.
#[derive(Debug)]
pub struct LocalBucket {
    windows: Mutex<Vec<WindowTokens>>,
}

#[derive(Debug)]
struct WindowTokens {
    window: Window,
    tokens: u64,
    /// `tokens` includes the refill up to this time. Time that does not add up to a whole token
    /// carries over to the next refill.
    refilled_until: Instant,
}

impl WindowTokens {
    fn refill(&mut self, now: Instant) {
        let Window { capacity, period } = self.window;
        let period_ns = period.as_nanos().max(1);
        let elapsed_ns = now.duration_since(self.refilled_until).as_nanos();
        let new_tokens = elapsed_ns * u128::from(capacity) / period_ns;
        if u128::from(self.tokens) + new_tokens >= u128::from(capacity) {
            self.tokens = capacity;
            self.refilled_until = now;
        } else if new_tokens > 0 {
            self.tokens += new_tokens as u64;
            let refilled_ns = new_tokens * period_ns / u128::from(capacity);
            self.refilled_until += Duration::from_nanos(refilled_ns as u64);
        }
    }
}

impl LocalBucket {
    pub fn new(windows: &[Window]) -> Self {
        let refilled_until = Instant::now();
        let full = |window: &Window| WindowTokens {
            window: *window,
            tokens: window.capacity,
            refilled_until,
        };
        Self { windows: Mutex::new(windows.iter().map(full).collect()) }
    }

    fn take(&self, n: u64) -> u64 {
        let now = Instant::now();
        let mut windows = self.windows.lock();
        windows.iter_mut().for_each(|state| state.refill(now));
        let taken = windows.iter().map(|state| state.tokens).fold(n, u64::min);
        windows.iter_mut().for_each(|state| state.tokens -= taken);
        taken
    }
}

impl TokenBucket for LocalBucket {
    fn draw(&self, n: u64) -> BoxFuture<'_, Result<u64, StorageError>> {
        Box::pin(async move { Ok(self.take(n)) })
    }

    fn draw_now(&self, n: u64) -> Option<u64> {
        Some(self.take(n))
    }

    fn refund(&self, n: u64) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move {
            for state in self.windows.lock().iter_mut() {
                state.tokens = state.tokens.saturating_add(n).min(state.window.capacity);
            }
            Ok(())
        })
    }

    fn set_windows(&self, windows: &[Window]) {
        *self.windows.lock() = Self::new(windows).windows.into_inner();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(capacity: u64, seconds: u64) -> Window {
        Window { capacity, period: Duration::from_secs(seconds) }
    }

    /// QUO-1: the strictest window decides, and all windows are refilled evenly.
    #[tokio::test(start_paused = true)]
    async fn the_strictest_window_decides_and_all_refill_evenly() {
        let bucket = LocalBucket::new(&[window(10, 1), window(15, 60)]);
        assert_eq!(bucket.take(100), 10);
        assert_eq!(bucket.take(1), 0);
        tokio::time::advance(Duration::from_millis(550)).await;
        assert_eq!(bucket.take(100), 5, "the first window has regained 5, the second has 5 left");
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(bucket.take(100), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn returned_tokens_never_exceed_the_capacity() {
        let bucket = LocalBucket::new(&[window(10, 1)]);
        assert_eq!(bucket.draw(4).await.expect("draws"), 4);
        bucket.refund(100).await.expect("returns the tokens");
        assert_eq!(bucket.take(100), 10);
        assert_eq!(LocalBucket::new(&[]).take(100), 100, "no window, no limit");
    }
}

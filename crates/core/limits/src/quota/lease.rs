//! The tokens that a node has drawn from the shared token bucket, but not spent yet. One atomic
//! value holds the token count and its minimum since the last call of [`Lease::take_unused`].

use std::sync::atomic::{AtomicU64, Ordering};

/// The token count in the upper 32 bits, and in the lower 32 bits, the lowest count since the last
/// call of [`Lease::take_unused`]. That many tokens were not needed, so they can go back to the
/// bucket (QUO-7).
#[derive(Debug, Default)]
pub(super) struct Lease(AtomicU64);

/// Returns the token count and the lowest count.
fn unpack(value: u64) -> (u64, u64) {
    (value >> 32, value & u64::from(u32::MAX))
}

fn pack(tokens: u64, lowest: u64) -> u64 {
    (tokens.min(u64::from(u32::MAX)) << 32) | lowest.min(u64::from(u32::MAX))
}

impl Lease {
    /// Takes all `n` tokens or none.
    pub(super) fn take(&self, n: u64) -> bool {
        self.update(|tokens, lowest| {
            let left = tokens.checked_sub(n)?;
            Some((left, lowest.min(left)))
        })
        .is_some()
    }

    pub(super) fn take_up_to(&self, n: u64) -> u64 {
        let before = self.update(|tokens, lowest| {
            let left = tokens.saturating_sub(n);
            Some((left, lowest.min(left)))
        });
        before.map_or(0, |(tokens, _)| tokens.min(n))
    }

    pub(super) fn add(&self, n: u64) {
        if n > 0 {
            self.update(|tokens, lowest| Some((tokens.saturating_add(n), lowest)));
        }
    }

    /// Takes all tokens that were not needed since the last call, if they exceed `threshold`.
    pub(super) fn take_unused(&self, threshold: u64) -> u64 {
        let unused = |lowest: u64| if lowest > threshold { lowest } else { 0 };
        let before = self.update(|tokens, lowest| {
            let left = tokens - unused(lowest);
            Some((left, left))
        });
        before.map_or(0, |(_, lowest)| unused(lowest))
    }

    pub(super) fn tokens(&self) -> u64 {
        unpack(self.0.load(Ordering::Relaxed)).0
    }

    /// Returns the previous values, or `None` if `change` returns `None`.
    fn update(&self, change: impl Fn(u64, u64) -> Option<(u64, u64)>) -> Option<(u64, u64)> {
        let change = |value| {
            let (tokens, lowest) = unpack(value);
            change(tokens, lowest).map(|(tokens, lowest)| pack(tokens, lowest))
        };
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, change).ok().map(unpack)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// QUO-7.
    #[test]
    fn only_tokens_that_were_never_needed_are_returned() {
        let lease = Lease::default();
        lease.add(100);
        assert_eq!(lease.take_unused(0), 0, "the lease was empty at first");
        assert!(lease.take(30));
        lease.add(10);
        assert_eq!((lease.take_unused(0), lease.tokens()), (70, 10));
        assert_eq!((lease.take_unused(10), lease.take_unused(0), lease.tokens()), (0, 10, 0));
        assert!(!lease.take(1));
        lease.add(5);
        assert_eq!((lease.take_up_to(9), lease.take_up_to(9)), (5, 0));
    }
}

//! Decides whether a connection is writable, based on how many bytes it has buffered (OUT-1).

/// A connection becomes non-writable when more than `high` bytes are buffered, and writable again
/// when fewer than `low` are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Watermark {
    buffered: usize,
    high: usize,
    low: usize,
    writable: bool,
}

/// The water mark that the buffered byte count has just crossed, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Crossing {
    None,
    /// The connection has become non-writable.
    High,
    /// The connection has become writable again.
    Low,
}

impl Watermark {
    /// The configuration ensures that `0 < low <= high`.
    pub(super) fn new(high: usize, low: usize) -> Self {
        Self { buffered: 0, high, low, writable: true }
    }

    pub(super) fn is_writable(&self) -> bool {
        self.writable
    }

    /// The memory, in bytes, held by data that has not been written to the socket yet.
    pub(super) fn buffered(&self) -> usize {
        self.buffered
    }

    #[must_use]
    pub(super) fn add(&mut self, bytes: usize) -> Crossing {
        self.buffered = self.buffered.saturating_add(bytes);
        if self.writable && self.buffered > self.high {
            self.writable = false;
            return Crossing::High;
        }
        Crossing::None
    }

    /// Makes the connection non-writable below the high-water mark. Some bytes must be buffered,
    /// because only [`Self::remove`] makes it writable again.
    #[must_use]
    pub(super) fn stop_early(&mut self) -> Crossing {
        if std::mem::take(&mut self.writable) { Crossing::High } else { Crossing::None }
    }

    #[must_use]
    pub(super) fn remove(&mut self, bytes: usize) -> Crossing {
        self.buffered = self.buffered.saturating_sub(bytes);
        if !self.writable && self.buffered < self.low {
            self.writable = true;
            return Crossing::Low;
        }
        Crossing::None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// OUT-1: non-writable above the high-water mark, writable again below the low-water mark.
    #[test]
    fn the_connection_is_writable_below_the_low_mark() {
        let mut watermark = Watermark::new(100, 50);
        assert_eq!(watermark.add(100), Crossing::None);
        assert_eq!(watermark.add(1), Crossing::High);
        assert_eq!(watermark.remove(51), Crossing::None);
        assert!(!watermark.is_writable());
        assert_eq!(watermark.remove(1), Crossing::Low);
        assert!(watermark.is_writable());
    }

    proptest! {
        /// OUT-1, OUT-3: crossings alternate, and a connection without buffered bytes is writable.
        #[test]
        fn high_and_low_mark_crossings_alternate(
            high in 1usize..500,
            low in 1usize..500,
            steps in prop::collection::vec((any::<bool>(), 0usize..300), 0..200),
        ) {
            let low = low.min(high);
            let mut watermark = Watermark::new(high, low);
            let (mut buffered, mut writable) = (0usize, true);
            for (add, bytes) in steps {
                let crossing = if add {
                    buffered += bytes;
                    watermark.add(bytes)
                } else {
                    let bytes = bytes.min(buffered);
                    buffered -= bytes;
                    watermark.remove(bytes)
                };
                match crossing {
                    Crossing::None => {}
                    Crossing::High => {
                        prop_assert!(writable && buffered > high);
                        writable = false;
                    }
                    Crossing::Low => {
                        prop_assert!(!writable && buffered <= low);
                        writable = true;
                    }
                }
                prop_assert_eq!(watermark.is_writable(), writable);
                prop_assert_eq!(watermark.buffered(), buffered);
                prop_assert!(writable || buffered > 0);
            }
        }
    }
}

//! Positions that are never used twice.
//!
//! A Kafka that loses its newest records in a power cut gives their offsets to later ones. Whoever
//! remembered an offset would then take new records for repeats. But the partition has also
//! elected a leader again, so later records have a higher leader epoch, or *term*. The *position*
//! of a record is therefore a [`LogOffset`] with the term in the high bits, and the
//! [`RecordNumber`] in the low ones. Positions rise, but are not consecutive.

use serde::{Deserialize, Serialize};
use sluice_storage::LogOffset;

/// Enough for 100,000 records per second and partition for five years, and a million elections.
const NUMBER_BITS: u32 = 44;

/// Counts the records of a log from 1: it is Kafka's offset plus one. A number locates a record,
/// but only a position identifies it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct RecordNumber(u64);

impl RecordNumber {
    pub const FIRST: Self = Self(1);

    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The number of the record at a position.
    pub const fn at(position: LogOffset) -> Self {
        Self(position.get() & ((1 << NUMBER_BITS) - 1))
    }

    pub const fn get(self) -> u64 {
        self.0
    }

    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The position of this record, if it was stored in `term`. `None` if either is too high.
    pub const fn in_term(self, term: u32) -> Option<LogOffset> {
        if self.0 >> NUMBER_BITS != 0 || term >> (u64::BITS - NUMBER_BITS) != 0 {
            return None;
        }
        Some(LogOffset::new((term as u64) << NUMBER_BITS | self.0))
    }
}

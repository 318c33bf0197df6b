//! The offsets of the simulated logs, which number their records consecutively.

use sluice_storage::LogOffset;

pub(crate) const FIRST_OFFSET: LogOffset = LogOffset::new(1);

/// `first` and all offsets after it.
pub(crate) fn offsets_from(first: LogOffset) -> impl Iterator<Item = LogOffset> {
    (0..).map(move |index| first + index)
}

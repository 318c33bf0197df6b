//! Settings whose default, `auto`, depends on the memory or the disk of the machine.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use sluice_settings::{Reader, number};

/// Reads a number. Returns `None` for `auto`.
pub(super) fn read<T: FromStr + PartialOrd + Display>(
    r: &mut Reader<'_>,
    key: &str,
    unit: &str,
    range: RangeInclusive<T>,
) -> Option<T> {
    let format = format!("{unit}, {} to {}, or auto", range.start(), range.end());
    r.read(key, format, |text| match text {
        "auto" => Some(None),
        text => number(text, &range).map(Some),
    })
}

/// Returns `total / divisor`, but at most `max`. Returns `max` if the total is unknown.
pub(super) fn share(total: Option<u64>, divisor: u64, max: usize) -> usize {
    total
        .and_then(|total| usize::try_from(total / divisor).ok())
        .map_or(max, |share| share.min(max))
}

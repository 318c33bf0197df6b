//! Places in the history, and the text forms of cursors and message IDs.

use std::fmt;
use std::str::FromStr;

use crate::ids::{LogIncarnation, LogOffset, Position, SourceId};

/// Limits what a cursor from a request can allocate.
const MAX_PARTITIONS: usize = 4096;

/// A place between two messages in each partition of the log. It holds no resources, and is valid
/// on every node and after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    incarnation: LogIncarnation,
    places: Vec<(LogOffset, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an ID or a cursor from an earlier response")]
pub struct InvalidId;

impl Cursor {
    pub fn new(incarnation: LogIncarnation, places: Vec<(LogOffset, u32)>) -> Self {
        Self { incarnation, places }
    }

    pub fn incarnation(&self) -> LogIncarnation {
        self.incarnation
    }

    /// For each partition, an offset and an index in the record there. The messages at lower places
    /// are before the cursor.
    pub fn places(&self) -> &[(LogOffset, u32)] {
        &self.places
    }

    pub fn is_after(&self, id: SourceId) -> bool {
        let place = self.places.get(id.position.partition as usize);
        place.is_some_and(|place| (id.position.offset, id.index) < *place)
    }

    /// To stop in the middle of a forward step, call this for each message that was used.
    pub fn move_after(&mut self, id: SourceId) {
        self.move_before(SourceId { index: id.index.saturating_add(1), ..id });
    }

    /// To stop in the middle of a backward step, call this for each message that was used.
    pub fn move_before(&mut self, id: SourceId) {
        let partition = id.position.partition as usize;
        // The cursor can be older than the partition.
        self.places.resize(self.places.len().max(partition + 1), (LogOffset::ZERO, 0));
        self.places[partition] = (id.position.offset, id.index);
    }

    /// How far this cursor is ahead of `earlier`, in the unit of [`LogOffset`]. For progress bars.
    pub fn distance_from(&self, earlier: &Self) -> u64 {
        let pairs = self.places.iter().zip(&earlier.places);
        pairs.fold(0, |sum, (own, other)| sum.saturating_add(own.0.distance_from(other.0)))
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.incarnation.get())?;
        self.places.iter().try_for_each(|(offset, index)| write!(f, "_{offset}-{index}"))
    }
}

impl FromStr for Cursor {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        let (incarnation, places) = text.split_once('_').ok_or(InvalidId)?;
        let places = places.splitn(MAX_PARTITIONS, '_').map(parse_place);
        Ok(Self::new(parse_incarnation(incarnation)?, places.collect::<Result<_, _>>()?))
    }
}

impl fmt::Display for SourceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Position { partition, offset } = self.position;
        write!(f, "{:x}-{partition}-{offset}-{}", self.incarnation.get(), self.index)
    }
}

impl FromStr for SourceId {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        let (incarnation, rest) = text.split_once('-').ok_or(InvalidId)?;
        let (partition, place) = rest.split_once('-').ok_or(InvalidId)?;
        let (offset, index) = parse_place(place)?;
        let position = Position { partition: partition.parse().map_err(|_| InvalidId)?, offset };
        Ok(Self { incarnation: parse_incarnation(incarnation)?, position, index })
    }
}

fn parse_incarnation(text: &str) -> Result<LogIncarnation, InvalidId> {
    u64::from_str_radix(text, 16).map(LogIncarnation::new).map_err(|_| InvalidId)
}

/// Accepts offsets of up to 63 bits, like Kafka, so that adding to one cannot overflow.
fn parse_place(text: &str) -> Result<(LogOffset, u32), InvalidId> {
    let (offset, index) = text.split_once('-').ok_or(InvalidId)?;
    let offset = offset.parse::<i64>().map_err(|_| InvalidId)?;
    Ok((LogOffset::new(offset.unsigned_abs()), index.parse().map_err(|_| InvalidId)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_moves_only_in_the_partition_of_the_message() {
        let id: SourceId = "ab-1-4096-7".parse().unwrap();
        assert_eq!(id.to_string(), "ab-1-4096-7");
        let mut cursor: Cursor = "ab_5-0_0-0".parse().unwrap();
        cursor.move_before(id);
        assert!(!cursor.is_after(id));
        cursor.move_after(id);
        assert!(cursor.is_after(id));
        assert_eq!(cursor.to_string(), "ab_5-0_4096-8");
    }

    #[test]
    fn malformed_text_is_refused() {
        let long = format!("ab{}", "_1-0".repeat(MAX_PARTITIONS + 1));
        for text in ["", "ab", "ab_", "x_1-0", "ab_-1-0", "ab_18446744073709551615-0", &long] {
            assert_eq!(text.parse::<Cursor>(), Err(InvalidId));
            assert_eq!(text.parse::<SourceId>(), Err(InvalidId));
        }
    }
}

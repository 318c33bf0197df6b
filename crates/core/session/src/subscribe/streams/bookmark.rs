//! The stored position of a replay.

use sluice_delivery::HandleId;
use sluice_mqtt::{ReplayOffset, TopicFilter};
use sluice_routing::Subscriptions;
use sluice_storage::Cursor;

#[derive(Clone, Debug)]
pub(crate) struct Bookmark {
    /// Where the client asked to begin.
    pub(crate) offset: ReplayOffset,
    /// The client needs no message before this.
    pub(crate) cursor: Cursor,
}

impl Bookmark {
    /// A subscription has none if it was imported, or restored into a new cluster.
    pub(crate) fn load(
        subscriptions: &Subscriptions,
        handle: HandleId,
        filter: &TopicFilter,
    ) -> Option<Self> {
        let text = subscriptions.note(handle, filter).bookmark?;
        let (offset, cursor) = text.split_once(' ')?;
        Some(Self { offset: ReplayOffset::parse(offset)?, cursor: cursor.parse().ok()? })
    }

    pub(crate) fn encode(&self) -> String {
        format!("{} {}", self.offset, self.cursor)
    }
}

/// The earliest time of receipt that the offset selects. Rounding down repeats some messages for a
/// client that continues at its last `ts` plus one. Rounding up would skip some.
pub(super) fn first_ms(offset: ReplayOffset) -> u64 {
    match offset {
        ReplayOffset::Earliest | ReplayOffset::Latest => 0,
        ReplayOffset::Time(micros) => micros / 1000,
    }
}

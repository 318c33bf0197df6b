//! How far a replay has been sent and acknowledged.

use std::collections::VecDeque;

use sluice_mqtt::PacketId;
use sluice_storage::{Cursor, SourceId};

/// A replay waits while it is this far ahead of its oldest unacknowledged message.
const WINDOW: usize = 1024;

enum Advance {
    /// Has a packet ID if the client must acknowledge it.
    Message(SourceId, Option<PacketId>),
    /// The history has no other message for the client before this cursor.
    To(Cursor),
}

pub(super) struct Progress {
    sent: Cursor,
    acknowledged: Cursor,
    acknowledged_messages: u64,
    /// Leads from `acknowledged` to `sent`.
    pending: VecDeque<Advance>,
}

impl Progress {
    pub(super) fn new(start: Cursor) -> Self {
        let pending = VecDeque::new();
        Self { sent: start.clone(), acknowledged: start, acknowledged_messages: 0, pending }
    }

    pub(super) fn sent(&self) -> &Cursor {
        &self.sent
    }

    /// Also returns the number of messages before the cursor.
    pub(super) fn acknowledged(&self) -> (Cursor, u64) {
        (self.acknowledged.clone(), self.acknowledged_messages)
    }

    pub(super) fn free_window(&self) -> usize {
        WINDOW.saturating_sub(self.pending.len())
    }

    pub(super) fn add_message(&mut self, id: SourceId, packet_id: Option<PacketId>) {
        self.sent.move_after(id);
        self.pending.push_back(Advance::Message(id, packet_id));
    }

    pub(super) fn advance_to(&mut self, cursor: Cursor) {
        self.sent.clone_from(&cursor);
        self.pending.pop_back_if(|last| matches!(last, Advance::To(_)));
        self.pending.push_back(Advance::To(cursor));
    }

    /// Moves past the acknowledged messages, and returns the ID of the first one that is in flight.
    /// If another message has reused an ID, this only waits longer than necessary.
    pub(super) fn settle(&mut self, is_in_flight: impl Fn(PacketId) -> bool) -> Option<PacketId> {
        loop {
            match self.pending.front()? {
                Advance::Message(_, Some(id)) if is_in_flight(*id) => return Some(*id),
                Advance::Message(id, _) => {
                    self.acknowledged.move_after(*id);
                    self.acknowledged_messages += 1;
                }
                Advance::To(cursor) => self.acknowledged.clone_from(cursor),
            }
            self.pending.pop_front();
        }
    }

    /// Continues at `oldest` in each partition that has deleted unread messages. If there is no such
    /// partition, the position belongs to another log, and is replaced.
    pub(super) fn skip_deleted(&mut self, oldest: Cursor) {
        let own = &self.acknowledged;
        let places = own.places().iter().zip(oldest.places()).map(|(own, kept)| *own.max(kept));
        let added = oldest.places().iter().skip(own.places().len()).copied();
        let later = Cursor::new(oldest.incarnation(), places.chain(added).collect());
        let is_same_log = own.incarnation() == oldest.incarnation() && later != *own;
        *self = Self::new(if is_same_log { later } else { oldest });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cursor(text: &str) -> Cursor {
        text.parse().expect("a cursor")
    }

    #[test]
    fn the_position_stays_before_the_first_unacknowledged_message() {
        let mut progress = Progress::new(cursor("a_0-0"));
        for (id, packet_id) in [("a-0-5-0", 1), ("a-0-5-1", 2), ("a-0-7-0", 3)] {
            progress.add_message(id.parse().expect("an ID"), PacketId::new(packet_id));
        }
        (8..=2000).for_each(|offset| progress.advance_to(cursor(&format!("a_{offset}-0"))));
        assert_eq!(progress.settle(|id| id.get() == 2), PacketId::new(2));
        assert_eq!(progress.acknowledged(), (cursor("a_5-1"), 1));
        assert_eq!(progress.free_window(), WINDOW - 3);
        assert_eq!(progress.settle(|_| false), None);
        assert_eq!(progress.acknowledged(), (cursor("a_2000-0"), 3));
    }

    #[test]
    fn only_overtaken_partitions_skip() {
        for (oldest, expected) in [("a_3-0_3-0", "a_3-0_9-0"), ("b_3-0_3-0", "b_3-0_3-0")] {
            let mut progress = Progress::new(cursor("a_1-0_9-0"));
            progress.skip_deleted(cursor(oldest));
            assert_eq!(*progress.sent(), cursor(expected));
        }
    }
}

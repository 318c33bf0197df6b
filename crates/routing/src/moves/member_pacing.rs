//! Paces delivery to shared-group members on other nodes, whose capacity this node does not know.
//!
//! When a remote member without a durable queue is sent more messages than it can take, its node
//! returns the excess to the group's backlog. This node then pauses delivery to that member.
//! Otherwise, these messages would go back and forth as fast as the log allows, until the client
//! acknowledges earlier ones. A member that returns nothing gets more and more messages at a time,
//! like a TCP connection during slow start.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::Incarnation;
use tokio::time::Instant;

/// The initial and the maximum number of messages that a remote member gets at a time.
const INITIAL_CAPACITY: usize = 16;
const MAX_CAPACITY: usize = 1024;
/// After returning a message, a member gets nothing for this long, and then one message at a time.
const PAUSE: Duration = Duration::from_millis(100);
/// This long after returning a message, a member is back at [`INITIAL_CAPACITY`].
const SINGLE_MESSAGES_UNTIL: Duration = Duration::from_millis(300);
/// The maximum number of tracked members. At this limit, only members that have returned a message
/// within [`SINGLE_MESSAGES_UNTIL`] are kept. If that frees no space, the map is cleared.
const MAX_ENTRIES: usize = 10_000;

#[derive(Clone, Copy, Debug)]
enum MemberPace {
    /// The member returned a message at this time.
    Busy(Instant),
    /// The member has returned nothing recently, and now gets this many messages at a time.
    KeepingUp(usize),
}

#[derive(Debug, Default)]
pub(crate) struct MemberPacing {
    /// Keyed by the incarnation of the member's session.
    paces: Mutex<HashMap<Incarnation, MemberPace, ahash::RandomState>>,
}

impl MemberPacing {
    /// Records that this member has just returned a message.
    pub(super) fn message_returned(&self, incarnation: Incarnation) {
        self.set(incarnation, MemberPace::Busy(Instant::now()));
    }

    /// Records that this member was sent as many messages as its capacity allows.
    pub(super) fn capacity_used(&self, incarnation: Incarnation) {
        let capacity = self.capacity(incarnation);
        if capacity >= INITIAL_CAPACITY {
            self.set(incarnation, MemberPace::KeepingUp(MAX_CAPACITY.min(2 * capacity)));
        }
    }

    /// How many messages to send to this member.
    pub(crate) fn capacity(&self, incarnation: Incarnation) -> usize {
        match self.paces.lock().get(&incarnation) {
            Some(MemberPace::Busy(time)) if time.elapsed() < PAUSE => 0,
            Some(MemberPace::Busy(time)) if time.elapsed() < SINGLE_MESSAGES_UNTIL => 1,
            Some(MemberPace::KeepingUp(capacity)) => *capacity,
            Some(MemberPace::Busy(_)) | None => INITIAL_CAPACITY,
        }
    }

    fn set(&self, incarnation: Incarnation, pace: MemberPace) {
        let mut paces = self.paces.lock();
        if paces.len() >= MAX_ENTRIES {
            paces.retain(|_, pace| {
                matches!(pace, MemberPace::Busy(time) if time.elapsed() < SINGLE_MESSAGES_UNTIL)
            });
        }
        if paces.len() >= MAX_ENTRIES {
            paces.clear();
        }
        paces.insert(incarnation, pace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::FIRST;

    #[tokio::test(start_paused = true)]
    async fn a_busy_member_gets_a_pause_and_then_single_messages() {
        let pacing = MemberPacing::default();
        assert_eq!(pacing.capacity(FIRST), INITIAL_CAPACITY);
        pacing.message_returned(FIRST);
        assert_eq!(
            [pacing.capacity(FIRST), pacing.capacity(Incarnation::new(2))],
            [0, INITIAL_CAPACITY]
        );
        tokio::time::advance(PAUSE).await;
        assert_eq!(pacing.capacity(FIRST), 1);
        tokio::time::advance(SINGLE_MESSAGES_UNTIL).await;
        assert_eq!(pacing.capacity(FIRST), INITIAL_CAPACITY);
        (0..2 * MAX_ENTRIES as u64)
            .for_each(|member| pacing.message_returned(Incarnation::new(member)));
        assert!(pacing.paces.lock().len() <= MAX_ENTRIES);
    }

    #[tokio::test(start_paused = true)]
    async fn capacity_grows_until_the_member_returns_a_message() {
        let pacing = MemberPacing::default();
        pacing.capacity_used(FIRST);
        assert_eq!(pacing.capacity(FIRST), 2 * INITIAL_CAPACITY);
        (0..100).for_each(|_| pacing.capacity_used(FIRST));
        assert_eq!(pacing.capacity(FIRST), MAX_CAPACITY);
        pacing.message_returned(FIRST);
        pacing.capacity_used(FIRST);
        assert_eq!(pacing.capacity(FIRST), 0);
    }
}

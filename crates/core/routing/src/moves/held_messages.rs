//! Lets a shared group's backlog become empty while messages keep arriving (docs/decisions/010).
//!
//! New QoS 1 and 2 messages must wait behind a backlog. To add a message to the backlog, Sluice
//! writes it to the log again and reads it back. If all new messages were added, some would
//! always be on their way through the log, and the backlog of a busy group would never be empty. So
//! once a backlog is almost empty, the dispatcher holds the group's new messages in memory. This
//! period is called a *hold*. When the backlog is empty, the dispatcher picks members for the held
//! messages directly. It does not commit while it holds messages, so a crash cannot lose them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{Batch, DecisionKey, GroupId};
use tokio::time::Instant;

/// If one of these limits is reached, the hold ends and its messages are added to the backlogs. The
/// limits keep a hold to about the size of one log batch, because members get all released messages
/// at once.
const MAX_DURATION: Duration = Duration::from_secs(1);
const MAX_MESSAGES: usize = 4096;
const MAX_BYTES: usize = 4 << 20;

/// The filters of shared groups, by their hashes.
type Filters = HashMap<GroupId, Arc<str>, ahash::RandomState>;

#[derive(Debug, Default)]
pub(crate) struct HeldMessages {
    /// The groups for the next hold.
    requested: Filters,
    /// The groups whose messages are held now.
    groups: Filters,
    /// When the current hold began.
    since: Option<Instant>,
    /// The held messages. A [`DecisionKey`] only identifies a message and its group here; no
    /// member has been chosen yet.
    in_log_order: Vec<(DecisionKey, Arc<Batch>)>,
    /// The memory of all batches that the current hold has kept.
    bytes: usize,
}

impl HeldMessages {
    /// Asks the dispatcher to hold the messages of a group whose backlog is almost empty.
    pub(crate) fn request(&mut self, filter: &Arc<str>) {
        let group = GroupId::of(filter);
        if !self.groups.contains_key(&group) {
            self.requested.insert(group, Arc::clone(filter));
        }
    }

    /// Begins the next hold, unless one is in progress. Holds do not overlap, so that the
    /// dispatcher can commit between them.
    pub(crate) fn begin_next_hold(&mut self) {
        if self.groups.is_empty() && !self.requested.is_empty() {
            self.groups = std::mem::take(&mut self.requested);
            self.since = Some(Instant::now());
            self.bytes = 0;
        }
    }

    /// Keeps the message and returns `true` if the messages of its group are being held.
    pub(crate) fn try_hold(&mut self, decision: DecisionKey, batch: &Arc<Batch>) -> bool {
        if !self.groups.contains_key(&decision.group()) {
            return false;
        }
        if self.in_log_order.last().is_none_or(|(_, last)| !Arc::ptr_eq(last, batch)) {
            self.bytes += batch.memory();
        }
        self.in_log_order.push((decision, Arc::clone(batch)));
        true
    }

    pub(crate) fn has_messages(&self) -> bool {
        !self.in_log_order.is_empty()
    }

    /// Ends the hold for groups that need not wait any longer, or for all groups if a limit is
    /// reached. Returns their messages.
    pub(crate) fn release(
        &mut self,
        must_wait: impl Fn(&str) -> bool,
    ) -> Vec<(DecisionKey, Arc<Batch>)> {
        let groups_before = self.groups.len();
        if groups_before == 0 {
            return Vec::new();
        }
        let is_within_limits = self.since.is_some_and(|since| since.elapsed() < MAX_DURATION)
            && self.in_log_order.len() < MAX_MESSAGES
            && self.bytes < MAX_BYTES;
        self.groups.retain(|_, filter| is_within_limits && must_wait(filter));
        if self.groups.len() == groups_before {
            return Vec::new();
        }
        let released =
            |(decision, _): &mut (DecisionKey, _)| !self.groups.contains_key(&decision.group());
        self.in_log_order.extract_if(.., released).collect()
    }
}

#[cfg(test)]
mod tests {
    use sluice_storage::Position;

    use super::*;
    use crate::test_support::batch;

    fn holding(filters: &[&str]) -> HeldMessages {
        let mut held = HeldMessages::default();
        filters.iter().for_each(|filter| held.request(&Arc::from(*filter)));
        held.begin_next_hold();
        held
    }

    fn decision(filter: &str) -> DecisionKey {
        let group = GroupId::of(filter);
        DecisionKey::for_group(Position::default(), 0, group)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_group_does_not_delay_the_others() {
        let (mut held, message) = (holding(&["slow", "fast"]), batch("m"));
        assert!(held.try_hold(decision("slow"), &message));
        assert!(held.try_hold(decision("fast"), &message));
        assert!(!held.try_hold(decision("other"), &message));
        let released = held.release(|filter| filter == "slow");
        assert!(released.iter().map(|(decision, _)| *decision).eq([decision("fast")]));
        assert!(!held.try_hold(decision("fast"), &message) && held.has_messages());
    }

    /// INV-5.
    #[tokio::test(start_paused = true)]
    async fn a_hold_is_limited_in_time_and_memory() {
        let mut held = holding(&["g"]);
        held.try_hold(decision("g"), &batch("m"));
        assert!(held.release(|_| true).is_empty());
        tokio::time::advance(MAX_DURATION).await;
        assert_eq!(held.release(|_| true).len(), 1);

        let mut held = holding(&["g"]);
        held.try_hold(decision("g"), &batch(&"m".repeat(MAX_BYTES)));
        assert_eq!(held.release(|_| true).len(), 1);

        let (mut held, message) = (holding(&["g"]), batch("m"));
        (0..MAX_MESSAGES).for_each(|_| assert!(held.try_hold(decision("g"), &message)));
        assert_eq!(held.release(|_| true).len(), MAX_MESSAGES);
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_hold_waits_for_the_current_one() {
        let (mut held, message) = (holding(&["first"]), batch("m"));
        held.request(&Arc::from("second"));
        held.begin_next_hold();
        assert!(!held.try_hold(decision("second"), &message));
        held.release(|_| false);
        held.begin_next_hold();
        assert!(held.try_hold(decision("second"), &message));
    }
}

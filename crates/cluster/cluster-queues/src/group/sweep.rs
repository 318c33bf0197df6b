//! Compares the groups of a partition with the tables. A crashed node tells no group that its
//! connections have ended, and no node tells one that an offline session has. The owner finds
//! these, and appends corrections to the queue log. A correction may be late or repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{Epoch, GroupRoster, LogOffset, MemberId, Membership, Presence, without_part};
use sluice_telemetry::running_time;
use tokio::time::Instant;

use super::groups::Groups;
use super::member::Member;
use super::protocol::{Correction, Filter, GroupOp, Op};
use super::state::Group;

/// How long a group waits for the `Close` of a connection whose session has ended. Without it, the
/// unsent QoS 2 leases count as sent, and are dropped.
const CLOSE_WAIT: Duration = Duration::from_secs(10);
/// The wait if all leases have QoS 1, so that only repeats are at stake.
const ACK_WAIT: Duration = Duration::from_millis(500);
/// The shortest time between two searches of a group for expired messages.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);
/// How often declined messages are offered again. Each is sent to the members' nodes once more, so
/// many messages wait longer.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_PER_MESSAGE: Duration = Duration::from_millis(10);
/// How long a member is asked last for a topic that it has declined.
const AVOIDANCE: Duration = Duration::from_mins(1);
/// The most corrections of one sweep. The next sweep finds the rest.
const MAX_CORRECTIONS: usize = 4096;

/// With more members than this, some sweeps are skipped, so that their average cost has a limit.
const MEMBERS_PER_SWEEP: usize = 5000;

/// A condition that must last for some time before it is corrected.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Ended(MemberId),
    Expired,
    Declined,
}

#[derive(Debug, Default)]
pub(crate) struct Sweep {
    /// Since when each condition has held, for those that the previous and this sweep have found.
    previous: BTreeMap<(Filter, Condition), Instant>,
    current: BTreeMap<(Filter, Condition), Instant>,
    sweeps_to_skip: usize,
    /// The time to live of messages without an expiry of their own.
    ttl_ms: u64,
}

impl Sweep {
    pub(crate) fn new(ttl_ms: u64) -> Self {
        Self { ttl_ms, ..Self::default() }
    }

    /// Returns the corrections to append. The roster must show the control log at least up to
    /// `as_of`.
    pub(crate) fn run(
        &mut self,
        groups: &Groups,
        roster: &dyn GroupRoster,
        as_of: LogOffset,
    ) -> Vec<GroupOp> {
        if self.sweeps_to_skip > 0 {
            self.sweeps_to_skip -= 1;
            return Vec::new();
        }
        let members: usize = groups.iter().map(|(_, group)| group.members().len()).sum();
        self.sweeps_to_skip = members / MEMBERS_PER_SWEEP;
        self.previous = std::mem::take(&mut self.current);
        let ops = groups.iter().flat_map(|(filter, group)| {
            let corrections = self.check_group(filter, group, roster, as_of).into_iter();
            corrections
                .map(|correction| GroupOp(Op::Correction { group: Arc::clone(filter), correction }))
        });
        ops.take(MAX_CORRECTIONS).collect()
    }

    fn check_group(
        &mut self,
        filter: &Filter,
        group: &Group,
        roster: &dyn GroupRoster,
        as_of: LogOffset,
    ) -> Vec<Correction> {
        let mut corrections = Vec::new();
        let mut subscribers = BTreeMap::from_iter(roster.subscribers(without_part(filter)));
        if subscribers.is_empty() && group.can_be_abandoned(as_of) {
            corrections.push(Correction::Abandoned { as_of });
        }
        for member in group.members() {
            let membership = subscribers.remove(&member.id);
            // The tables may not show a newer connection or its session yet.
            if member.epoch() <= Epoch::at(as_of) {
                let presence = roster.presence(&member.id);
                corrections.extend(self.check_member(filter, member, presence, membership));
            }
        }
        for (member, membership) in subscribers {
            if roster.presence(&member) == Presence::Offline {
                let (epoch, membership) = (Epoch::NONE, Some(membership));
                corrections.push(Correction::Subscription { member, epoch, membership });
            }
        }
        let now_ms = running_time::expiry_ms(self.ttl_ms);
        if group.may_have_expired(now_ms)
            && self.has_lasted(filter, Condition::Expired, EXPIRY_INTERVAL)
        {
            corrections.push(Correction::Expire { now_ms });
        }
        let retry_after = match group.parked().messages {
            0 => AVOIDANCE,
            parked => RETRY_INTERVAL.max(RETRY_INTERVAL_PER_MESSAGE * parked as u32),
        };
        if group.has_declines() && self.has_lasted(filter, Condition::Declined, retry_after) {
            corrections.push(Correction::RetryDeclined);
        }
        corrections
    }

    fn check_member(
        &mut self,
        filter: &Filter,
        known: &Member,
        presence: Presence,
        membership: Option<Membership>,
    ) -> Option<Correction> {
        let (member, epoch) = (known.id.clone(), known.epoch());
        let has_only_qos1 = || known.leases().all(|leased| leased.exchange.may_repeat());
        match presence {
            Presence::Connected(current) if current == epoch => None,
            _ if known.is_connected() => Some(Correction::Disconnected { member, epoch }),
            // The new connection tells the group itself.
            Presence::Connected(_) => None,
            Presence::Offline => {
                // A former member stays only for its QoS 2 leases.
                let is_stale = known.membership != membership
                    || (membership.is_none()
                        && (!known.has_leases()
                            || known.leases().any(|leased| leased.exchange.may_repeat())));
                is_stale.then_some(Correction::Subscription { member, epoch, membership })
            }
            Presence::Ended => {
                let wait = if has_only_qos1() { ACK_WAIT } else { CLOSE_WAIT };
                let is_due = !known.owes_close()
                    || self.has_lasted(filter, Condition::Ended(member.clone()), wait);
                is_due.then_some(Correction::SessionEnded { member })
            }
        }
    }

    /// After this has returned `true`, the time starts again.
    fn has_lasted(&mut self, filter: &Filter, condition: Condition, time: Duration) -> bool {
        let key = (Arc::clone(filter), condition);
        let since = self.previous.remove(&key).unwrap_or_else(Instant::now);
        let has_lasted = since.elapsed() >= time;
        if !has_lasted {
            self.current.insert(key, since);
        }
        has_lasted
    }
}

//! What happened to a message. Times are Unix times in milliseconds.

use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, QoS, TopicFilter};
use sluice_storage::facts::Gap;
use sluice_telemetry::DropReason;

use super::away::Away;
use super::near_miss::NearMiss;

#[derive(Clone, Debug)]
pub struct Explanation {
    /// Sorted by client and filter.
    pub recipients: Vec<Recipient>,
    /// More subscriptions matched than are listed.
    pub is_truncated: bool,
    /// Set if subscriptions may be missing because their records are.
    pub gap: Option<Gap>,
    /// Set if the question named a client that is not among the recipients.
    pub absence: Option<Absence>,
}

impl Explanation {
    /// Of several subscriptions, the one that came closest to a delivery speaks for the client.
    pub fn closest(&self, client: &ClientId) -> Option<&Recipient> {
        let own = self.recipients.iter().filter(|it| it.client_id == *client);
        own.min_by_key(|it| rank(&it.outcome))
    }
}

fn rank(outcome: &Outcome) -> u8 {
    match outcome {
        Outcome::Acknowledged => 0,
        Outcome::Sent | Outcome::Rejected(_) | Outcome::Unacknowledged => 1,
        Outcome::Waiting | Outcome::Backlogged | Outcome::NotRouted | Outcome::Unknown(_) => 2,
        Outcome::Dropped(_) | Outcome::Offline | Outcome::Filtered => 3,
        Outcome::GivenTo(_) | Outcome::NoLocal => 4,
    }
}

/// A subscription that matched at the time, or a later member of a group that got the message.
#[derive(Clone, Debug)]
pub struct Recipient {
    pub client_id: ClientId,
    pub filter: TopicFilter,
    /// The QoS of the copy, if known.
    pub qos: Option<QoS>,
    pub outcome: Outcome,
    /// How the session ended, if that dropped the copy. Set only for the client in the question.
    pub ending: Option<Ending>,
    /// Set if the outcome is due to the client's absence. Only the client in the question has a reason.
    pub away: Option<Away>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged,
    /// The client has answered with this error code in its PUBACK or PUBREC.
    Rejected(u8),
    /// The copy was passed to the connection at QoS 0.
    Sent,
    /// The copy is queued or in flight.
    Waiting,
    /// The copy waits for any member of the group.
    Backlogged,
    /// The dispatcher has not reached the message.
    NotRouted,
    /// This includes expiry, and a denial by the client's rules.
    Dropped(DropReason),
    /// The copy was sent, but the connection of a clean session ended without an acknowledgement.
    Unacknowledged,
    GivenTo(ClientId),
    /// The client was offline, and the copy had QoS 0.
    Offline,
    NoLocal,
    /// An integration left the message out.
    Filtered,
    Unknown(Doubt),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    Gap(Gap),
    /// Copies that the journal cannot tell apart had different outcomes.
    Twins,
    /// The connection began or ended while the dispatcher routed the message.
    Race,
    /// More copies were dropped for this recipient than the journal lists.
    ManyDropped(DropReason),
    /// The subscription reads from the history, which leaves no records.
    Replay,
    /// A later SUBSCRIBE may have brought it as a retained message.
    Retained,
    /// The backup of a cluster was restored, and may have brought the copy back.
    Restored,
}

impl From<Gap> for Outcome {
    fn from(gap: Gap) -> Self {
        Self::Unknown(Doubt::Gap(gap))
    }
}

/// Why a client had no matching subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Absence {
    pub cause: Cause,
    /// The mount point of its listener, if its subscriptions show one.
    pub mount_point: Option<Mount>,
    /// Its first matching subscription after the message.
    pub subscribed_later: Option<Change>,
    /// Why its session had ended, or why it had none.
    pub away: Option<Away>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    Ended(Change, Ending),
    Denied {
        subscribe: Change,
        reason: Box<str>,
    },
    /// The client later read the topic from the history, which leaves no records.
    Replay(TopicFilter),
    /// See [`Doubt::Retained`].
    Retained,
    /// The subscription came later with an import or a restore, so it may be older than the message.
    Imported,
    /// The client's own filter matches, but a rewrite rule had replaced it.
    Rewritten {
        requested: TopicFilter,
        stored: TopicFilter,
    },
    /// A change of the rewrite rules has moved the subscription, or could not. The text is that of
    /// the timeline, and begins with "moved" or "not moved".
    RuleChange(Box<str>),
    NearMiss(TopicFilter, NearMiss),
    /// The client belongs to a tenant, and the topic does not belong to that one.
    OutsideTenant,
    NoMatch,
    NoSession,
    Unknown(Gap),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub filter: TopicFilter,
    pub time_ms: Option<u64>,
}

/// How a subscription ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Unsubscribed,
    RemovedByAdministrator,
    /// The session went on, and no record says who removed the subscription.
    Removed,
    CleanStart,
    /// The session lasted only as long as its connection.
    Disconnected,
    SessionExpired,
    SessionRemoved,
    /// The session ended, and no record says why.
    SessionEnded,
    Unknown,
}

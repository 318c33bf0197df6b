//! The operations on groups in the queue log, and the replies in the downlink. Both are stored, so
//! add new variants at the end.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::QoS;
use sluice_storage::{Epoch, LogOffset, MemberId, MemberRequest, Membership};

use super::entry::Flags;
use crate::effects::Effects;
use crate::record::{OfPart, Part};

/// The whole filter of a group.
pub(super) type Filter = Arc<str>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupOp(pub(super) Op);

impl OfPart for GroupOp {
    const PART: Part = Part::Groups;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Op {
    Request {
        group: Filter,
        member: MemberId,
        epoch: Epoch,
        request: MemberRequest,
    },
    Correction {
        group: Filter,
        correction: Correction,
    },
    Query(Query),
    /// Asks whether a group that is spread still has earlier messages for these members. For each,
    /// the answer is the end of its leases, or `None` if more may follow.
    Earlier {
        group: Filter,
        members: Vec<MemberId>,
    },
}

/// What the sweep has found. One that names an epoch has no effect if the member has joined again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Correction {
    /// The connection has ended without telling the group what it has sent.
    Disconnected {
        member: MemberId,
        epoch: Epoch,
    },
    /// The subscription of an offline member, which the group may not know yet.
    Subscription {
        member: MemberId,
        epoch: Epoch,
        membership: Option<Membership>,
    },
    SessionEnded {
        member: MemberId,
    },
    /// The group had no subscribers at this position of the control log, or later.
    Abandoned {
        as_of: LogOffset,
    },
    Expire {
        now_ms: u64,
    },
    /// Forgets who has declined what, because topic rules can change.
    RetryDeclined,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Query {
    /// The groups that know this member.
    GroupsOf(MemberId),
    /// The groups in which messages wait, or are leased.
    Backlogs,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupReply {
    pub(super) group: Filter,
    pub(super) member: MemberId,
    pub(super) epoch: Epoch,
    pub(super) notice: Notice,
}

impl OfPart for GroupReply {
    const PART: Part = Part::Groups;
}

/// Answers a [`Query`]: the groups, each with the length of its backlog.
pub(super) type Found = Vec<(Filter, u64)>;

/// A [`GroupNotice`](sluice_storage::GroupNotice) without its messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Notice {
    Joined { serial: u64, numbers: Range<u64>, packet_ids: Vec<u16> },
    Page { numbers: Range<u64>, end: u64, resumed_below: u64, leases: Vec<PagedLease> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PagedLease {
    pub number: u64,
    pub exchange: Exchange,
    pub expires_at_ms: Option<u64>,
}

/// How a leased message is sent. A later change of the subscription does not affect this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Exchange {
    /// `None` at QoS 0.
    pub packet_id: Option<u16>,
    pub delivery: Flags,
    pub subscription_id: Option<u32>,
    pub has_pubrec: bool,
}

impl Exchange {
    /// Whether another member may get the message after this one was sent it.
    pub(super) fn may_repeat(&self) -> bool {
        self.delivery.get().qos == QoS::AtLeastOnce
    }
}

/// What a group needs from its partition while it changes.
pub(super) struct Context<'a, 'b> {
    pub group: &'a Filter,
    /// The number of the partition's next lease.
    pub next_number: &'a mut u64,
    pub effects: &'a mut Effects<'b>,
}

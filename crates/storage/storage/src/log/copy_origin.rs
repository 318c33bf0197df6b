//! The origin of addressed copies: messages that a node writes to the log for one specific queue.

use std::sync::Arc;

use crate::ids::{DecisionSubject, Epoch, GroupId, Incarnation, LogOffset, Position, QueueKey};

/// The key of a routing decision: a message in the log, and a shared group that it matches. The key
/// does not contain the outcome, such as the chosen member, so it is also used to identify the
/// group's copy of the message.
///
/// The same key identifies a copy that the rate limit of DEVICE queues has refused, even if that
/// copy belongs to no group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DecisionKey {
    /// The position of the message's batch.
    pub position: Position,
    /// The index of the message in its batch.
    pub index: u32,
    /// The shared group, or the client for a refused copy that belongs to no group.
    pub subject: DecisionSubject,
}

impl DecisionKey {
    #[inline]
    pub fn for_group(position: Position, index: u32, group: GroupId) -> Self {
        Self { position, index, subject: DecisionSubject::group(group) }
    }

    /// The shared group. If the subject is a client, the result matches no group.
    #[inline]
    pub fn group(&self) -> GroupId {
        GroupId::new(self.subject.get())
    }
}

/// A queue that messages are moved from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SourceQueue {
    pub queue: QueueKey,
    /// The incarnation of the queue. If a member of a shared group has no durable queue, the field
    /// has another meaning. In a cluster, it is the epoch of the member's connection. On a single
    /// node, it is a log offset (see [`MovedFrom::returned`]).
    pub incarnation: Incarnation,
    /// For the queue of a session in a cluster: the message is moved only if the connection with
    /// this epoch is still the session's latest.
    pub epoch: Option<Epoch>,
}

/// The queue entry that a copy was moved from. If several records move the same entry, only the
/// first one counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MovedFrom {
    pub from: Arc<SourceQueue>,
    /// The sequence number of the entry. If the copy was never in a durable queue, the highest bit
    /// is set, and the other bits identify the copy and the reason for the move.
    pub seq: u64,
    /// The message's shared group.
    pub group: GroupId,
}

impl MovedFrom {
    /// The origin of a *return* on a single node: a member that has no durable queue gives an
    /// unacknowledged message back to its shared group. `source` locates the message in the log
    /// record from which the member got it.
    ///
    /// There is no queue entry to refer to, so the fields encode `source` instead. The queue is a
    /// group with an empty name, which no real group has. `incarnation` is the log offset, and
    /// `seq` is the index in the batch, with the highest bit set to mean "no queue entry".
    pub fn returned(source: DecisionKey) -> Self {
        let queue = QueueKey::DeviceGroup(Arc::from(""));
        let from = SourceQueue {
            queue,
            incarnation: Incarnation::at(source.position.offset),
            epoch: None,
        };
        Self {
            from: Arc::new(from),
            seq: (1 << 63) | u64::from(source.index),
            group: source.group(),
        }
    }

    /// The inverse of [`Self::returned`]: returns its `source`, or `None` if this value was not
    /// created by that function.
    pub fn returned_source(&self) -> Option<DecisionKey> {
        let is_return = matches!(&self.from.queue, QueueKey::DeviceGroup(name) if name.is_empty());
        let position =
            Position { partition: 0, offset: LogOffset::new(self.from.incarnation.get()) };
        is_return.then_some(DecisionKey::for_group(position, self.seq as u32, self.group))
    }
}

/// Why a node has created a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyOrigin {
    /// The copy is a retained message for a new subscription, or a message that was imported from
    /// another broker.
    RetainedOrImported,
    /// The copy records a decision: which member of a shared group was selected, that the message
    /// waits in the backlog of the group, or that a rate limit has refused the copy.
    Decided(DecisionKey),
    /// A message for a shared group was moved from another queue, or a member has given it back.
    Moved(MovedFrom),
}

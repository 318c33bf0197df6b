//! Leases, by which the members of a shared group get its messages in a cluster
//! (docs/decisions/010).
//!
//! A message stays in its group until a member acknowledges it. A member's connection offers
//! *credit*: packet IDs that it uses for nothing else. The group *leases* messages to those IDs. A
//! lease has no timeout, and outlasts the connection if the message may have been sent.
//!
//! Leases have rising numbers that never repeat. A connection sends them in this order.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS, SubscriptionOptions};

use crate::append::AppendCallback;
use crate::ids::{Epoch, Incarnation};
use crate::operation::{BoxFuture, StorageError};
use crate::record::MessageRef;

/// How a group distributes its messages (`mqtt.shared-subscriptions.processing-type`).
///
/// Stored data refers to a policy by its index, so add new policies at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Policy {
    #[default]
    RoundRobin,
    /// All messages go to one member as long as it is available.
    Sticky,
    /// Messages of the same publisher go to the same member.
    HashClient,
    /// Messages with the same topic go to the same member.
    HashTopic,
    /// The member with the fewest unacknowledged and queued messages is next.
    LeastInflight,
}

impl Policy {
    /// In the order of the variants.
    pub const NAMES: [(&'static str, Policy); 5] = [
        ("ROUND_ROBIN", Policy::RoundRobin),
        ("STICKY", Policy::Sticky),
        ("HASH_CLIENT", Policy::HashClient),
        ("HASH_TOPIC", Policy::HashTopic),
        ("LEAST_INFLIGHT", Policy::LeastInflight),
    ];

    pub fn name(self) -> &'static str {
        let entry = Self::NAMES.iter().find(|(_, policy)| *policy == self);
        entry.map_or("", |(name, _)| name)
    }

    /// Ignores case, and accepts dashes instead of underscores.
    pub fn parse(text: &str) -> Option<Self> {
        let normalized = text.trim().to_ascii_uppercase().replace('-', "_");
        Self::NAMES.into_iter().find(|(name, _)| *name == normalized).map(|(_, policy)| policy)
    }
}

/// Identifies the session of a member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberId {
    pub client_id: Arc<str>,
    pub incarnation: Incarnation,
}

impl MemberId {
    pub fn new(client_id: &ClientId, incarnation: Incarnation) -> Self {
        Self { client_id: Arc::from(client_id.as_str()), incarnation }
    }
}

/// A member's subscription, and the kind of its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    qos: u8,
    retain_as_published: bool,
    subscription_id: Option<u32>,
    persistent: bool,
    application: bool,
}

impl Membership {
    pub fn new(options: SubscriptionOptions, persistent: bool, application: bool) -> Self {
        let SubscriptionOptions { qos, retain_as_published, subscription_id, .. } = options;
        Self { qos: qos.bits(), retain_as_published, subscription_id, persistent, application }
    }

    /// How the member receives a message that was published with these flags.
    pub fn delivery(self, published: Delivery) -> Delivery {
        let mut options =
            SubscriptionOptions::v3(QoS::from_bits(self.qos).unwrap_or(published.qos));
        options.retain_as_published = self.retain_as_published;
        options.delivery(published.qos, published.retain)
    }

    pub fn subscription_id(self) -> Option<u32> {
        self.subscription_id
    }

    /// Whether messages wait for the member while it is offline.
    pub fn is_durable(self) -> bool {
        self.persistent && self.qos > 0
    }

    pub fn is_application(self) -> bool {
        self.application
    }
}

/// The packet IDs `first..first + count`. They do not wrap around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdBlock {
    pub first: u16,
    pub count: u16,
}

impl IdBlock {
    pub fn ids(self) -> impl Iterator<Item = PacketId> {
        (self.first..=u16::MAX).take(self.count.into()).filter_map(PacketId::new)
    }
}

/// Whether a connection keeps up with its messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pace {
    #[default]
    Ready,
    /// The write buffer is full. Only [`Policy::Sticky`] skips the member.
    Slow,
    /// The member is slow, and the settings say that every policy skips it.
    Skipped,
}

/// What a connection tells one of its groups. The numbers are those of leases.
///
/// The queue log stores these, so add new variants at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRequest {
    /// Makes this connection the one that gets the member's messages, and ends the credit of
    /// earlier ones. Sent again whenever the subscription changes. Without a subscription, the
    /// member gets no new leases. The group answers with [`GroupNotice::Joined`].
    Join {
        serial: u64,
        membership: Option<Membership>,
    },
    /// The packet IDs that the group may use. Each is free again after [`Self::Ack`].
    Credit(IdBlock),
    Pace(Pace),
    /// Asks for a [`GroupNotice::Page`].
    Read {
        from: u64,
        max_bytes: u32,
    },
    /// The client has sent PUBREC.
    Received(Vec<u64>),
    /// The messages are delivered, or the connection has dropped and counted them.
    Ack(Vec<u64>),
    /// The client may not read these messages, and has never been sent them.
    Decline(Vec<u64>),
    /// The connection has ended, and has sent no lease from `sent_below` on that has a packet ID.
    Close {
        sent_below: u64,
        ends_session: bool,
    },
}

/// A message that a group has given to one member.
#[derive(Clone, Debug)]
pub struct Lease {
    pub number: u64,
    pub message: MessageRef,
    pub delivery: Delivery,
    /// `None` at QoS 0.
    pub packet_id: Option<PacketId>,
    pub subscription_id: Option<u32>,
    pub expires_at_ms: Option<u64>,
    /// An earlier connection may have sent the message.
    pub is_resumed: bool,
    /// The client has sent PUBREC. The server must send PUBREL, and not PUBLISH.
    pub has_pubrec: bool,
}

/// What a group tells a connection. Notices can repeat, and arrive in any order.
#[derive(Clone, Debug)]
pub enum GroupNotice {
    /// Answers the [`MemberRequest::Join`] with this `serial`. The member's leases have the
    /// `packet_ids`, and lie within `numbers`, which is empty if there are none.
    Joined { serial: u64, numbers: Range<u64>, packet_ids: Vec<PacketId> },
    /// All leases of the member within `numbers`. Its newest lease is below `end`.
    Page { numbers: Range<u64>, end: u64, leases: Vec<Lease> },
    /// The group may have new [parts](GroupLink::parts).
    Spread,
    /// Of the messages that precede those in the group's parts, the member gets only its leases
    /// below `end`. Follows the `Join` of a part.
    Drained { end: u64 },
}

/// The write side of a member's connection.
pub trait LeaseHolder: Send + Sync {
    fn notify(&self, group: &Arc<str>, notice: GroupNotice);
}

/// One connection's access to its groups, which are named by their whole filters.
///
/// A group applies requests in order. The link repeats the newest `Join` until it is answered, and
/// the newest `Read` until a page covers its start.
pub trait GroupLink: Send + Sync {
    /// Never calls the [`LeaseHolder`], so the caller may hold its lock.
    fn send(&self, group: &Arc<str>, request: MemberRequest);

    /// Like [`Self::send`], and reports when the request is durable. The callback may run at once.
    fn store(
        &self,
        group: &Arc<str>,
        request: MemberRequest,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    );

    /// See [`Leases::parts`]. The caller may hold its lock.
    fn parts(&self, group: &str) -> Vec<Arc<str>>;

    /// Finds all groups that know the session, including those that it has unsubscribed from.
    fn find_groups(&self) -> BoxFuture<'_, Result<Vec<Arc<str>>, StorageError>>;
}

/// The state of a member's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Connected(Epoch),
    Offline,
    Ended,
}

/// This node's tables, with which the groups are compared from time to time.
pub trait GroupRoster: Send + Sync {
    fn subscribers(&self, group: &str) -> Vec<(MemberId, Membership)>;

    fn presence(&self, member: &MemberId) -> Presence;
}

/// The shared groups of a cluster.
pub trait Leases: Send + Sync {
    /// Passes the notices for a connection to `holder`, until the link is dropped.
    fn link(
        &self,
        member: MemberId,
        epoch: Epoch,
        holder: Weak<dyn LeaseHolder>,
    ) -> Arc<dyn GroupLink>;

    /// The names of the parts over which a group is or was spread. A member joins each like a group.
    fn parts(&self, group: &str) -> Vec<Arc<str>>;

    /// How many messages wait in each group. Leaves out the groups that have neither waiting nor
    /// leased messages, and those that do not answer in time.
    fn backlogs(&self) -> BoxFuture<'_, BTreeMap<Arc<str>, u64>>;

    /// Like [`Self::backlogs`], but waits for all answers. The caller limits the wait.
    fn busy_groups(&self) -> BoxFuture<'_, Result<BTreeMap<Arc<str>, u64>, StorageError>>;

    /// Call this once the tables are loaded.
    fn set_roster(&self, roster: Weak<dyn GroupRoster>);
}

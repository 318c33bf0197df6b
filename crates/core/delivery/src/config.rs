//! Settings for sending to clients.

use std::time::Duration;

use sluice_limits::RateWindows;
use sluice_storage::Erasures;

use super::{BacklogMemory, DelayedMemory};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryConfig {
    /// The high-water mark: a connection with more buffered bytes is non-writable (OUT-1).
    pub write_buffer_high_bytes: usize,
    /// The low-water mark: below this number of buffered bytes, a connection is writable again.
    /// Must not exceed the high-water mark.
    pub write_buffer_low_bytes: usize,
    /// Receive Maximum of MQTT 3 clients, which cannot send one (RM-1).
    pub v3_receive_maximum: u16,
    /// The maximum number of delayed messages per connection (RM-2). If a session has no durable
    /// queue, its QoS 1 and 2 messages are *delayed* in memory while the client has no credit or is
    /// not writable. Further messages are dropped as `Inflight window exceeded`, or as
    /// `Channel not writable` if the client does not read.
    pub delayed_messages: usize,
    /// The maximum total size of the delayed messages per connection.
    pub delayed_bytes: usize,
    /// A memory budget for the delayed messages of all connections. A connection uses the budget
    /// only for the part of its buffered and delayed bytes that exceeds the high-water mark. When
    /// the budget is exhausted, further messages above that mark are dropped as described for
    /// [`Self::delayed_messages`].
    pub delayed_memory: DelayedMemory,
    /// A memory budget for what all connections hold apart from [`Self::delayed_memory`].
    pub backlog_memory: BacklogMemory,
    /// How long a message may be delayed (RM-2) before it is dropped as `Inflight window exceeded`.
    /// Does not apply to messages from a shared group's backlog.
    pub delayed_ttl: Duration,
    /// The maximum number of topic aliases per client, or 0 to disable aliases (MEM-7).
    pub topic_alias_max: u16,
    /// Topics shorter than this get no alias.
    pub topic_alias_min_bytes: usize,
    /// Rate limit per subscriber for messages that were published at QoS 0 (OUT-5).
    pub outgoing_rate: Option<RateWindows>,
    /// No client gets these messages, whatever has offered them.
    pub erasures: Erasures,
}

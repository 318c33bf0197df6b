//! Sends messages and acknowledgements to one connected client.
//!
//! The dispatcher gives the client's [`Outbox`] a copy of each message. The session task gives it
//! the control packets to send, and the acknowledgements that the client has sent. The outbox
//! writes to the socket in order, as far as the client's credit and the water marks of the write
//! buffer allow. It does not decide who receives a message, and never waits for the session task.
//!
//! QoS 1 and 2 messages have four sources: the session's queue (`queue_delivery`), memory if the
//! session has no queue (`delayed`), the history (`replay_delivery`), and in a cluster the leases of
//! shared groups (`lease_delivery`).
//!
//! One lock protects the parts in `write_state`. Each part owns its fields: `encoder` builds the
//! packets, `output` buffers them, `socket` decides who writes them, and `copy_notes` tells the
//! journal what became of them.
//!
//! Labels such as OUT-1 and RM-2 refer to docs/requirements.md.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | writer | 1 per connection; on plain TCP, only while data remains unwritten | writes the outbox to the socket, and reads the durable queue when there is space |
//! | topic questions | 1 for each source of a connection, while it waits | asks the topic service whether the client may receive the next messages (`questions`) |
//!
//! # Steps of a PUBLISH
//!
//! These steps follow routing. The numbers appear as `step=N` in the trace log.
//!
//! * **Step 10**, in the dispatcher: [`Outbox::offer_queued`] encodes the PUBLISH if the copy is
//!   next in the queue, its packet ID is reserved, and the client can take it. Otherwise, the copy
//!   stays in the queue, and the writer task sends it later.
//! * **Step 11**, in the dispatcher: on plain TCP, `write_now` in `write_state` writes as much as the
//!   socket accepts. The writer task writes the rest, and all data on other transports.
//! * **Step 12**, in the subscriber's session task: [`Outbox::acknowledge`] handles the PUBACK,
//!   which removes the copy from the queue and frees credit. Without a PUBACK, Sluice resends the
//!   message with DUP after the next CONNECT.

mod ack_timer;
mod alias;
mod backlog_memory;
mod client_acks;
mod client_topics;
mod config;
mod connection_metrics;
mod copy_notes;
mod credit;
mod delayed;
mod delayed_memory;
mod encoder;
mod group_cursor;
mod group_leases;
mod id_set;
mod lease_delivery;
mod lease_sender;
mod live_topics;
mod lock;
mod out_buffer;
mod outbox;
mod output;
mod packet_ids;
mod pause;
mod pending_pubrecs;
mod questions;
mod queue_cursor;
mod queue_delivery;
mod replay_delivery;
mod send_limits;
mod session_handles;
mod socket;
mod unacked_group_messages;
mod watermark;
mod write_state;
mod writer;

#[cfg(test)]
mod allocation_tests;
#[cfg(test)]
mod direct_write_tests;
#[cfg(test)]
mod interleave;
#[cfg(test)]
mod lease_tests;
#[cfg(test)]
mod stalled_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, Delivery, ProtocolVersion};
use sluice_storage::Batch;

pub use backlog_memory::BacklogMemory;
pub use client_acks::{ClientAck, WrongAck};
pub use config::DeliveryConfig;
pub use delayed_memory::DelayedMemory;
pub use group_leases::GroupSettings;
pub use outbox::{Outbox, OutboxStatus, OutgoingAck, RetainedSender};
pub use output::OutputTap;
pub use questions::Permission;
pub use send_limits::SendLimits;
pub use session_handles::{
    HandleId, SessionHandle, SessionHandles, SessionSnapshot, last_session_number,
};
pub use socket::{OutboxOwner, Socket};
pub use unacked_group_messages::{GroupCopy, ReturnedMessage};
pub use writer::write;

/// Decides whether a client may receive messages on a topic. Called for each message just before it
/// is encoded, so that changed rules apply at once, even to retained and queued messages. The
/// second argument is the topic as the client knows it, if its subscription is rewritten. Both are
/// the client's [own names](Mount).
pub type ReceivePermissions = Arc<dyn Fn(&str, Option<&str>) -> Permission + Send + Sync>;

/// Properties of a connection that affect sending. They are known after CONNECT, and never change.
#[derive(Clone)]
pub struct OutboxSettings {
    /// For log lines and metrics.
    pub client_id: ClientId,
    pub version: ProtocolVersion,
    /// The client's Receive Maximum; never 0.
    pub receive_maximum: u16,
    /// The client's Maximum Packet Size, in bytes.
    pub maximum_packet_size: Option<u32>,
    /// The client's Topic Alias Maximum.
    pub topic_alias_maximum: u16,
    /// Whether acknowledgements may carry Reason Strings and User Properties (MQTT-3.1.2-29).
    pub problem_information: bool,
    /// The topics that the client may receive. With `None`, the client may receive everything
    /// except the connect and disconnect events under `$SYS`. The outbox does not enforce this
    /// exception, so callers must ask [`Outbox::may_receive`] before they offer such an event.
    pub permissions: Option<ReceivePermissions>,
    /// No message outside it is sent, whatever the session has subscribed to.
    pub mount: Mount,
}

/// A copy of a message for one client.
#[derive(Clone, Copy, Debug)]
pub struct Outgoing<'a> {
    pub batch: &'a Arc<Batch>,
    /// The message's index in the batch.
    pub index: usize,
    /// The QoS and the RETAIN flag for this client.
    pub delivery: Delivery,
    pub subscription_ids: &'a [u32],
    /// The throughput quota has already been charged for this copy.
    pub quota_charged: bool,
    /// Set if the copy belongs to a shared group and is not stored in a durable queue.
    pub group: Option<GroupCopy>,
}

impl<'a> Outgoing<'a> {
    fn topic(self) -> &'a str {
        self.batch.view(self.index).topic
    }
}

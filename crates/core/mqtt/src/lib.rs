//! Types of the MQTT specification, and a [`codec`] for its packets.
//!
//! [`TopicFilter`] and [`PacketId`] are validated when they are created. This crate does no I/O and
//! no logging, and uses neither Tokio nor a clock.

mod client_id;
pub mod codec;
pub mod disallowed;
mod event_type;
mod message;
pub mod mount;
mod natural_order;
mod packet_id;
mod prefixes;
mod qos;
mod reason;
mod requested_filter;
pub mod sparkplug;
mod topic;
mod version;

pub use client_id::{ByClientId, ClientId, HasClientId};
pub use event_type::{EventType, is_integration_topic};
pub use message::{Delivery, RetainHandling, SubscriptionOptions};
pub use natural_order::natural_order;
pub use packet_id::PacketId;
pub use prefixes::{ReplayFilter, ReplayOffset};
pub use qos::QoS;
pub use reason::ReasonCode;
pub use requested_filter::RequestedFilter;
pub use topic::{
    TopicError, TopicFilter, check_topic_name, covers, has_reserved_prefix, is_bridge_state,
    is_client_event, is_reserved, matches, overlap,
};
pub use version::ProtocolVersion;

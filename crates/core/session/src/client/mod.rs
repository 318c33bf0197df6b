//! The state of one connected client. It refers to no component of this crate, so all of them can
//! use it.
//!
//! * `incoming`: a new connection, as the listener passes it in
//! * `read_buffer`: received bytes that are not decoded yet
//! * `request`: a validated CONNECT
//! * `inbound_state`: the permission to append, and the open QoS 2 exchanges
//! * `replays`: subscriptions that wait for their retained messages
//! * `conn`: the connection, as other tasks see it
//! * `permissions`: ends a connection that has lost its permissions
//! * `receiving`: which messages the client may receive

mod activity;
pub(crate) mod conn;
pub(crate) mod inbound_state;
pub(crate) mod incoming;
pub(crate) mod permissions;
pub(crate) mod read_buffer;
pub(crate) mod receiving;
pub(crate) mod replays;
pub(crate) mod request;

//! Serves a connection, from its first byte to its end.
//!
//! * `handshake_stream`: the stream before the outbox takes over writing
//! * `authentication`: authenticates a client, at CONNECT and later
//! * `large_packets`: the memory for packets that are larger than one read
//! * `look_ahead`: finds a DISCONNECT behind messages that have to wait
//! * `will`: checks the Will of a CONNECT, and applies the message rules to it
//! * `handshake`: reads, checks and answers CONNECT
//! * `task`: reads and handles all later packets
//! * `checks`: ends connections that are silent or have lost their permissions

mod authentication;
pub(crate) mod checks;
mod handled_packets;
pub(crate) mod handshake;
mod handshake_stream;
mod large_packets;
mod look_ahead;
pub(crate) mod task;
mod will;

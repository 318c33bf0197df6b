//! Records the packets of single clients for administrators. Nothing is stored.
//!
//! A connection only copies bytes into a buffer of limited size. They are described, without their
//! secrets, when the reader fetches them, and only this description leaves the node.
//!
//! * `record`: what a connection has noted, and its description
//! * `restart`: finds a CONNECT that has become a part of other packets
//! * `buffer`: one trace on this node
//! * `tap`: takes the packets of one connection to its traces
//! * `traces`: all traces on this node, and their limits

pub(crate) mod buffer;
pub(crate) mod record;
mod restart;
pub(crate) mod tap;
pub(crate) mod traces;

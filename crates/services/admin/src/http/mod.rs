//! Handles HTTP connections and requests, whatever their route: limits, timeouts and the format of
//! errors. It uses none of the broker's state.

pub(crate) mod client_address;
pub(crate) mod connection;
pub(crate) mod error;
pub(crate) mod request;

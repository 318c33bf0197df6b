//! Protobuf and Sparkplug B payloads become JSON. Clients connect to `front`, and administrators ask
//! `back`.

pub mod protobuf;
mod reading;
pub mod sparkplug;

pub use reading::{Hook, decoded};

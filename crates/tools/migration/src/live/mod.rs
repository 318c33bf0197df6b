//! Reads a broker that is still running.
//!
//! `rest` reads lists that change meanwhile. `emqx` and `tbmq` use it to find the persistent
//! sessions, and `sessions` turns these into Sluice's. `via_bridge` adapts an import from any broker
//! that keeps serving clients after it.

mod emqx;
pub(crate) mod rest;
mod sessions;
pub(crate) mod tbmq;
mod via_bridge;

pub use emqx::read_emqx_sessions;
pub use rest::RestApi;
pub use via_bridge::adapt_to_bridge;

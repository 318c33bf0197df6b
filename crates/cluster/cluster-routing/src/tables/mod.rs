//! Sessions and subscriptions, at every control position that a dispatcher may still need.
//!
//! The lowest such position is the *floor*. It rises with the dispatchers' checkpoints.

mod clients;
mod feed;
mod history;
mod snapshot;
mod subscriptions;
#[cfg(test)]
mod tests;
mod versions;

pub(crate) use feed::Tables;
pub(crate) use snapshot::{Match, Snapshot};

//! The rows of the tables.
//!
//! The table topics have them as of one position of the control log. Every node keeps the later
//! changes, so that any node can become the table writer.

pub(crate) mod changes;
mod feed;
mod retained;
mod rows;
mod unsaved;

pub(crate) use feed::FED_TABLES;
pub use feed::Feed;
pub use retained::{RetainedRows, RetainedTopic};
pub(crate) use rows::shard_of;
pub use rows::{Resolve, Rows, accept_all};
pub(crate) use unsaved::{SavedState, Unsaved};

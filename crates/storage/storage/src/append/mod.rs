//! How a caller learns the outcome of a write to the log, a table or a queue.

mod callback;
mod pending;

pub use callback::{AppendCallback, AppendOutcome, Durability};
pub use pending::{PendingAppend, WarnOnFailure, pending_append};

//! Reads the queues of a stopped cluster whose logs have gaps, for a repair.
//!
//! Up to its first gap, a queue log gives the exact state. Behind it, sequence numbers and leases
//! may have shifted, so an acknowledgement could remove the wrong message. Of this *tail*, only the
//! messages count, and no limit drops any. The copies that the repair itself has routed belong to
//! the tail too, because no client had a chance to receive them.
//!
//! | module | contents |
//! |---|---|
//! | `additions` | the messages that a record adds |
//! | `spool` | keeps payloads in a file |
//! | `replay` | the state at the first gap, and the tail |
//! | `export` | visits the messages of both |

mod additions;
mod export;
mod replay;
mod spool;

pub use additions::{check_payload, check_record};
pub use export::{Findings, ReadTopic, Salvage, VisitMessage};

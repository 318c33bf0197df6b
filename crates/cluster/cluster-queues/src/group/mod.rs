//! Shared groups (docs/decisions/010). A message passes through three stages:
//!
//! ```text
//! waiting ──the policy picks a member──▶ assigned ──the member has credit──▶ leased ──▶ Ack
//! ```
//!
//! Only a leased message can have been sent, so the others can always go to another member.
//!
//! | module | contents |
//! |---|---|
//! | `entry` | the index entry of a message |
//! | `protocol` | the operations in the queue log, and the replies |
//! | `member` | one member: its connection, credit and leases |
//! | `policy` | chooses the member for a message |
//! | `state` | one group |
//! | `groups` | all groups of a partition, as a function of the queue log |
//! | `sweep` | compares the groups with the tables, at the owner |
//! | `client` | the requests of this node's connections |

mod client;
mod entry;
mod groups;
mod member;
mod policy;
mod protocol;
mod state;
mod sweep;

#[cfg(test)]
mod tests;

pub(crate) use client::GroupClient;
pub use entry::{GroupEntry, Holder};
pub(crate) use groups::Groups;
pub(crate) use protocol::{GroupOp, GroupReply};
pub(crate) use sweep::Sweep;

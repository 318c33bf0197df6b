//! The state of the cluster as a function of the control log. This module performs no I/O and
//! reads no clock. Its rules are part of the stored format, because all nodes must agree.

mod cluster;
mod generations;
mod placement;
mod spreads;

pub use cluster::{Address, PastLayout};
pub(crate) use cluster::{ClusterState, RecordedCheckpoint};
pub use spreads::Spreads;

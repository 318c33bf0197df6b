//! A node without its storage engine and its listeners.

mod assembly;
#[cfg(feature = "cluster")]
mod cluster;

pub(crate) use assembly::PARTITION;
pub use assembly::{LoadedNode, Node};
#[cfg(feature = "cluster")]
pub use cluster::{ClusterServices, cluster_settings, open_cluster};

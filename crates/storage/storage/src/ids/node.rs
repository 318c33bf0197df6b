//! The identifier of a node.

use std::sync::Arc;

/// The name of a node: `TB_SERVICE_ID`, or the host name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(pub Arc<str>);

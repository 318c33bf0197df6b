//! What a node reports about its listeners.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListenerReport {
    pub name: String,
    /// `tcp`, `ssl`, `ws`, `wss` or `unix`.
    pub r#type: String,
    /// An IP address with a port, or the path of a UNIX socket.
    pub address: String,
    /// Includes the connections that have not sent a CONNECT yet.
    pub connections: usize,
    /// `None`: only the limit of the node applies.
    pub max_connections: Option<usize>,
    pub max_packet_bytes: usize,
    pub proxy_protocol: bool,
    /// When the first of its certificates expires, in milliseconds since the Unix epoch.
    pub certificate_expires_at: Option<u64>,
}

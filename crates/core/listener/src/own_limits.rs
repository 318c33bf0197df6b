//! The limits of one listener, which a reload can change.

use std::sync::Arc;

use sluice_limits::Adjustable;
use sluice_telemetry::ListenerId;

use crate::config::ListenerConfig;
use crate::limits::ListenerLimit;

pub struct OwnLimits {
    pub(crate) id: ListenerId,
    pub(crate) connections: Arc<ListenerLimit>,
    pub(crate) max_packet_bytes: Adjustable<usize>,
}

impl OwnLimits {
    /// Applies the setting `key` to further connections. Returns `false` if it is no limit of this
    /// listener, or would allow packets above `storable_bytes`.
    pub fn update(&self, key: &str, config: &ListenerConfig, storable_bytes: usize) -> bool {
        let tcp = config.tcp.iter().map(|l| (&l.id, l.max_connections, l.max_packet_bytes));
        let unix = config.unix.iter().map(|l| (&l.id, l.max_connections, l.max_packet_bytes));
        let Some((_, connections, bytes)) = tcp.chain(unix).find(|(id, ..)| **id == self.id) else {
            return false;
        };
        match key.strip_prefix(&self.id.key("")) {
            Some("max_connections") => self.connections.set(connections),
            Some("max_payload_size" | "netty.max_payload_size") if bytes <= storable_bytes => {
                self.max_packet_bytes.set(bytes);
            }
            _ => return false,
        }
        true
    }
}

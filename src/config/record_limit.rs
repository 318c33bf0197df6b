//! The size limit of a cluster's Kafka records, which follows from the listeners' settings.

use sluice_listener::ListenerConfig;

/// The maximum overhead of a Kafka record, in addition to the batch that it contains.
#[cfg(feature = "cluster")]
const RECORD_OVERHEAD: usize = 64 * 1024;

/// Returns the size of the largest packet that any listener accepts.
pub(crate) fn max_packet_bytes(listener: &ListenerConfig) -> usize {
    let limits = listener.tcp.iter().map(|tcp| tcp.max_packet_bytes);
    limits.chain(listener.unix.iter().map(|unix| unix.max_packet_bytes)).max().unwrap_or(0)
}

#[cfg(feature = "cluster")]
pub(crate) fn max_record_bytes(listener: &ListenerConfig) -> usize {
    // One more packet can be added to a batch that is almost full.
    max_packet_bytes(listener) + sluice_limits::BATCH_BYTES + RECORD_OVERHEAD
}

/// Lowers the packet limit of every listener to at most `bytes`.
pub(crate) fn limit_packets(listener: &mut ListenerConfig, bytes: usize) {
    let ListenerConfig { tcp, unix, .. } = listener;
    let limits = tcp.iter_mut().map(|tcp| &mut tcp.max_packet_bytes);
    for limit in limits.chain(unix.iter_mut().map(|unix| &mut unix.max_packet_bytes)) {
        *limit = bytes.min(*limit);
    }
}

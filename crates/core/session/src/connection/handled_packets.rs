//! Counts the packets of one socket read, so that the metrics change only once for all of them.

use sluice_telemetry::metrics;

/// Updates the metrics when it is dropped, even if an invalid packet ends the decoding.
#[derive(Default)]
pub(super) struct HandledPackets {
    packets: u64,
    payload_bytes: u64,
}

impl HandledPackets {
    pub(super) fn count(&mut self, payload_bytes: usize) {
        self.packets += 1;
        self.payload_bytes += payload_bytes as u64;
    }
}

impl Drop for HandledPackets {
    fn drop(&mut self) {
        if self.packets > 0 {
            metrics::RECEIVED_PACKETS.add(self.packets);
        }
        if self.payload_bytes > 0 {
            metrics::RECEIVED_PAYLOAD_BYTES.add(self.payload_bytes);
        }
    }
}

//! One connection's contribution to the delivery metrics, updated once per batch instead of once
//! per message.

use sluice_mqtt::QoS;
use sluice_telemetry::metrics;

/// Remembers what this connection has added to each gauge, and subtracts it again when dropped.
#[derive(Debug, Default)]
pub(super) struct ConnectionMetrics {
    /// Messages sent since the last update, by QoS.
    sent: [u32; 3],
    payload_bytes: u32,
    reported_in_flight: u32,
    reported_delayed: u32,
    total_messages: u64,
    total_bytes: u64,
    /// Completed QoS 1 and 2 exchanges. Wraps around.
    pub(super) acknowledged: u32,
}

impl ConnectionMetrics {
    /// Counts a PUBLISH; the metric changes with the next update.
    pub(super) fn count_sent(&mut self, qos: QoS, payload_bytes: usize) {
        self.payload_bytes = self.payload_bytes.saturating_add(payload_bytes as u32);
        self.sent[qos as usize] += 1;
        self.total_messages += 1;
    }

    pub(super) fn count_written(&mut self, bytes: usize) {
        self.total_bytes += bytes as u64;
        metrics::SENT_BYTES.add(bytes as u64);
    }

    pub(super) fn totals(&self) -> (u64, u64) {
        (self.total_messages, self.total_bytes)
    }

    pub(super) fn update(&mut self, in_flight: usize, delayed: usize) {
        let counters =
            [&metrics::DELIVERED_QOS0, &metrics::DELIVERED_QOS1, &metrics::DELIVERED_QOS2];
        for (sent, counter) in self.sent.iter_mut().zip(counters) {
            if *sent > 0 {
                counter.add(u64::from(std::mem::take(sent)));
            }
        }
        if self.payload_bytes > 0 {
            metrics::SENT_PAYLOAD_BYTES.add(std::mem::take(&mut self.payload_bytes).into());
        }
        let gauges = [
            (&mut self.reported_in_flight, in_flight, &metrics::INFLIGHT),
            (&mut self.reported_delayed, delayed, &metrics::DELAYED),
        ];
        for (reported, current, gauge) in gauges {
            let before = std::mem::replace(reported, current as u32);
            if *reported != before {
                gauge.add(i64::from(*reported) - i64::from(before));
            }
        }
    }
}

impl Drop for ConnectionMetrics {
    fn drop(&mut self) {
        self.update(0, 0);
    }
}

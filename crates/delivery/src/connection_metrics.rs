//! One connection's contribution to the delivery metrics, updated once per batch instead of once
//! per message.

use sluice_mqtt::QoS;
use sluice_telemetry::metrics;

/// Remembers what this connection has added to each gauge, and subtracts it again when dropped.
#[derive(Debug, Default)]
pub(super) struct ConnectionMetrics {
    /// Messages sent since the last update, by QoS.
    sent: [u32; 3],
    reported_in_flight: u32,
    reported_delayed: u32,
}

impl ConnectionMetrics {
    /// Counts a PUBLISH; the metric changes with the next update.
    pub(super) fn count_sent(&mut self, qos: QoS) {
        self.sent[qos as usize] += 1;
    }

    pub(super) fn update(&mut self, in_flight: usize, delayed: usize) {
        let counters =
            [&metrics::DELIVERED_QOS0, &metrics::DELIVERED_QOS1, &metrics::DELIVERED_QOS2];
        for (sent, counter) in self.sent.iter_mut().zip(counters) {
            if *sent > 0 {
                counter.add(u64::from(std::mem::take(sent)));
            }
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

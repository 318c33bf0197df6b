//! The warning that a full queue is dropping messages.

use super::named_values::named_values;
use super::throttle::Throttle;

named_values! {
    /// The limit that a queue has reached, named after the setting that raises it.
    pub enum FullQueue {
        Device = "mqtt.persistent-session.device.persisted-messages.limit",
        DeviceBurst = "mqtt.persistent-session.device.persisted-messages.burst-bytes",
        Application = "queue.kafka.app-persisted-msg.topic-properties",
        ApplicationGroup = "queue.kafka.app-persisted-msg-shared.topic-properties",
        Integration = "retention",
        DelayedMessages = "mqtt.flow-control.delayed-queue-max-size",
        DelayedBytes = "mqtt.flow-control.delayed-queue-max-bytes",
        DelayedTotalBytes = "mqtt.flow-control.delayed-queue-total-bytes",
    }
}

/// One for each limit, so that an abandoned session cannot hide the losses of other queues.
static THROTTLES: [Throttle; FullQueue::ALL.len()] =
    [const { Throttle::per_minute() }; FullQueue::ALL.len()];

impl FullQueue {
    /// Logs a warning, at most once a minute. `client` is a client ID, or the filter of a shared
    /// group. The caller counts the dropped messages.
    pub fn warn(self, client: &str) {
        if let Some(suppressed) = THROTTLES[self as usize].ready() {
            tracing::warn!(
                client,
                setting = self.text(),
                suppressed,
                "a full queue is dropping messages; `sluice ctl drops` lists the affected clients"
            );
        }
    }
}

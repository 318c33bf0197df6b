//! The limits of queues that an operator can raise while the broker runs.

/// An engine never lowers one of these while it runs, because that would drop queued messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueSetting {
    DeviceMessages,
    DeviceBytes,
    /// The budget for [bursts](super::burst).
    BurstBytes,
    ApplicationBytes,
    ApplicationGroupBytes,
}

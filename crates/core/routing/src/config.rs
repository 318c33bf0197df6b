//! Settings for routing: retained messages, shared subscriptions and DEVICE queues.

use std::time::Duration;

use sluice_limits::{DataLimit, RateWindows};

use crate::subscriptions::client_patterns::ClientPatterns;
use crate::subscriptions::shared_group::Policy;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Messages of a shared group go only to writable members, as long as there are any (SHR-1).
    pub shared_skip_non_writable: bool,
    /// An APPLICATION member gets no new messages from its shared groups while it is not writable,
    /// or while too many messages are waiting for it (SHR-4).
    pub shared_skip_non_writable_apps: bool,
    /// How a shared group distributes messages among its members, unless it has its own policy.
    pub shared_policy: Policy,
    /// Lowers the limit on the unacknowledged messages of shared groups that each commit stores. A
    /// commit is copied several times on its way to disk, which a small machine has no room for.
    pub shared_unacknowledged_bytes: usize,
    /// The clients that get one copy of a message for each Subscription Identifier (CLI-1).
    pub copy_per_identifier: ClientPatterns,
    /// How often expired retained messages are removed.
    pub retained_expiry_period: Duration,
    /// Maximum number of retained messages, in total and per publisher. At either limit, a message
    /// for a new topic is refused with reason code 0x97 (Quota exceeded).
    pub retained_max_count: Option<DataLimit>,
    /// Maximum size of retained messages, in total and per publisher. A message that would exceed
    /// either limit is refused with 0x97.
    pub retained_max_bytes: Option<DataLimit>,
    /// Maximum memory of the messages that were published to `$delayed/…` and are not due yet.
    pub delayed_max_bytes: DataLimit,
    /// Rate limit for copies that are stored in DEVICE queues (DEV-7).
    pub device_persisted_rate: Option<RateWindows>,
}

#[cfg(any(test, feature = "test-util"))]
impl Config {
    /// Round robin among all connected members, and no limits.
    pub fn for_test() -> Self {
        Self {
            shared_skip_non_writable: false,
            shared_skip_non_writable_apps: false,
            shared_policy: Policy::RoundRobin,
            shared_unacknowledged_bytes: usize::MAX,
            copy_per_identifier: ClientPatterns::default(),
            retained_expiry_period: Duration::from_mins(1),
            retained_max_count: None,
            retained_max_bytes: None,
            delayed_max_bytes: DataLimit { total: 0, per_client: 0 },
            device_persisted_rate: None,
        }
    }
}

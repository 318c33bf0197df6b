//! The limits of a tenant (docs/tenant-quotas.md).

use std::num::{NonZeroU32, NonZeroU64};

use serde::{Deserialize, Serialize};

/// `None` means that only the broker's own limits apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Quotas {
    pub connections: Option<u64>,
    pub sessions: Option<u64>,
    pub subscriptions: Option<u64>,
    pub messages_per_second: Option<NonZeroU64>,
    pub bytes_per_second: Option<NonZeroU64>,
    pub requests_per_second: Option<NonZeroU64>,
    pub retained_messages: Option<u64>,
    pub delayed_messages: Option<u64>,
    pub queue_length: Option<NonZeroU32>,
    pub stored_bytes: Option<NonZeroU64>,
}

impl Quotas {
    pub fn get(&self, quota: Quota) -> Option<u64> {
        match quota {
            Quota::Connections => self.connections,
            Quota::Sessions => self.sessions,
            Quota::Subscriptions => self.subscriptions,
            Quota::MessagesPerSecond => self.messages_per_second.map(u64::from),
            Quota::BytesPerSecond => self.bytes_per_second.map(u64::from),
            Quota::RequestsPerSecond => self.requests_per_second.map(u64::from),
            Quota::RetainedMessages => self.retained_messages,
            Quota::DelayedMessages => self.delayed_messages,
            Quota::QueueLength => self.queue_length.map(|length| length.get().into()),
            Quota::StoredBytes => self.stored_bytes.map(u64::from),
        }
    }
}

/// One of the [`Quotas`]. As an error, it says that this quota is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("the tenant's quota {} is reached", self.name())]
pub enum Quota {
    Connections,
    Sessions,
    Subscriptions,
    MessagesPerSecond,
    BytesPerSecond,
    RequestsPerSecond,
    RetainedMessages,
    DelayedMessages,
    QueueLength,
    StoredBytes,
}

impl Quota {
    /// The name in the REST API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Sessions => "sessions",
            Self::Subscriptions => "subscriptions",
            Self::MessagesPerSecond => "messagesPerSecond",
            Self::BytesPerSecond => "bytesPerSecond",
            Self::RequestsPerSecond => "requestsPerSecond",
            Self::RetainedMessages => "retainedMessages",
            Self::DelayedMessages => "delayedMessages",
            Self::QueueLength => "queueLength",
            Self::StoredBytes => "storedBytes",
        }
    }
}

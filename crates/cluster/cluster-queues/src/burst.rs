//! [Bursts](sluice_storage::burst) in a cluster (docs/decisions/013).
//!
//! The state of a partition knows no bursts. Dispatchers write a limit that leaves room for one.
//! The owner watches the queues that exceed their real limit, and shortens them with a [`Cut`].

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::ClientId;
use sluice_storage::Epoch;

use crate::codec;

/// In the budget, a message counts as its size plus this many bytes.
pub(crate) const OVERHEAD_BYTES: u64 = 32;

/// A queue that has a limit in messages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Limited {
    Device(#[serde(with = "codec::client_id")] ClientId),
    Group(Arc<str>),
}

impl Limited {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Device(client_id) => client_id.as_str(),
            Self::Group(filter) => filter,
        }
    }
}

/// Rises when the reader of a queue connects, or takes messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Activity {
    pub epoch: Epoch,
    /// 0 if nothing was taken in this epoch.
    pub taken: u64,
}

/// How full a queue is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Level {
    /// Those that count towards the limit.
    pub messages: u64,
    pub limit: u64,
    pub average_bytes: u64,
    pub has_reader: bool,
    pub activity: Activity,
}

impl Level {
    pub(crate) fn overflows(&self) -> bool {
        self.messages > self.limit
    }

    /// How much of the budget the queue uses.
    pub(crate) fn burst_bytes(&self) -> u64 {
        self.messages.saturating_sub(self.limit) * (self.average_bytes + OVERHEAD_BYTES)
    }

    /// How many messages the queue can hold with this much of the budget.
    pub(crate) fn capacity(&self, allowance: u64) -> u64 {
        self.limit + allowance / (self.average_bytes + OVERHEAD_BYTES)
    }
}

/// Drops the oldest unsent messages of a queue.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Cut {
    pub queue: Limited,
    /// How many stay.
    pub messages: u64,
    /// Set if the reason is an idle reader. The writer may lag or have been replaced, so any later
    /// activity cancels the cut.
    pub idle_since: Option<Activity>,
}

impl Cut {
    pub(crate) fn holds_at(&self, activity: Activity) -> bool {
        self.idle_since.is_none_or(|seen| activity <= seen)
    }
}

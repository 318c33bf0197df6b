//! The subscriptions of a connection that have not received their retained messages yet.
//! `subscribe::retained_replay` sends the messages.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_delivery::RetainedSender;
use sluice_mqtt::TopicFilter;
use sluice_storage::LogOffset;

/// The replay requests of one connection. The value is `None` while no request is waiting and no
/// replay task runs for the connection.
#[derive(Default)]
pub(crate) struct Replays(Mutex<Option<Box<PendingReplays>>>);

/// Boxed in [`Replays`], so that a connection without replays needs less memory.
#[derive(Default)]
struct PendingReplays {
    requests: VecDeque<ReplayRequest>,
}

pub(crate) struct ReplayRequest {
    pub(crate) filter: TopicFilter,
    /// It outlasts a change of the subscription, so a client can recognize a late replay.
    pub(crate) subscription_id: Option<u32>,
    /// Shared by the filters of one SUBSCRIBE.
    pub(crate) sender: Arc<RetainedSender>,
    /// The replay must include every retained message below this position.
    pub(crate) since: LogOffset,
}

impl Replays {
    /// Adds requests. Returns `false` if no replay task is running, in which case the caller must
    /// start one.
    pub(crate) fn add(&self, requests: impl Iterator<Item = ReplayRequest>) -> bool {
        let mut pending = self.0.lock();
        let was_running = pending.is_some();
        pending.get_or_insert_default().requests.extend(requests);
        was_running
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().as_ref().map_or(0, |pending| pending.requests.len())
    }

    /// Removes and returns the oldest request. If there is none, the replay task has to end.
    pub(crate) fn next(&self) -> Option<ReplayRequest> {
        let mut pending = self.0.lock();
        let next = pending.as_mut()?.requests.pop_front();
        if next.is_none() {
            *pending = None;
        }
        next
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }
}

//! Sends one node's calls to the simulated queue server (Redis in production), in order.
//!
//! Some calls must not be lost, such as those that acknowledge messages, record a PUBREC or remove
//! a queue. They are repeated until they are answered. The others have a deadline: they are
//! repeated only until then, and fail afterwards.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::{Incarnation, QueueKey, StorageError};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Traffic;
use super::queue_server::{QueueRead, ServerReply, ServerWrite};
use super::queues::NodeQueues;

/// The time until a call reaches its deadline, and the time limit for each transfer over the node's
/// simulated network link.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) enum ServerRequest {
    Write(ServerWrite),
    Read {
        queue: QueueKey,
        incarnation: Incarnation,
        read: QueueRead,
    },
    /// Answered once all earlier calls have been executed.
    Barrier,
}

pub(super) type OnReply = Box<dyn FnOnce(Result<ServerReply, StorageError>) + Send>;

pub(super) struct SimulatedCall {
    pub(super) request: ServerRequest,
    pub(super) on_reply: OnReply,
    /// `None`: the call is repeated until it is answered.
    pub(super) deadline: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Pipeline {
    waiting: Mutex<VecDeque<SimulatedCall>>,
    has_calls: Notify,
    /// The number of calls that have been sent, but not answered yet.
    in_progress: Mutex<usize>,
}

impl Pipeline {
    pub(super) fn push(&self, call: SimulatedCall) {
        self.waiting.lock().push_back(call);
        self.has_calls.notify_one();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.lock().is_empty() && *self.in_progress.lock() == 0
    }

    fn take(&self) -> Vec<SimulatedCall> {
        let calls: Vec<SimulatedCall> = self.waiting.lock().drain(..).collect();
        *self.in_progress.lock() = calls.len();
        calls
    }

    /// Puts unanswered calls back at the front of the pipeline, or fails them if their deadline has
    /// passed.
    fn put_back(&self, calls: Vec<SimulatedCall>) {
        let now = Instant::now();
        let is_overdue =
            |call: &SimulatedCall| call.deadline.is_some_and(|deadline| deadline <= now);
        let (overdue, others): (Vec<SimulatedCall>, Vec<SimulatedCall>) =
            calls.into_iter().partition(is_overdue);
        let mut waiting = self.waiting.lock();
        others.into_iter().rev().for_each(|call| waiting.push_front(call));
        *self.in_progress.lock() = 0;
        drop(waiting);
        let error = || StorageError::Unavailable("the queues are not responding".into());
        overdue.into_iter().for_each(|call| (call.on_reply)(Err(error())));
    }
}

/// Sends the calls of one pipeline. With `waits_for_replica`, a call is answered only when the
/// replica has its write.
pub(super) async fn run(node: Arc<NodeQueues>, pipeline: Arc<Pipeline>, waits_for_replica: bool) {
    loop {
        if pipeline.waiting.lock().is_empty() {
            pipeline.has_calls.notified().await;
            continue;
        }
        if node.link.transfer_until(Traffic::Queues, Instant::now() + TIMEOUT).await.is_err() {
            pipeline.put_back(pipeline.take());
            continue;
        }
        let calls = pipeline.take();
        let term = node.replay_if_new_master();
        let replies: Vec<ServerReply> =
            calls.iter().map(|call| node.execute(&call.request)).collect();
        if waits_for_replica {
            node.server.wait_for_replica().await;
        }
        let answered = node.link.transfer_until(Traffic::Queues, Instant::now() + TIMEOUT).await;
        // Repeat the calls if the replies were lost, or if a new master may lack the writes.
        if answered.is_err() || node.server.term() != term {
            pipeline.put_back(calls);
            continue;
        }
        for (call, reply) in calls.into_iter().zip(replies) {
            node.record(call.request, &reply);
            (call.on_reply)(Ok(reply));
        }
        *pipeline.in_progress.lock() = 0;
    }
}

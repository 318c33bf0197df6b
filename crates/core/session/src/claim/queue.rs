//! Opens the queue of a new connection, and attaches it to the outbox.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{QueueKey, QueueState, SessionQueues, StorageError};
use sluice_telemetry::task;
use tokio::time::{sleep, timeout};

use crate::client::conn::{Conn, EndReason};
use crate::dependencies::Dependencies;
use crate::lifecycle::groups::GroupMembers;

/// How long CONNACK waits for a queue on another node. If that node is slow or has failed, the
/// client can publish meanwhile, and gets its queued messages later.
const CONNACK_WAIT: Duration = Duration::from_millis(300);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct QueueOpener {
    queues: Arc<dyn SessionQueues>,
    members: Arc<GroupMembers>,
    are_queues_remote: bool,
    /// A connection is closed if a remote queue does not open within this time.
    open_timeout: Duration,
}

impl QueueOpener {
    pub(super) fn new(
        dependencies: &Dependencies,
        are_queues_remote: bool,
        members: &Arc<GroupMembers>,
    ) -> Arc<Self> {
        Arc::new(Self {
            queues: Arc::clone(&dependencies.queues.session),
            members: Arc::clone(members),
            are_queues_remote,
            open_timeout: dependencies.config.append_timeout,
        })
    }

    /// Makes the outbox deliver the messages of the session's queue and shared groups, or ends the
    /// connection. In a cluster, this may finish in the background.
    pub(super) async fn attach(self: &Arc<Self>, conn: &Arc<Conn>, has_left_group: bool) {
        if !self.are_queues_remote {
            return finish(conn, self.try_attach(conn, has_left_group).await);
        }
        let (opener, conn) = (Arc::clone(self), Arc::clone(conn));
        let mut attached = Box::pin(async move {
            let too_late = |_| Err(StorageError::Unavailable("its owner does not answer".into()));
            tokio::select! {
                biased;
                _ = conn.ended() => {}
                result = timeout(opener.open_timeout, opener.try_attach(&conn, has_left_group)) => {
                    finish(&conn, result.unwrap_or_else(too_late));
                }
            }
        });
        if timeout(CONNACK_WAIT, &mut attached).await.is_err() {
            task::spawn("queue opening", attached);
        }
    }

    async fn try_attach(&self, conn: &Arc<Conn>, has_left_group: bool) -> Result<(), StorageError> {
        let queue = QueueKey::of(&conn.client_id, conn.application.is_some());
        let state = self.open(&queue, conn).await?;
        conn.set_queue_opened();
        if conn.incarnation.first_epoch() != conn.epoch {
            self.members.resume_groups(conn, has_left_group).await?;
        }
        conn.outbox.attach_queue(queue, &state);
        Ok(())
    }

    async fn open(&self, queue: &QueueKey, conn: &Conn) -> Result<QueueState, StorageError> {
        loop {
            match self.queues.open_with_epoch(queue, conn.incarnation, conn.epoch).await {
                Err(StorageError::Unavailable(_)) if self.are_queues_remote => {
                    sleep(RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
    }
}

fn finish(conn: &Conn, result: Result<(), StorageError>) {
    match result {
        Ok(()) => conn.set_attached(),
        // A newer connection has opened the queue.
        Err(StorageError::Fenced) => conn.end(EndReason::TakenOver),
        Err(error) => {
            let client = &conn.client_id;
            tracing::warn!(%client, %error, "closing connection: cannot open its queue");
            conn.end(EndReason::StorageFailed);
        }
    }
}

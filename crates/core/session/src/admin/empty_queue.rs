//! Deletes the messages that wait for a client, and keeps its session.
//!
//! The session stays locked and offline meanwhile. This module uses the queue as a connection
//! does, so it needs nothing special from a storage engine.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::{ClientId, QoS, ReasonCode};
use sluice_storage::facts::{CopyEvent, CopyKey, Journal};
use sluice_storage::{Incarnation, QueueKey, QueuedMessage, SessionQueues, StorageError};
use sluice_telemetry::{Direction, DropReason, record_dropped};
use tokio::time::{Instant, timeout_at};

use crate::client::conn::EndReason;
use crate::lifecycle::commands::SessionError;
use crate::lifecycle::groups::finish_return;
use crate::state::events::Events;
use crate::state::registry::{Locked, Registry};

/// No further page is read after this time, because other tasks may need the session's lock.
const WORK_TIME: Duration = Duration::from_secs(2);
/// The limit for the whole operation.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(12);
const PAGE_MESSAGES: usize = 4096;
const PAGE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Emptied {
    pub removed: u64,
    /// Messages of shared groups, and QoS 2 messages whose exchange may have begun.
    pub kept: u64,
    /// The queue was too long for one call.
    pub has_more: bool,
}

pub(crate) struct QueueEmptier {
    registry: Arc<Registry>,
    queues: Arc<dyn SessionQueues>,
    events: Arc<Events>,
    journal: Journal,
}

struct OpenQueue {
    key: QueueKey,
    incarnation: Incarnation,
    sent_below: u64,
    /// Messages from here on have arrived after the request.
    end: u64,
}

impl OpenQueue {
    /// Without PUBREL, the client would take a later message with the same packet ID for a repeat.
    /// The messages of a group are meant for any of its members.
    fn must_keep(&self, queued: &QueuedMessage) -> bool {
        let may_be_open = queued.delivery.qos == QoS::ExactlyOnce && queued.seq < self.sent_below;
        may_be_open || queued.has_pubrec || queued.group.is_some()
    }
}

impl QueueEmptier {
    pub(crate) fn new(
        registry: &Arc<Registry>,
        queues: &Arc<dyn SessionQueues>,
        events: &Arc<Events>,
        journal: &Journal,
    ) -> Self {
        Self {
            registry: Arc::clone(registry),
            queues: Arc::clone(queues),
            events: Arc::clone(events),
            journal: journal.clone(),
        }
    }

    /// Cancel safe: no, the queue would stay open.
    pub(super) async fn empty(&self, client_id: &ClientId) -> Result<Emptied, SessionError> {
        let deadline = Instant::now() + TIME_LIMIT;
        let locked = timeout_at(deadline, self.lock_offline(client_id)).await;
        let mut locked = locked.map_err(|_| SessionError::Unavailable)??;
        let session = locked.session().as_ref().ok_or(SessionError::NotFound)?;
        let (key, incarnation) = (session.queue(client_id), session.incarnation);
        let state = within(deadline, self.queues.open_with_epoch(&key, incarnation, session.epoch));
        let state = state.await?;
        let sent_below = state.sent_below.min(state.next_seq);
        let queue = OpenQueue { key, incarnation, sent_below, end: state.next_seq };

        let mut emptied = Emptied::default();
        let result = within(deadline, self.remove_messages(&queue, &mut emptied)).await;
        self.queues.close(&queue.key, incarnation, sent_below);
        drop(locked);
        self.events.record_event(ClientEvent {
            reason: Some(
                format!("messages deleted by an administrator: {}", emptied.removed).into(),
            ),
            ..self.events.event(ClientEventKind::QueueEmptied, client_id)
        });
        result?;
        within(deadline, self.queues.sync_acks(&queue.key, incarnation)).await?;
        Ok(emptied)
    }

    /// Disconnects the client, again if it reconnects before its session is locked.
    async fn lock_offline(&self, client_id: &ClientId) -> Result<Locked<'_>, SessionError> {
        loop {
            let mut locked = self.registry.lock(client_id).await;
            let persistent = locked.session().as_mut().filter(|session| session.expiry_s > 0);
            let session = persistent.ok_or(SessionError::NotFound)?;
            let Some(conn) = session.conn.clone() else {
                finish_return(session).await;
                return Ok(locked);
            };
            let end = EndReason::Server(ReasonCode::AdministrativeAction);
            conn.end_because(end, "its queue is being emptied");
            let request = conn.request_read();
            drop(locked);
            conn.wait_for_read(request).await;
        }
    }

    async fn remove_messages(
        &self,
        queue: &OpenQueue,
        emptied: &mut Emptied,
    ) -> Result<(), StorageError> {
        let OpenQueue { key, incarnation, .. } = queue;
        let (started, mut after) = (Instant::now(), 0);
        while !emptied.has_more {
            let page =
                self.queues.read(key, *incarnation, after, PAGE_MESSAGES, PAGE_BYTES).await?;
            after = page.messages.last().map_or(queue.end, |last| last.seq);
            let mut seqs = Vec::new();
            for queued in page.messages.iter().take_while(|queued| queued.seq < queue.end) {
                if queue.must_keep(queued) {
                    emptied.kept += 1;
                } else {
                    let (message, reason) = (&queued.message, DropReason::QueueEmptied);
                    let copy =
                        CopyKey::of(message.batch(), message.index(), queued.delivery.retain);
                    self.journal.note(key.name(), CopyEvent::Dropped(reason), copy);
                    let topic = message.view().topic;
                    record_dropped(reason, Direction::Outbound, key.name(), topic, 1);
                    seqs.push(queued.seq);
                }
            }
            self.queues.ack(key, *incarnation, &seqs, queue.sent_below);
            emptied.removed += seqs.len() as u64;
            if after + 1 >= queue.end {
                break;
            }
            emptied.has_more = emptied.removed > 0 && started.elapsed() >= WORK_TIME;
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

pub(super) async fn within<T>(
    deadline: Instant,
    operation: impl Future<Output = Result<T, StorageError>>,
) -> Result<T, SessionError> {
    timeout_at(deadline, operation).await.ok().and_then(Result::ok).ok_or(SessionError::Unavailable)
}

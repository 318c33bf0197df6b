//! Publishes the messages that an integration receives from its target, such as a remote broker.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_integrations::{
    BoxFuture, CrossedValues, Inbox, ReceivedMessage, RetainedMessage, StoreFuture, Target,
    TopicPages,
};
use sluice_payloads::Payloads;
use sluice_rules::RuleStore;
use sluice_session::{
    AtLimit, IntegrationQueue, IntegrationSessions, Rejection, RetainedMessages, ServerPublisher,
};
use sluice_storage::{BatchBuilder, MessageKind, MessageRef, MessageView, Publisher};
use sluice_telemetry::{Direction, DropReason, clock, record_dropped};

use super::error::RESTART_DELAY;
use super::letter::DeadLetter;
use super::local_publisher::{to_published, to_server};
use super::status::{IntegrationState, SharedStatus};
use super::store::Store;
use super::worker::{set_decoded, to_target_message};

/// How often the target's notices are copied to the status.
const NOTICE_INTERVAL: Duration = Duration::from_millis(500);

/// Publishes received messages under the client ID of the integration's session. A message is never
/// routed to the integration that published it, so it is not sent back to the target.
pub(super) struct SessionInbox {
    server: Arc<ServerPublisher>,
    retained: Arc<RetainedMessages>,
    rules: Arc<RuleStore>,
    payloads: Option<Arc<Payloads>>,
    publisher: Arc<Publisher>,
    status: Arc<SharedStatus>,
    store: Arc<Store>,
    integration_id: String,
}

impl SessionInbox {
    pub(super) fn new(
        server: &Arc<ServerPublisher>,
        sessions: &IntegrationSessions,
        queue: &IntegrationQueue,
        status: &Arc<SharedStatus>,
        payloads: Option<Arc<Payloads>>,
        (store, integration_id): (&Arc<Store>, &str),
    ) -> Self {
        let publisher = Arc::new(queue.publisher.clone());
        Self {
            server: Arc::clone(server),
            retained: Arc::clone(sessions.retained()),
            rules: Arc::clone(sessions.rules()),
            payloads,
            publisher,
            status: Arc::clone(status),
            store: Arc::clone(store),
            integration_id: integration_id.to_owned(),
        }
    }

    /// Runs everything that the target does besides sending queued messages.
    pub(super) async fn run(&self, target: &dyn Target, removed_filters: &[String]) -> Infallible {
        tokio::select! {
            never = self.receive(target, removed_filters) => never,
            never = target.maintain(self) => never,
            never = self.show_notices(target) => never,
        }
    }

    /// The integration is the publisher, which tells this letter from those of its queue.
    fn to_stored(&self, message: &ReceivedMessage) -> Option<MessageRef> {
        let ReceivedMessage { topic, payload, qos, retain, expiry_s, properties } = message;
        let (kind, qos, retain, expiry_s) = (MessageKind::Publish, *qos, *retain, *expiry_s);
        let view = MessageView {
            kind,
            qos,
            retain,
            packet_id: None,
            expiry_s,
            topic,
            properties,
            payload,
        };
        if view.bytes() > self.server.max_message_bytes() {
            let client = self.publisher.client_id.as_str();
            record_dropped(DropReason::PacketTooLarge, Direction::Inbound, client, topic, 1);
            return None;
        }
        let mut batch = BatchBuilder::new(Arc::clone(&self.publisher), clock::wall_ms());
        batch.push(&view);
        Some(MessageRef::new(batch.finish(), 0))
    }

    async fn show_notices(&self, target: &dyn Target) -> Infallible {
        loop {
            self.status.set_notices(target.notices());
            tokio::time::sleep(NOTICE_INTERVAL).await;
        }
    }

    /// Receives messages, if the target sends any. Reconnects after a failure.
    async fn receive(&self, target: &dyn Target, removed_filters: &[String]) -> Infallible {
        loop {
            let Some(receiving) = target.receive(self, removed_filters) else {
                std::future::pending::<!>().await;
            };
            self.not_subscribed(receiving.await);
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }
}

impl Inbox for SessionInbox {
    fn subscribed(&self) {
        self.status.clear_receive_failure();
    }

    fn not_subscribed(&self, error: String) {
        let next_ms = clock::wall_ms() + RESTART_DELAY.as_millis() as u64;
        self.status.receiving_failed(error, next_ms);
    }

    fn connected(&self) {
        self.status.set_connect_failure(None);
        self.status.has_connected.notify_one();
    }

    fn not_connected(&self, error: String, retry_delay: Duration) {
        let next_ms = clock::wall_ms() + retry_delay.as_millis() as u64;
        self.status.set_connect_failure(Some(IntegrationState::Retrying { error, next_ms }));
    }

    fn reject(&self, all: Vec<(ReceivedMessage, String)>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let numbers = self.store.last_received_number(&self.integration_id) + 1..;
            let failed_ms = clock::wall_ms();
            let letter = |((message, reason), number)| {
                Some(DeadLetter { number, reason, failed_ms, message: self.to_stored(&message)? })
            };
            let letters = Vec::from_iter(all.into_iter().zip(numbers).filter_map(letter));
            let stored = self.store.add_dead_letters(&self.integration_id, &letters).await;
            stored.map_err(|error| format!("cannot store dead letters: {error}"))?;
            self.status.rejected.fetch_add(letters.len() as u64, Ordering::Relaxed);
            Ok(())
        })
    }

    fn oldest_unsent_ms(&self) -> Option<u64> {
        self.status.oldest_unsent_ms()
    }

    fn wait_for_retained(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.retained.wait_until_visible())
    }

    fn retained(&self, topic: &str) -> Option<RetainedMessage> {
        let stored = self.retained.get(topic)?;
        let mut message = to_target_message(self.publisher.incarnation, 0, &stored, &self.rules);
        message.retain = true;
        set_decoded(
            &mut message,
            self.payloads.as_ref(),
            self.payloads.as_ref().and_then(|it| it.decode_retained(&stored)),
        );
        let is_received = *message.client_id == *self.publisher.client_id.as_str();
        Some(RetainedMessage { message, is_received })
    }

    fn retained_topics<'a>(&'a self, filter: &'a str) -> TopicPages<'a> {
        let first = self.retained.page(Some(filter), None);
        let pages = std::iter::successors(Some(first), move |(_, next)| {
            Some(self.retained.page(Some(filter), Some(next.as_ref()?)))
        });
        Box::new(pages.map(|(page, _)| page.iter().map(|m| m.view().topic.to_owned()).collect()))
    }

    fn crossed_values(&self) -> Arc<CrossedValues> {
        self.status.crossed_values()
    }

    fn publish(&self, messages: Vec<ReceivedMessage>) -> StoreFuture {
        let (publisher, status) = (Arc::clone(&self.publisher), Arc::clone(&self.status));
        let progress =
            self.server.publish_in_order(&publisher, to_server(messages), AtLimit::KeepMessage);
        Box::pin(async move {
            let progress = progress.await;
            let client = publisher.client_id.as_str();
            for outcome in &progress.outcomes {
                if let Err(Rejection { reason, topic, .. }) = outcome {
                    record_dropped(*reason, Direction::Inbound, client, topic, 1);
                } else {
                    status.received.fetch_add(1, Ordering::Relaxed);
                }
            }
            to_published(progress)
        })
    }
}

//! Publishes the messages that an integration receives from its target, such as a remote broker.

use std::convert::Infallible;
use std::sync::Arc;

use sluice_integrations::{Inbox, ReceivedMessage, StoreFuture, Target};
use sluice_session::{IntegrationQueue, PublishError, ServerMessage, ServerPublisher};
use sluice_storage::Publisher;
use sluice_telemetry::{Direction, DropReason, clock, record_dropped};

use super::error::RESTART_DELAY;
use super::status::SharedStatus;

/// Publishes received messages under the client ID of the integration's session. A message is never
/// routed to the integration that published it, so it is not sent back to the target.
pub(super) struct SessionInbox {
    server: Arc<ServerPublisher>,
    publisher: Arc<Publisher>,
    status: Arc<SharedStatus>,
}

impl SessionInbox {
    pub(super) fn new(
        server: &Arc<ServerPublisher>,
        queue: &IntegrationQueue,
        status: &Arc<SharedStatus>,
    ) -> Self {
        let publisher = Arc::new(queue.publisher.clone());
        Self { server: Arc::clone(server), publisher, status: Arc::clone(status) }
    }

    /// Receives messages, if the target sends any. Reconnects after a failure.
    pub(super) async fn run(&self, target: &dyn Target, removed_filters: &[String]) -> Infallible {
        loop {
            let Some(receiving) = target.receive(self, removed_filters) else {
                return std::future::pending().await;
            };
            let error = receiving.await;
            let next_ms = clock::wall_ms() + RESTART_DELAY.as_millis() as u64;
            self.status.receiving_failed(error, next_ms);
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }
}

impl Inbox for SessionInbox {
    fn subscribed(&self) {
        self.status.clear_receive_failure();
    }

    fn publish(&self, message: ReceivedMessage) -> Result<StoreFuture, String> {
        let ReceivedMessage { topic, payload, qos, retain, expiry_s, properties } = message;
        let mut message = ServerMessage { topic, payload, qos, retain, expiry_s, properties };
        let client_id = &self.publisher.client_id;
        if let Some(reason) = self.server.permanent_refusal(client_id, &message) {
            // Acknowledge the message, or the remote broker would resend it forever.
            record_dropped(reason, Direction::Inbound, client_id.as_str(), &message.topic, 1);
            return Ok(Box::pin(std::future::ready(Ok(()))));
        }
        let mut appended = self.server.append(Arc::clone(&self.publisher), &message);
        if matches!(appended, Err(PublishError::RetainedLimit)) {
            // A limit on retained messages is reached. Publish the message without retaining it, as
            // Sluice does with a Will, and count the retained copy as dropped. If the message were
            // refused, the remote broker would resend it and the following messages forever.
            message.retain = false;
            appended = self.server.append(Arc::clone(&self.publisher), &message);
            if appended.is_ok() {
                let reason = DropReason::QuotaExceeded;
                record_dropped(reason, Direction::Inbound, client_id.as_str(), &message.topic, 1);
            }
        }
        let storing = match appended {
            Ok(storing) => Some(storing),
            Err(PublishError::InvalidTopic) => {
                let reason = DropReason::InvalidBridgeTopic;
                record_dropped(reason, Direction::Inbound, client_id.as_str(), &message.topic, 1);
                None
            }
            Err(error) => return Err(error.to_string()),
        };
        let server = Arc::clone(&self.server);
        Ok(Box::pin(async move {
            if let Some(storing) = storing {
                storing.await.map_err(|error| error.to_string())?;
            }
            server.wait_for_routing().await;
            Ok(())
        }))
    }
}

//! Publishes messages for administrators and integrations, and lets administrators inspect live
//! messages and subscribers.

use std::sync::Arc;

use sluice_mqtt::{ClientId, QoS, TopicFilter, check_topic_name, is_reserved};
use sluice_routing::{LiveSubscription, RetainedTable};
use sluice_storage::{
    AppendCallback, AppendOutcome, BatchBuilder, MessageKind, MessageView, Publisher,
};
use sluice_telemetry::{DropReason, clock};

use super::overview::SubscriptionView;
use super::sessions::Sessions;
use super::wills;

/// The client ID under which administrators publish messages.
const ADMINISTRATION_CLIENT_ID: &str = "sluice-administration";

/// A message from an administrator or an integration rather than from an MQTT client.
#[derive(Clone, Debug)]
pub struct ServerMessage {
    pub topic: String,
    pub payload: Vec<u8>,
    pub qos: QoS,
    pub retain: bool,
    pub expiry_s: Option<u32>,
    /// As in [`sluice_mqtt::codec::Publish::properties`].
    pub properties: Vec<u8>,
}

/// Why a [`ServerMessage`] was not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    #[error(
        "topic is not a valid topic name: it must not be empty, contain + or #, begin with $, or \
         have too many levels"
    )]
    InvalidTopic,
    #[error("the limit for retained messages is reached")]
    RetainedLimit,
    #[error("the throughput quota is reached")]
    QuotaExceeded,
    #[error("storage did not confirm the message; it may or may not be delivered")]
    NotConfirmed,
}

/// Space in the table of retained messages is reserved before a message is appended. This callback
/// releases that space if the append fails or is in doubt, even if the caller has stopped waiting.
struct ReleaseOnFailure {
    table: Arc<RetainedTable>,
    topic: String,
    callback: Arc<dyn AppendCallback>,
}

impl AppendCallback for ReleaseOnFailure {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        match outcome {
            AppendOutcome::Stored(_) => {}
            AppendOutcome::NotStored | AppendOutcome::InDoubt => self.table.abandon(&self.topic),
        }
        self.callback.on_complete(append_id, outcome);
    }
}

impl Sessions {
    /// Publishes an administrator's message and waits until it is stored. Returns whether it has
    /// subscribers.
    pub async fn publish(&self, message: ServerMessage) -> Result<bool, PublishError> {
        let topic = message.topic.clone();
        let client_id = ClientId::new(ADMINISTRATION_CLIENT_ID);
        let publisher = Publisher { client_id, incarnation: 0, epoch: 0 };
        self.append(Arc::new(publisher), &message)?.await?;
        let (_, subscription_count) = self.context.subscriptions.matching(&topic, 0);
        Ok(subscription_count > 0)
    }

    /// Returns the reason why a message can never be published, if any: it is too large for the
    /// log, or it needs more tokens than the throughput quota provides in a whole period.
    pub fn permanent_refusal(
        &self,
        publisher: &ClientId,
        message: &ServerMessage,
    ) -> Option<DropReason> {
        let context = &self.context;
        let ServerMessage { topic, payload, qos, properties, .. } = message;
        if topic.len() + properties.len() + payload.len() > context.log.max_message_bytes() {
            return Some(DropReason::PacketTooLarge);
        }
        let windows = context.config.total_rate.windows.as_ref()?.windows();
        let cost = 1 + context.subscriptions.fan_out(topic, *qos, publisher);
        windows.iter().any(|window| cost > window.limit).then_some(DropReason::RateLimits)
    }

    /// Appends a message to the log at once, as if a client had published it. The returned future
    /// waits until it is stored.
    pub fn append(
        &self,
        publisher: Arc<Publisher>,
        message: &ServerMessage,
    ) -> Result<impl Future<Output = Result<(), PublishError>> + Send + use<>, PublishError> {
        let context = &self.context;
        let ServerMessage { topic, payload, qos, retain, expiry_s, properties } = message;
        if check_topic_name(topic).is_err()
            || is_reserved(topic)
            || context.config.has_too_many_levels(topic)
        {
            return Err(PublishError::InvalidTopic);
        }
        let client_id = publisher.client_id.clone();
        let mut batch = BatchBuilder::new(publisher, clock::wall_ms());
        batch.push(&MessageView {
            kind: MessageKind::Publish,
            qos: *qos,
            retain: *retain,
            packet_id: None,
            expiry_s: *expiry_s,
            topic,
            properties,
            payload,
        });
        let batch = batch.finish();
        let bytes = payload.len() + properties.len();
        // A retained message without a payload is a deletion.
        let needs_retained_space = *retain && !payload.is_empty();
        if needs_retained_space && !context.retained.admit(&client_id, topic, bytes) {
            return Err(PublishError::RetainedLimit);
        }
        // The message is charged to the quota and appended in the same way as a Will.
        if !wills::try_charge_quota(context, &batch) {
            if needs_retained_space {
                context.retained.abandon(topic);
            }
            return Err(PublishError::QuotaExceeded);
        }
        let mut appends = wills::append(context, &batch, *retain, |callback| {
            if !needs_retained_space {
                return callback;
            }
            let table = Arc::clone(&context.retained);
            Arc::new(ReleaseOnFailure { table, topic: topic.clone(), callback })
        });
        let timeout = context.config.append_timeout;
        Ok(async move {
            match tokio::time::timeout(timeout, wills::all_stored(&mut appends)).await {
                Ok(true) => Ok(()),
                Ok(false) | Err(_) => Err(PublishError::NotConfirmed),
            }
        })
    }

    /// Returns a stream of the messages that are routed from now on and match the filter. If
    /// `publisher` is set, it contains only the messages from this client ID.
    pub fn live_messages(
        &self,
        filter: TopicFilter,
        publisher: Option<String>,
    ) -> LiveSubscription {
        self.context.live_messages.subscribe(filter, publisher)
    }

    /// Returns the number of subscriptions that match a topic, and up to `limit` of them.
    pub fn subscribers(&self, topic: &str, limit: usize) -> (usize, Vec<SubscriptionView>) {
        let (handle_ids, total) = self.context.subscriptions.matching(topic, limit);
        let mut views = Vec::new();
        for handle_id in handle_ids {
            let Some(handle) = self.context.session_handles.by_id(handle_id) else { continue };
            let subscriptions = self.subscriptions(handle.client_id().as_str()).into_iter();
            views.extend(
                subscriptions.filter(|view| sluice_mqtt::matches(view.filter.plain(), topic)),
            );
        }
        views.truncate(limit);
        (total, views)
    }
}

//! Publishes messages that come from no connection: Wills, and the messages of administrators and
//! integrations.

use std::borrow::Cow;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_mqtt::sparkplug::certificate_topic;
use sluice_mqtt::{ClientId, QoS, check_topic_name, is_reserved};
use sluice_routing::{DelayedMessages, RateLimits, RetainedTable, Subscriptions};
use sluice_rules::{Client, RuleStore};
use sluice_storage::facts::Journal;
use sluice_storage::{
    AppendCallback, AppendOutcome, Batch, BatchBuilder, Durability, Epoch, Incarnation,
    MessageKind, MessageRef, MessageView, PendingAppend, PublishLog, Publisher, TableStore,
    pending_append, retained_rows_for_put,
};
use sluice_telemetry::{Direction, DropReason, clock, metrics};

use super::admission::{Admission, BatchSize};
use super::cluster_append::ClusterAppend;
use super::delayed::DelayedRows;
use super::flow::FlowControl;
use super::rules::Destination;
use super::sparkplug::admit_certificate;
use crate::config::Config;
use crate::dependencies::Dependencies;

/// The client ID under which administrators publish messages.
pub(crate) const ADMINISTRATION_CLIENT_ID: &str = "sluice-administration";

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
        "topic is not a valid topic name: it must not be empty, contain + or #, begin with a \
         reserved level such as $SYS, or have too many levels"
    )]
    InvalidTopic,
    #[error("the limit for retained messages is reached")]
    RetainedLimit,
    #[error("the limit for delayed messages is reached")]
    DelayedLimit,
    #[error("the throughput quota is reached")]
    QuotaExceeded,
    #[error("storage did not confirm the message; it may or may not be delivered")]
    NotConfirmed,
}

/// Space in the table of retained messages is reserved before a message is appended. This callback
/// releases that space if the append fails or is in doubt, even if the caller has stopped waiting.
struct ReleaseOnFailure {
    table: Arc<RetainedTable>,
    batch: Arc<Batch>,
    callback: Arc<dyn AppendCallback>,
}

impl AppendCallback for ReleaseOnFailure {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        match outcome {
            AppendOutcome::Stored(_) => {}
            AppendOutcome::NotStored | AppendOutcome::InDoubt => {
                self.table.release(&self.batch.view(0))
            }
        }
        self.callback.on_complete(append_id, outcome);
    }
}

/// Appends single messages to the log, as if a client had published them.
pub struct ServerPublisher {
    config: Config,
    flow: Arc<FlowControl>,
    /// In a cluster, all these messages share a gate of their own.
    admission: Option<Mutex<Admission>>,
    log: Arc<dyn PublishLog>,
    tables: Arc<dyn TableStore>,
    retained: Arc<RetainedTable>,
    subscriptions: Arc<Subscriptions>,
    limits: Arc<RateLimits>,
    rules: Arc<RuleStore>,
    delayed: Arc<DelayedMessages>,
    journal: Journal,
}

impl ServerPublisher {
    pub(crate) fn new(dependencies: &Dependencies, flow: &Arc<FlowControl>) -> Arc<Self> {
        Arc::new(Self {
            config: dependencies.config.clone(),
            flow: Arc::clone(flow),
            admission: flow
                .separate_gate()
                .map(|gate| Mutex::new(Admission::new(&gate, flow.brake()))),
            log: Arc::clone(&dependencies.log),
            tables: Arc::clone(&dependencies.tables),
            retained: Arc::clone(&dependencies.retained),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            limits: Arc::clone(&dependencies.limits),
            rules: Arc::clone(&dependencies.rules),
            delayed: Arc::clone(&dependencies.delayed),
            journal: dependencies.journal.clone(),
        })
    }

    /// Publishes an administrator's message and waits until it is stored. Returns whether it has
    /// subscribers.
    pub async fn publish(&self, message: ServerMessage) -> Result<bool, PublishError> {
        let client_id = ClientId::new(ADMINISTRATION_CLIENT_ID);
        let (destination, _) = self.apply_rules(&client_id, &message)?;
        let publisher = Publisher { client_id, incarnation: Incarnation::NONE, epoch: Epoch::NONE };
        let (stored, _) = self.submit(Arc::new(publisher), &message)?;
        stored.await?;
        let (_, subscription_count) = self.subscriptions.matching(destination.topic(), 0);
        Ok(subscription_count > 0)
    }

    /// Returns the destination and the properties with which a message is published.
    fn apply_rules<'a>(
        &self,
        publisher: &ClientId,
        message: &'a ServerMessage,
    ) -> Result<(Destination<'a>, Cow<'a, [u8]>), PublishError> {
        let rules = self.rules.current();
        let destination = Destination::new(&message.topic, &rules, None)
            .map_err(|_| PublishError::InvalidTopic)?;
        let topic = destination.topic();
        if check_topic_name(topic).is_err()
            || is_reserved(topic)
            || self.config.has_too_many_levels(topic)
        {
            return Err(PublishError::InvalidTopic);
        }
        let sender = Client { id: publisher.as_str(), username: None, address: None };
        let properties = destination.stamp(&rules, &message.properties, message.retain, &sender);
        Ok((destination, properties))
    }

    /// Returns the reason why a message can never be published, if any: it is too large for the
    /// log, or it needs more tokens than the throughput quota provides in a whole period.
    pub fn permanent_refusal(
        &self,
        publisher: &ClientId,
        message: &ServerMessage,
    ) -> Option<DropReason> {
        let (destination, properties) = self.apply_rules(publisher, message).ok()?;
        let (topic, ServerMessage { payload, qos, .. }) = (destination.topic(), message);
        if topic.len() + properties.len() + payload.len() > self.log.max_message_bytes() {
            return Some(DropReason::PacketTooLarge);
        }
        let capacity = self.limits.throughput.enabled()?.capacity();
        let cost = self.subscriptions.quota_cost(topic, *qos, publisher);
        (cost > capacity).then_some(DropReason::RateLimits)
    }

    /// Appends a message to the log at once, as if a client had published it. The returned future
    /// waits until it is stored, and longer if it is for a queue that waits for memory.
    pub fn append(
        &self,
        publisher: Arc<Publisher>,
        message: &ServerMessage,
    ) -> Result<impl Future<Output = Result<(), PublishError>> + Send + use<>, PublishError> {
        let (stored, shortage_cost) = self.submit(publisher, message)?;
        let flow = Arc::clone(&self.flow);
        Ok(async move {
            stored.await?;
            flow.admit_in_shortage(shortage_cost).await;
            Ok(())
        })
    }

    /// Returns a future that waits until the message is stored, and its cost in a shortage.
    fn submit(
        &self,
        publisher: Arc<Publisher>,
        message: &ServerMessage,
    ) -> Result<(impl Future<Output = Result<(), PublishError>> + Send + use<>, u64), PublishError>
    {
        let _publishing = self.rules.publishing();
        let (destination, properties) = self.apply_rules(&publisher.client_id, message)?;
        let message = MessageView {
            kind: MessageKind::Publish,
            qos: message.qos,
            retain: message.retain,
            packet_id: None,
            expiry_s: message.expiry_s,
            topic: destination.topic(),
            properties: &properties,
            payload: &message.payload,
        };
        let shortage_cost = self.flow.shortage_cost(&publisher.client_id, &message);
        let batch = batch_of(publisher, &message);
        let mut appends = match destination.due_ms() {
            Some(due_ms) => vec![self.store_delayed(&batch, due_ms)?],
            None => self.append_now(&batch)?,
        };
        if let Some(old) = destination.replaced() {
            self.subscriptions.samples().rewritten.note([old, destination.topic()]);
        }
        let timeout = self.config.append_timeout;
        let stored = async move {
            match tokio::time::timeout(timeout, all_stored(&mut appends)).await {
                Ok(true) => Ok(()),
                Ok(false) | Err(_) => Err(PublishError::NotConfirmed),
            }
        };
        Ok((stored, shortage_cost))
    }

    fn append_now(&self, batch: &Arc<Batch>) -> Result<Vec<PendingAppend>, PublishError> {
        let (publisher, message) = (batch.publisher(), batch.view(0));
        let (client_id, topic) = (&publisher.client_id, message.topic);
        if !self.retained.reserve(client_id, &message) {
            return Err(PublishError::RetainedLimit);
        }
        // The message is charged to the quota and appended in the same way as a Will.
        if !self.try_charge_quota(batch) {
            self.retained.release(&message);
            return Err(PublishError::QuotaExceeded);
        }
        let certificate = certificate_topic(topic).map(|topic| {
            let certificate = admit_certificate(&self.retained, client_id, &topic, &message);
            batch_of(Arc::clone(publisher), &certificate)
        });
        Ok(certificate.iter().chain([batch]).flat_map(|one| self.append_reserved(one)).collect())
    }

    /// Appends a message for which the table of retained messages has reserved any needed space.
    fn append_reserved(&self, batch: &Arc<Batch>) -> Vec<PendingAppend> {
        self.append_batch(batch, batch.view(0).retain, |callback| {
            let table = Arc::clone(&self.retained);
            Arc::new(ReleaseOnFailure { table, batch: Arc::clone(batch), callback })
        })
    }

    fn store_delayed(&self, batch: &Batch, due_ms: u64) -> Result<PendingAppend, PublishError> {
        let now_ms = batch.received_at_ms();
        let admitted = self.delayed.admit(batch.publisher(), &batch.view(0), None, now_ms, due_ms);
        let admitted = admitted.ok_or(PublishError::DelayedLimit)?;
        if !self.try_charge_quota(batch) {
            return Err(PublishError::QuotaExceeded);
        }
        let mut rows = DelayedRows::default();
        rows.push_message(admitted);
        let (callback, pending) = pending_append();
        rows.store(&*self.tables, callback, 0);
        Ok(pending)
    }

    /// Waits while routing lags behind the log. In a cluster, this does not wait for the turns of
    /// clients, because a remote broker may drop messages while its bridge is paused. Cancel safe:
    /// yes.
    pub async fn wait_for_routing(&self) {
        self.flow.wait_for_routing().await;
        if let Some(admission) = &self.admission {
            let has_room = admission.lock().wait_for_room();
            has_room.await;
        }
    }

    /// In a cluster, makes the gate count the batch until it is routed.
    fn admitted(
        &self,
        batch: &Batch,
        callback: Arc<dyn AppendCallback>,
    ) -> Arc<dyn AppendCallback> {
        let Some(admission) = &self.admission else { return callback };
        let size = BatchSize { messages: batch.len(), bytes: batch.body().len() };
        Arc::new(ClusterAppend::new(callback, admission.lock().admit_now(size)))
    }

    /// Charges a Will, or a message from an administrator or an integration, to the throughput
    /// quota, like any other message (QUO-2). If the quota is exhausted, counts the message as
    /// dropped and returns `false`.
    pub(crate) fn try_charge_quota(&self, batch: &Batch) -> bool {
        let view = batch.view(0);
        let publisher = &batch.publisher().client_id;
        let cost = || self.subscriptions.quota_cost(view.topic, view.qos, publisher);
        let charged = self.limits.charge_now(cost);
        if !charged {
            metrics::LIMITED_BY_QUOTA.inc();
            let reason = DropReason::RateLimits;
            let client = publisher.as_str();
            self.journal.note_refusal(client, view.topic, reason);
            sluice_telemetry::record_dropped(reason, Direction::Inbound, client, view.topic, 1);
        }
        charged
    }

    /// Appends a message and, if it is retained, its row in the table of retained messages. To
    /// learn whether that row was stored, the caller can wrap the row's callback with
    /// `wrap_row_callback`.
    pub(crate) fn append_batch(
        &self,
        batch: &Arc<Batch>,
        is_retained: bool,
        wrap_row_callback: impl FnOnce(Arc<dyn AppendCallback>) -> Arc<dyn AppendCallback>,
    ) -> Vec<PendingAppend> {
        let (callback, pending) = pending_append();
        let mut appends = vec![pending];
        let batch = Arc::clone(batch);
        if !is_retained {
            let callback = self.admitted(&batch, callback);
            self.log.append(batch, Durability::Durable, callback, 0);
            return appends;
        }
        if let Some(log) = self.log.retaining() {
            let retained_indices = [0];
            let callback = self.admitted(&batch, wrap_row_callback(callback));
            log.append_and_retain(batch, &retained_indices, callback, 0);
            return appends;
        }
        let rows = retained_rows_for_put(&MessageRef::new(Arc::clone(&batch), 0));
        let (row_callback, pending) = pending_append();
        self.retained.with_shared_order_lock(|| {
            self.log.append(batch, Durability::Durable, callback, 0);
            self.tables.put(rows, Durability::Durable, wrap_row_callback(row_callback), 0);
        });
        appends.push(pending);
        appends
    }
}

fn batch_of(publisher: Arc<Publisher>, message: &MessageView<'_>) -> Arc<Batch> {
    let mut batch = BatchBuilder::new(publisher, clock::wall_ms());
    batch.push(message);
    batch.finish()
}

/// Waits for all appends, even after one has failed, and returns whether all were stored.
pub(crate) async fn all_stored(appends: &mut [PendingAppend]) -> bool {
    let mut all_stored = true;
    for pending in appends {
        all_stored &= matches!(pending.outcome().await, AppendOutcome::Stored(_));
    }
    all_stored
}

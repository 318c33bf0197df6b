//! Publishes messages that come from no connection: Wills, and the messages of administrators and
//! integrations.
//!
//! The log can fail one append and store the next. To keep their order, an integration's messages
//! are therefore published in *rounds*. The messages of a round share one record, and the next round
//! begins only when that record is stored.

use std::borrow::Cow;
use std::collections::HashMap;
use std::convert::identity;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_delivery::SessionHandles;
use sluice_limits::quota::{Charge, QuotaDecision};
use sluice_limits::{BATCH_BYTES, BATCH_MESSAGES};
use sluice_mqtt::disallowed::{DisallowedText, check_message};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, QoS, check_topic_name, is_reserved};
use sluice_routing::{DelayedMessages, OnShortage, RateLimits, RetainedTable, Subscriptions};
use sluice_rules::{Client, RuleStore};
use sluice_storage::facts::Journal;
use sluice_storage::{
    AppendCallback, AppendOutcome, Batch, BatchBuilder, Durability, Epoch, Incarnation,
    MessageKind, MessageRef, MessageView, PendingAppend, PublishLog, Publisher, TableStore,
    pending_append, retained_rows_for_put,
};
use sluice_telemetry::{Direction, DropReason, clock, metrics, record_dropped};
use sluice_tenants::Tenants;

use super::current_read::BatchSize;
use super::delayed::DelayedRows;
use super::flow::FlowControl;
use super::gate::{Admission, Load, Turn};
use super::rules::Destination;
use super::sparkplug::admit_certificate;
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::state::quotas::checks::TenantQuotas;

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
    #[error(transparent)]
    Disallowed(#[from] DisallowedText),
    #[error("the limit for retained messages is reached")]
    RetainedLimit,
    #[error("the limit for delayed messages is reached")]
    DelayedLimit,
    #[error("the throughput quota is reached")]
    QuotaExceeded,
    #[error("a subscriber's queue has no room for the message")]
    NoRoom,
    #[error("storage did not confirm the message; it may or may not be delivered")]
    NotConfirmed,
}

/// What happens to a message at the limit for retained or for delayed messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtLimit {
    Reject,
    /// A retained message is published without being retained. A delayed message must be retried.
    KeepMessage,
}

/// Why a message was left out. It does not hold up the next one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub reason: DropReason,
    pub topic: String,
    pub text: String,
}

/// The result of [`ServerPublisher::publish_in_order`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// One entry for each of the first messages, which are stored or rejected.
    pub outcomes: Vec<Result<(), Rejection>>,
    /// Why the remaining messages must be retried.
    pub error: Option<PublishError>,
}

/// The admitted messages of one round.
struct Round {
    publisher: Arc<Publisher>,
    admission: Arc<Admission>,
    load: Load,
    batch: BatchBuilder,
    certificates: BatchBuilder,
    delayed: DelayedRows,
    charge: Charge,
    shortage_cost: u64,
    /// Whether the caller keeps every message that the quota refuses. A bridge loses those of QoS 0.
    is_retried: bool,
}

impl Round {
    fn new(publisher: &Arc<Publisher>, admission: Arc<Admission>) -> Self {
        let now_ms = clock::wall_ms();
        Self {
            publisher: Arc::clone(publisher),
            admission,
            load: Load::default(),
            batch: BatchBuilder::new(Arc::clone(publisher), now_ms),
            certificates: BatchBuilder::new(Arc::clone(publisher), now_ms),
            delayed: DelayedRows::default(),
            charge: Charge::default(),
            shortage_cost: 0,
            is_retried: false,
        }
    }

    fn size(&self) -> BatchSize {
        BatchSize {
            messages: self.batch.len() + self.certificates.len() + self.delayed.len(),
            bytes: self.batch.bytes() + self.certificates.bytes() + self.delayed.bytes(),
        }
    }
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
                (0..self.batch.len()).for_each(|index| self.table.release(&self.batch.view(index)))
            }
        }
        self.callback.on_complete(append_id, outcome);
    }
}

/// Appends messages to the log, as if a client had published them.
pub struct ServerPublisher {
    config: Config,
    flow: Arc<FlowControl>,
    /// The recent publishers, so that the gate knows how active they are.
    admissions: Mutex<HashMap<ClientId, Arc<Admission>, ahash::RandomState>>,
    log: Arc<dyn PublishLog>,
    tables: Arc<dyn TableStore>,
    retained: Arc<RetainedTable>,
    subscriptions: Arc<Subscriptions>,
    session_handles: Arc<SessionHandles>,
    limits: Arc<RateLimits>,
    rules: Arc<RuleStore>,
    tenants: Arc<Tenants>,
    quotas: Arc<TenantQuotas>,
    delayed: Arc<DelayedMessages>,
    journal: Journal,
}

impl ServerPublisher {
    pub(crate) fn new(
        dependencies: &Dependencies,
        flow: &Arc<FlowControl>,
        quotas: &Arc<TenantQuotas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: dependencies.config.clone(),
            flow: Arc::clone(flow),
            admissions: Mutex::default(),
            log: Arc::clone(&dependencies.log),
            tables: Arc::clone(&dependencies.tables),
            retained: Arc::clone(&dependencies.retained),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            session_handles: Arc::clone(&dependencies.session_handles),
            limits: Arc::clone(&dependencies.limits),
            rules: Arc::clone(&dependencies.rules),
            tenants: Arc::clone(dependencies.security.tenants()),
            quotas: Arc::clone(quotas),
            delayed: Arc::clone(&dependencies.delayed),
            journal: dependencies.journal.clone(),
        })
    }

    /// Publishes an administrator's message and waits until it is stored. Returns whether it has
    /// subscribers.
    pub async fn publish(&self, message: ServerMessage) -> Result<bool, PublishError> {
        self.publish_in(Mount::root(), message).await
    }

    /// Like [`Self::publish`], for a message with the own names of a tenant.
    pub async fn publish_in(
        &self,
        tenant: &Mount,
        message: ServerMessage,
    ) -> Result<bool, PublishError> {
        let client_id = tenant.client_id(ADMINISTRATION_CLIENT_ID);
        let publisher = Publisher { client_id, incarnation: Incarnation::NONE, epoch: Epoch::NONE };
        let admission = self.admission(&publisher.client_id);
        if let Some(topic) = self.topic_with_waiting_wills(&publisher.client_id, &message) {
            self.flow.waiting_wills().publish_on(&topic).await;
        }
        let (destination, stored) = {
            let _turn = self.wait_for_turn(&admission).await;
            let _publishing = self.rules.publishing();
            let (destination, properties) = self.apply_rules(&publisher.client_id, &message)?;
            if !self.quotas.has_room_for(&publisher.client_id, destination.topic(), message.qos) {
                self.count_refused(
                    &publisher.client_id,
                    destination.topic(),
                    DropReason::QuotaExceeded,
                );
                return Err(PublishError::NoRoom);
            }
            let mut round = Round::new(&Arc::new(publisher), admission);
            self.admit(&mut round, &destination, &view_of(&message, &destination, &properties))?;
            (destination, self.submit(round))
        };
        stored.await?;
        let (matching, _) = self.subscriptions.matching(destination.topic(), usize::MAX);
        let mut subscribers = matching.into_iter().filter_map(|id| self.session_handles.by_id(id));
        Ok(subscribers.any(|it| tenant.own_client_id(it.client_id().as_str()).is_some()))
    }

    /// Returns the message's global topic, if Wills must enter the log before it.
    fn topic_with_waiting_wills(
        &self,
        publisher: &ClientId,
        message: &ServerMessage,
    ) -> Option<String> {
        let waiting = Some(self.flow.waiting_wills()).filter(|waiting| !waiting.is_empty())?;
        let (to, _) = self.apply_rules(publisher, message).ok()?;
        (to.due_ms().is_none() && waiting.contains(to.topic())).then(|| to.topic().to_owned())
    }

    /// Returns the destination and the properties with which a message is published.
    fn apply_rules<'a>(
        &self,
        publisher: &ClientId,
        message: &'a ServerMessage,
    ) -> Result<(Destination<'a>, Cow<'a, [u8]>), PublishError> {
        let rules = self.rules.current();
        let mount = Mount::of_client(publisher.as_str());
        let destination = Destination::new(&message.topic, &rules, &self.tenants, &mount, None)
            .map_err(|_| PublishError::InvalidTopic)?;
        let topic = destination.topic();
        if check_topic_name(topic).is_err()
            || is_reserved(topic)
            || self.config.has_too_many_levels(topic)
        {
            return Err(PublishError::InvalidTopic);
        }
        check_message(topic, &message.properties)?;
        let sender = Client { id: publisher.as_str(), username: None, address: None };
        let properties =
            destination.stamp(&rules, &mount, &message.properties, message.retain, &sender);
        destination.mounted(&mount, properties).ok_or(PublishError::InvalidTopic)
    }

    /// If a message to this global topic would reach a tenant, returns when that was created.
    pub fn tenant_created_ms(&self, topic: &str) -> Option<u64> {
        let rules = (!self.tenants.is_empty()).then(|| self.rules.current())?;
        let to = Destination::new(topic, &rules, &self.tenants, Mount::root(), None).ok()?;
        Some(self.tenants.of_topic(to.topic())?.created_ms())
    }

    /// The maximum size of a message's topic, properties and payload.
    pub fn max_message_bytes(&self) -> usize {
        self.log.max_message_bytes()
    }

    /// Publishes the messages until one must be retried. No later message overtakes that one. The
    /// first round is appended at once, so the future also waits for the publisher's next turn.
    pub fn publish_in_order(
        self: &Arc<Self>,
        publisher: &Arc<Publisher>,
        messages: Vec<ServerMessage>,
        at_limit: AtLimit,
    ) -> impl Future<Output = Progress> + Send + use<> {
        let first = self.start_round(publisher, &messages, at_limit);
        let (this, publisher) = (Arc::clone(self), Arc::clone(publisher));
        async move {
            let mut progress = first.await;
            while progress.error.is_none() && !messages.is_empty() {
                let turn = this.wait_for_turn(&this.admission(&publisher.client_id)).await;
                let rest = &messages[progress.outcomes.len()..];
                if rest.is_empty() {
                    break;
                }
                let next = this.start_round(&publisher, rest, at_limit);
                drop(turn);
                let next = next.await;
                progress.outcomes.extend(next.outcomes);
                progress.error = next.error;
            }
            progress
        }
    }

    /// Appends as many of the messages as fit into one record.
    fn start_round(
        self: &Arc<Self>,
        publisher: &Arc<Publisher>,
        messages: &[ServerMessage],
        at_limit: AtLimit,
    ) -> impl Future<Output = Progress> + Send + use<> {
        let _publishing = self.rules.publishing();
        let mut round = Round::new(publisher, self.admission(&publisher.client_id));
        let mut progress = Progress::default();
        round.is_retried = at_limit == AtLimit::Reject;
        let mut will_topic = None;
        for message in messages.iter().take(BATCH_MESSAGES) {
            will_topic = self.topic_with_waiting_wills(&publisher.client_id, message);
            if progress.error.is_some() || will_topic.is_some() || !self.has_room(&round, message) {
                break;
            }
            match self.admit_or_reject(&mut round, message, at_limit) {
                Ok(outcome) => progress.outcomes.push(outcome),
                Err(error) => progress.error = Some(error),
            }
        }
        let (this, shortage_cost) = (Arc::clone(self), round.shortage_cost);
        let stored = self.submit(round);
        async move {
            if let Err(error) = stored.await {
                return Progress { outcomes: Vec::new(), error: Some(error) };
            }
            if let Some(topic) = will_topic {
                this.flow.waiting_wills().publish_on(&topic).await;
            }
            if !progress.outcomes.is_empty() {
                this.flow.admit_in_shortage(shortage_cost).await;
            }
            progress
        }
    }

    fn has_room(&self, round: &Round, next: &ServerMessage) -> bool {
        let size = round.size();
        let bytes = size.bytes + next.topic.len() + next.properties.len() + next.payload.len();
        let fits = bytes <= BATCH_BYTES.min(self.max_message_bytes());
        size.messages == 0 || (fits && !round.admission.is_full(round.load))
    }

    /// Fails if the message must be retried.
    fn admit_or_reject(
        &self,
        round: &mut Round,
        message: &ServerMessage,
        at_limit: AtLimit,
    ) -> Result<Result<(), Rejection>, PublishError> {
        let reject = |reason, text: &dyn ToString| {
            Ok(Err(Rejection { reason, topic: message.topic.clone(), text: text.to_string() }))
        };
        let (destination, properties) = match self.apply_rules(&round.publisher.client_id, message)
        {
            Ok(applied) => applied,
            Err(error) => return reject(DropReason::InvalidBridgeTopic, &error),
        };
        let view = view_of(message, &destination, &properties);
        if view.topic.len() + properties.len() + view.payload.len() > self.max_message_bytes() {
            return reject(DropReason::PacketTooLarge, &"the message is too large");
        }
        let cost =
            || self.subscriptions.quota_cost(view.topic, view.qos, &round.publisher.client_id);
        if self.limits.throughput.enabled().is_some_and(|quota| cost() > quota.capacity()) {
            let text = "the message has more recipients than the throughput quota allows";
            return reject(DropReason::RateLimits, &text);
        }
        let reason = DropReason::QuotaExceeded;
        if !self.quotas.has_room_for(&round.publisher.client_id, view.topic, view.qos) {
            // The source keeps the message until there is room, unless nobody would send it again.
            return match round.is_retried || view.qos.is_acknowledged() {
                true => Err(PublishError::NoRoom),
                false => reject(reason, &PublishError::NoRoom),
            };
        }
        match (self.admit(round, &destination, &view), at_limit) {
            (Err(PublishError::RetainedLimit), AtLimit::KeepMessage) => {
                self.admit(round, &destination, &MessageView { retain: false, ..view })?;
                let client = round.publisher.client_id.as_str();
                record_dropped(reason, Direction::Inbound, client, view.topic, 1);
                Ok(Ok(()))
            }
            (
                Err(error @ (PublishError::RetainedLimit | PublishError::DelayedLimit)),
                AtLimit::Reject,
            ) => reject(reason, &error),
            (admitted, _) => admitted.map(Ok),
        }
    }

    /// Adds a message to the round, if the limits and the quota allow it.
    fn admit(
        &self,
        round: &mut Round,
        destination: &Destination<'_>,
        message: &MessageView<'_>,
    ) -> Result<(), PublishError> {
        let client_id = &round.publisher.client_id;
        let try_charge = || self.charge(client_id, message, round.is_retried);
        let charge;
        if let Some(due_ms) = destination.due_ms() {
            let rows =
                self.delayed.admit(&round.publisher, message, None, clock::wall_ms(), due_ms);
            let rows = rows.ok_or(PublishError::DelayedLimit)?;
            charge = try_charge()?;
            round.delayed.push_message(rows);
        } else {
            if !self.retained.reserve(client_id, message) {
                return Err(PublishError::RetainedLimit);
            }
            charge = try_charge().inspect_err(|_| self.retained.release(message))?;
            let mount = Mount::of_client(client_id.as_str());
            if let Some(topic) = mount.certificate_topic(message.topic) {
                let certificate = admit_certificate(&self.retained, client_id, &topic, message);
                round.certificates.push(&certificate);
            }
            round.batch.push(message);
            self.add_to_load(&mut round.load, message);
        }
        round.charge = round.charge.and(charge);
        round.shortage_cost += self.flow.shortage_cost(client_id, message);
        if let Some(old) = destination.replaced() {
            self.subscriptions.samples().rewritten.note([old, destination.topic()]);
        }
        Ok(())
    }

    /// Appends a round at once. The future waits until it is stored.
    fn submit(
        &self,
        round: Round,
    ) -> impl Future<Output = Result<(), PublishError>> + Send + use<> {
        let Round { admission, batch, certificates, delayed, charge, .. } = round;
        let batches = [certificates, batch].into_iter().filter(|batch| batch.len() > 0);
        let mut appends =
            Vec::from_iter(batches.flat_map(|one| self.append_reserved(&one.finish(), &admission)));
        if delayed.len() > 0 {
            admission.set_has_stored_rows(true);
            let (callback, pending) = pending_append();
            delayed.store(&*self.tables, callback, 0);
            appends.push(pending);
        }
        let (timeout, limits) = (self.config.append_timeout, Arc::clone(&self.limits));
        async move {
            let stored = tokio::time::timeout(timeout, all_stored(&mut appends)).await;
            if stored.map_err(|_| PublishError::NotConfirmed)? {
                return Ok(());
            }
            // Messages that may still be routed stay charged (QUO-2).
            let mut may_be_routed = false;
            for pending in &mut appends {
                may_be_routed |= pending.outcome().await != AppendOutcome::NotStored;
            }
            if !may_be_routed {
                limits.throughput.refund(charge);
            }
            Err(PublishError::NotConfirmed)
        }
    }

    /// Appends messages for which the table of retained messages has reserved any needed space.
    fn append_reserved(
        &self,
        batch: &Arc<Batch>,
        admission: &Arc<Admission>,
    ) -> Vec<PendingAppend> {
        self.append_batch(batch, true, admission, |callback| {
            let table = Arc::clone(&self.retained);
            Arc::new(ReleaseOnFailure { table, batch: Arc::clone(batch), callback })
        })
    }

    pub(crate) fn admission(&self, publisher: &ClientId) -> Arc<Admission> {
        let mut admissions = self.admissions.lock();
        if admissions.len() == admissions.capacity() {
            admissions.retain(|_, it| Arc::strong_count(it) > 1 || !it.is_light());
        }
        let new = || self.flow.admission(publisher);
        Arc::clone(admissions.entry(publisher.clone()).or_insert_with(new))
    }

    /// Cancel safe: yes.
    pub(crate) async fn wait_for_turn(&self, admission: &Admission) -> Turn {
        self.flow.wait_for_routing(admission).await;
        admission.wait_for_turn().await
    }

    pub(super) fn flow(&self) -> &FlowControl {
        &self.flow
    }

    pub(super) fn add_to_load(&self, load: &mut Load, message: &MessageView<'_>) {
        load.add(self.subscriptions.recipients(message.topic), message.bytes());
    }

    /// Appends a Will at once. It cannot wait, because it must precede the messages of its client's
    /// next connection. But it counts against its tenant, and heavy publishers wait for it.
    pub(crate) fn append_will(&self, batch: &Arc<Batch>, is_retained: bool) -> Vec<PendingAppend> {
        let admission = self.flow.admission(&batch.publisher().client_id);
        self.append_batch(batch, is_retained, &admission, identity)
    }

    /// Charges a Will. A failed append brings no refund, because the Will is retried until it is
    /// stored, without another charge.
    pub(crate) fn try_charge_quota(&self, batch: &Batch) -> bool {
        self.charge(&batch.publisher().client_id, &batch.view(0), false).is_ok()
    }

    /// Charges a message to the throughput quota (QUO-2), or counts it as dropped unless it is retried.
    fn charge(
        &self,
        publisher: &ClientId,
        view: &MessageView<'_>,
        is_retried: bool,
    ) -> Result<Charge, PublishError> {
        let cost = || self.subscriptions.quota_cost(view.topic, view.qos, publisher);
        if let QuotaDecision::Admitted(charge) = self.limits.charge(OnShortage::DecideNow, cost) {
            return Ok(charge);
        }
        metrics::LIMITED_BY_QUOTA.inc();
        if !is_retried {
            self.count_refused(publisher, view.topic, DropReason::RateLimits);
        }
        Err(PublishError::QuotaExceeded)
    }

    fn count_refused(&self, publisher: &ClientId, topic: &str, reason: DropReason) {
        self.journal.note_refusal(publisher.as_str(), topic, reason);
        record_dropped(reason, Direction::Inbound, publisher.as_str(), topic, 1);
    }

    /// Appends a batch and, if `may_retain` is set, the rows of its retained messages. To learn
    /// whether these rows were stored, the caller can wrap their callback with `wrap_row_callback`.
    fn append_batch(
        &self,
        batch: &Arc<Batch>,
        may_retain: bool,
        admission: &Arc<Admission>,
        wrap_row_callback: impl FnOnce(Arc<dyn AppendCallback>) -> Arc<dyn AppendCallback>,
    ) -> Vec<PendingAppend> {
        let (callback, pending) = pending_append();
        let mut appends = vec![pending];
        let mut load = Load::default();
        batch.views().for_each(|message| self.add_to_load(&mut load, &message));
        let ticket = admission.admit_now(load);
        let gated = |callback| self.flow.gated(callback, ticket, Durability::Durable);
        let batch = Arc::clone(batch);
        let is_retained = |index: &u32| may_retain && batch.view(*index as usize).retain;
        let retained_indices: Vec<u32> = (0..batch.len() as u32).filter(is_retained).collect();
        admission.set_has_stored_rows(!retained_indices.is_empty());
        if retained_indices.is_empty() {
            self.log.append(batch, Durability::Durable, gated(callback), 0);
            return appends;
        }
        if let Some(log) = self.log.retaining() {
            log.append_and_retain(batch, &retained_indices, gated(wrap_row_callback(callback)), 0);
            return appends;
        }
        let rows_of = |index| retained_rows_for_put(&MessageRef::new(Arc::clone(&batch), index));
        let rows = retained_indices.iter().flat_map(|index| rows_of(*index as usize)).collect();
        let (row_callback, pending) = pending_append();
        self.retained.with_shared_order_lock(|| {
            self.log.append(batch, Durability::Durable, gated(callback), 0);
            self.tables.put(rows, Durability::Durable, wrap_row_callback(row_callback), 0);
        });
        appends.push(pending);
        appends
    }
}

fn view_of<'a>(
    message: &'a ServerMessage,
    destination: &'a Destination<'_>,
    properties: &'a [u8],
) -> MessageView<'a> {
    MessageView {
        kind: MessageKind::Publish,
        qos: message.qos,
        retain: message.retain,
        packet_id: None,
        expiry_s: message.expiry_s,
        topic: destination.topic(),
        properties,
        payload: &message.payload,
    }
}

/// Waits for all appends, even after one has failed, and returns whether all were stored.
pub(crate) async fn all_stored(appends: &mut [PendingAppend]) -> bool {
    let mut all_stored = true;
    for pending in appends {
        all_stored &= matches!(pending.outcome().await, AppendOutcome::Stored(_));
    }
    all_stored
}

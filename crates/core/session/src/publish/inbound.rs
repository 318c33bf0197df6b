//! Handles PUBLISH and PUBREL: resolves the topic alias, checks permissions and limits, adds the
//! message to a batch for the log, and acknowledges it when it is stored.
//!
//! Each QoS 1 or 2 PUBLISH ends in one of three ways: it is acknowledged after it is stored
//! durably, it is rejected with a reason code, or the connection ends.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock, Weak};

use sluice_delivery::OutgoingAck;
use sluice_limits::quota::Charge;
use sluice_limits::{BATCH_BYTES, BATCH_MESSAGES};
use sluice_mqtt::codec::{AckKind, DecodeError, Publish};
use sluice_mqtt::disallowed::check_message;
use sluice_mqtt::{PacketId, QoS, ReasonCode, is_reserved};
use sluice_routing::{DelayedMessages, RateLimits, RetainedTable, Subscriptions};
use sluice_rules::RuleStore;
use sluice_security::{Requests, TopicService};
use sluice_storage::facts::Journal;
use sluice_storage::{
    AppendCallback, AppendSource, BatchBuilder, Durability, MessageKind, MessageView, PublishLog,
    Publisher, Row, TableStore, retained_row,
};
use sluice_telemetry::{CountGuard, Direction, DropReason, clock, metrics};

use super::ack_window::{AckWindow, Append, PendingTotals};
use super::current_read::{BatchSize, CurrentRead, FinishedBatch};
use super::delayed::Delay;
use super::duplicate::is_needless;
use super::fan_out::FanOut;
use super::flow::FlowControl;
use super::gate::{Admission, Load, Ticket};
use super::limiter::{LimitDecision, PublishLimiter};
use super::polling::UnlessQuota;
use super::refusal::{Refusal, warn_of_disallowed_text};
use super::rules::ConnectionRules;
use super::service::{MustAsk, ServiceCheck};
use super::sparkplug::admit_certificate;
use crate::client::conn::{Conn, EndReason};
use crate::client::inbound_state::ExchangeState;
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::state::events::Events;
use crate::state::quotas::checks::TenantQuotas;

const ALIAS_OUT_OF_RANGE: DecodeError =
    DecodeError::protocol("topic alias above the announced maximum (MQTT-3.3.2-9)")
        .with_reason(ReasonCode::TopicAliasInvalid);
const ALIAS_UNKNOWN: DecodeError = DecodeError::protocol("unknown topic alias (MQTT-3.3.2-7)");
const RECEIVE_MAXIMUM: DecodeError = DecodeError::protocol(
    "more unacknowledged messages than the broker's Receive Maximum (MQTT-3.3.4-7)",
)
.with_reason(ReasonCode::ReceiveMaximumExceeded);
const RATE_LIMIT_V3: DecodeError =
    DecodeError::protocol("rate limit exceeded; MQTT 3.x has no reason code for this")
        .with_reason(ReasonCode::QuotaExceeded);

type PacketIdSet = HashSet<PacketId, ahash::RandomState>;

/// What the message rules have decided about a message that they do not refuse.
#[derive(Clone, Copy, Default)]
struct Plan<'a> {
    delay: Option<&'a Delay>,
    /// The client's permission for the topic before a rewrite is enough.
    is_allowed: bool,
}

/// The state that the [`Inbound`] of every connection shares.
pub(crate) struct Publishing {
    config: Config,
    ignores_denied: bool,
    topic_service: Option<Arc<TopicService>>,
    flow: Arc<FlowControl>,
    log: Arc<dyn PublishLog>,
    tables: Arc<dyn TableStore>,
    retained: Arc<RetainedTable>,
    subscriptions: Arc<Subscriptions>,
    limits: Arc<RateLimits>,
    rules: Arc<RuleStore>,
    delayed: Arc<DelayedMessages>,
    events: Arc<Events>,
    pub(crate) quotas: Arc<TenantQuotas>,
    journal: Journal,
    append_source: OnceLock<Arc<dyn AppendSource>>,
}

impl Publishing {
    pub(crate) fn new(
        dependencies: &Dependencies,
        flow: &Arc<FlowControl>,
        events: &Arc<Events>,
        quotas: &Arc<TenantQuotas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: dependencies.config.clone(),
            ignores_denied: dependencies.security.config().ignore_denied_publish,
            topic_service: dependencies.security.config().topic_service.clone(),
            flow: Arc::clone(flow),
            log: Arc::clone(&dependencies.log),
            tables: Arc::clone(&dependencies.tables),
            retained: Arc::clone(&dependencies.retained),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            limits: Arc::clone(&dependencies.limits),
            rules: Arc::clone(&dependencies.rules),
            delayed: Arc::clone(&dependencies.delayed),
            events: Arc::clone(events),
            quotas: Arc::clone(quotas),
            journal: dependencies.journal.clone(),
            append_source: OnceLock::new(),
        })
    }

    /// Lets the log thread read the sockets of a listener (docs/decisions/031).
    pub(crate) fn set_append_source(&self, source: Weak<dyn AppendSource>) {
        // Charging a message to the throughput quota means counting its subscribers, which can take
        // too long for the log thread.
        let quota = Arc::clone(&self.limits.throughput);
        if quota.enabled().is_none() {
            let storage = Arc::clone(&self.quotas.storage);
            let source =
                self.append_source.get_or_init(|| Arc::new(UnlessQuota { source, quota, storage }));
            self.log.set_source(Arc::downgrade(source));
        }
    }
}

/// Receives the messages of one connection. Owned by its session task.
pub(crate) struct Inbound {
    shared: Arc<Publishing>,
    conn: Arc<Conn>,
    publisher: Arc<Publisher>,
    window: Arc<AckWindow>,
    /// Topic aliases that the client has defined on this connection (PRP-5).
    aliases: Vec<Option<Box<str>>>,
    /// Total length of the topics looked up by alias since the last [`PublishResult::Yield`].
    resolved_bytes: usize,
    /// `None` while there is nothing to append or acknowledge, to save memory.
    current: Option<Box<CurrentRead>>,
    /// Cached totals of the messages awaiting storage. They are an upper bound: some of these
    /// messages may have been stored since.
    pending: PendingTotals,
    limiter: PublishLimiter,
    /// Allocated on first use.
    rules: Option<Box<ConnectionRules>>,
    service: Option<Box<ServiceCheck>>,
    /// The client has sent a PUBLISH on this connection.
    has_published: bool,
    admission: Arc<Admission>,
    fan_out: FanOut,
    /// The session was resumed in a cluster, so the dispatcher may know of open QoS 2 exchanges
    /// that this node does not.
    may_have_moved: bool,
    /// How many more PUBRELs this connection may store for rejected QoS 2 retransmissions. Such a
    /// PUBREL frees the packet ID, in case another node has stored the original PUBLISH. The number
    /// is limited, because any client can set DUP, and rate limits do not apply to these PUBRELs.
    releases_left: u16,
    /// The packet IDs whose QoS 2 message has been repeated on this connection, and was not skipped
    /// as a duplicate. Allocated on first use.
    repeated_ids: Option<Box<PacketIdSet>>,
}

/// The result of a PUBLISH.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PublishResult {
    /// The message was added to the batch, rejected, or acknowledged as a duplicate.
    Done,
    /// Call [`Inbound::wait_for_quota`], then pass in the same packet again.
    WaitForQuota,
    /// Call [`Inbound::wait_for_wills`] with this topic, then pass in the same packet again.
    WaitForWills(Box<str>),
    /// Call [`Inbound::ask_service`], then pass in the same packet again.
    WaitForService,
    /// Append the batch, let other tasks run, then pass in the same packet again.
    Yield,
}

/// What happens to a repeated QoS 2 message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DuplicateAction {
    Store,
    /// The message is acknowledged without being stored again.
    Skip,
}

impl Inbound {
    pub(crate) fn get_or_create<'a>(
        inbound: &'a mut Option<Box<Self>>,
        shared: &Arc<Publishing>,
        conn: &Arc<Conn>,
    ) -> &'a mut Self {
        inbound.get_or_insert_with(|| Box::new(Self::new(shared, conn)))
    }

    fn new(shared: &Arc<Publishing>, conn: &Arc<Conn>) -> Self {
        let incarnation = conn.incarnation;
        let epoch = conn.epoch;
        // The incarnation of a session is the epoch of its first connection.
        let resumed = incarnation.first_epoch() != epoch;
        let resends = if resumed { shared.config.receive_maximum } else { 0 };
        let is_cluster = shared.flow.is_cluster();
        let window = AckWindow::new(
            conn,
            shared.flow.budget(),
            &shared.retained,
            Arc::clone(&shared.limits.throughput),
            is_cluster,
        );
        let may_have_moved = resumed && is_cluster;
        Self {
            limiter: PublishLimiter::new(&shared.limits, &conn.client_id, resends),
            may_have_moved,
            releases_left: if may_have_moved { resends } else { 0 },
            shared: Arc::clone(shared),
            conn: Arc::clone(conn),
            publisher: Arc::new(Publisher {
                client_id: conn.client_id.clone(),
                incarnation,
                epoch,
            }),
            aliases: Vec::new(),
            resolved_bytes: 0,
            current: None,
            pending: window.pending(),
            window,
            rules: None,
            service: ServiceCheck::new(shared.topic_service.as_ref(), conn.grant.as_ref()),
            has_published: false,
            admission: shared.flow.admission(&conn.client_id),
            fan_out: FanOut::default(),
            repeated_ids: None,
        }
    }

    /// Adds a PUBLISH to the batch, rejects it, or acknowledges it as a duplicate.
    pub(crate) fn publish(&mut self, publish: &Publish<'_>) -> Result<PublishResult, DecodeError> {
        self.has_published = true;
        self.conn.activity.begin_batch();
        let resolved = self.resolve_alias(publish)?;
        if let Some(topic) = &resolved {
            // A short alias can stand for a long topic, so the size of a read does not limit the
            // work of checking topics. Neither does the size of a batch, if messages are refused.
            if self.resolved_bytes >= BATCH_BYTES {
                self.resolved_bytes = 0;
                return Ok(PublishResult::Yield);
            }
            self.resolved_bytes += topic.len();
        }
        let topic = resolved.as_deref().unwrap_or(publish.topic);
        // Even without rules, `$delayed/` and `$clientid` can change the message.
        if self.shared.rules.publish_version() != 0
            || topic.starts_with('$')
            || publish.properties.contains(&b'$')
            || !self.conn.mount().is_root()
            || self.service.is_some()
        {
            let result = self.apply_rules(topic, publish);
            if let (Some(service), Ok(PublishResult::Done)) = (&mut self.service, &result) {
                service.finish_packet();
            }
            return result;
        }
        self.admit(topic, publish, Ok(Plan::default()))
    }

    /// Admits the message that the rules make of a PUBLISH. The client needs permission for the
    /// topic before a rewrite, and by default also for the one after it.
    fn apply_rules(
        &mut self,
        topic: &str,
        publish: &Publish<'_>,
    ) -> Result<PublishResult, DecodeError> {
        let rules = ConnectionRules::current(&mut self.rules, &self.shared.rules);
        let applied = rules.apply(topic, publish, &self.conn, &self.shared.quotas.tenants);
        let Some((destination, properties)) = applied else {
            return self.refuse(topic, publish, Refusal::FailedRewrite);
        };
        if destination.has_invalid_delay() {
            return self.refuse(topic, publish, Refusal::InvalidTopic);
        }
        if let Some(denied) = destination.replaced().filter(|old| self.is_denied(old, publish)) {
            return self.refuse(denied, publish, Refusal::Denied);
        }
        let is_allowed = destination.replaced().is_some()
            && self.conn.grant.as_ref().is_some_and(|it| !it.checks_rewritten(destination.topic()));
        if self.service.is_some() && !self.is_invalid_topic(destination.topic()) {
            let last = (!is_allowed).then(|| destination.topic());
            for own in destination.replaced().into_iter().chain(last) {
                match self.service.as_mut().map_or(Ok(None), |it| it.refusal(own, publish)) {
                    Ok(None) => {}
                    Ok(Some(refusal)) => return self.refuse(own, publish, refusal),
                    Err(MustAsk) => return Ok(PublishResult::WaitForService),
                }
            }
        }
        let delay = Delay::of(&destination, &self.conn);
        let Some((destination, properties)) = destination.mounted(self.conn.mount(), properties)
        else {
            return self.refuse(topic, publish, Refusal::InvalidTopic);
        };
        let new = Publish { properties, subscription_ids: Vec::new(), ..*publish };
        let sender_bytes = delay.as_ref().map_or(0, |delay| delay.sender.len());
        let bytes = view_of(destination.topic(), &new).bytes() + sender_bytes;
        // A record has room for a full batch and one more packet, but the message may have grown.
        if bytes > view_of(topic, publish).bytes() {
            let Some(room) = self.shared.log.max_message_bytes().checked_sub(bytes) else {
                return self.admit(destination.topic(), &new, Err(Refusal::TooLarge));
            };
            if self.size().bytes > room {
                return Ok(PublishResult::Yield);
            }
        }
        let plan = Plan { delay: delay.as_ref(), is_allowed };
        let result = self.admit(destination.topic(), &new, Ok(plan))?;
        if let (Some(old), PublishResult::Done) = (destination.replaced(), &result) {
            self.shared.subscriptions.samples().rewritten.note([old, destination.topic()]);
        }
        Ok(result)
    }

    fn refuse(
        &mut self,
        own_topic: &str,
        publish: &Publish<'_>,
        refusal: Refusal,
    ) -> Result<PublishResult, DecodeError> {
        let topic = self.conn.mount().topic(own_topic).unwrap_or_default();
        self.admit(&topic, publish, Err(refusal))
    }

    #[inline]
    fn own_topic<'a>(&self, global: &'a str) -> &'a str {
        self.conn.mount().own_topic(global).unwrap_or_default()
    }

    /// Even a refused message has to pass through here, because it may repeat an accepted one.
    /// `topic` is global.
    fn admit(
        &mut self,
        topic: &str,
        publish: &Publish<'_>,
        plan: Result<Plan<'_>, Refusal>,
    ) -> Result<PublishResult, DecodeError> {
        let exchange = qos2_id(publish).and_then(|id| self.exchange_state(id));
        if let Some(id) = publish.packet_id {
            if let Some(state) = exchange
                && self.record_repeat(id, state, &view_of(topic, publish)) == DuplicateAction::Skip
            {
                // A repeated message before PUBREL is acknowledged without checking limits
                // (QOS-1).
                self.acknowledge_duplicate(id);
                return Ok(PublishResult::Done);
            }
            self.current().exchanges += usize::from(exchange.is_none());
            if self.conn.version.is_v5() && self.exceeds_receive_maximum() {
                return Err(RECEIVE_MAXIMUM);
            }
        }
        if self.may_have_moved && publish.dup && publish.qos == QoS::ExactlyOnce {
            // Another node may have stored the first copy, even if this node has no record of it.
            self.current().has_repeats = true;
        }
        if plan.is_ok_and(|it| it.delay.is_some()) && self.skip_delayed_repeat(publish, exchange) {
            return Ok(PublishResult::Done);
        }
        let own_topic = self.own_topic(topic);
        let delay = match plan {
            Ok(plan) if !plan.is_allowed && self.is_denied(own_topic, publish) => {
                return self.reject(topic, publish, Refusal::Denied);
            }
            Err(refusal) => return self.reject(topic, publish, refusal),
            Ok(plan) => plan.delay,
        };
        if self.is_invalid_topic(own_topic) {
            return self.reject(topic, publish, Refusal::InvalidTopic);
        }
        if let Err(text) = check_message(topic, &publish.properties) {
            return self.reject(topic, publish, Refusal::Disallowed(text));
        }
        if !self.shared.quotas.has_room_for(&self.publisher.client_id, topic, publish.qos) {
            return self.reject(topic, publish, Refusal::NoRoom);
        }
        if delay.is_none() && self.shared.flow.waiting_wills().contains(topic) {
            return Ok(self.postpone(publish, exchange, PublishResult::WaitForWills(topic.into())));
        }
        let charge = match self.check_limits(topic, publish, exchange.is_some()) {
            LimitDecision::Allowed(charge) => charge,
            LimitDecision::Rejected => return self.reject_over_limit(topic, publish),
            LimitDecision::Wait => {
                return Ok(self.postpone(publish, exchange, PublishResult::WaitForQuota));
            }
        };
        let added = match delay {
            Some(delay) => self.add_delayed(topic, publish, delay),
            None => self.add_to_batch(topic, publish, exchange),
        };
        if let Err(refusal) = added {
            self.refund(charge);
            return self.reject(topic, publish, refusal);
        }
        self.current().charge = self.current().charge.and(charge);
        self.accept(topic, publish, exchange.is_some());
        Ok(PublishResult::Done)
    }

    /// The packet is counted again when it is passed in after the wait.
    fn postpone(
        &mut self,
        publish: &Publish<'_>,
        exchange: Option<ExchangeState>,
        wait: PublishResult,
    ) -> PublishResult {
        self.current().exchanges -= usize::from(publish.packet_id.is_some() && exchange.is_none());
        wait
    }

    /// Acknowledges a repeated QoS 2 message that is already waiting for its time. Unlike other
    /// messages, it must not be stored again, because no dispatcher would drop the second copy.
    fn skip_delayed_repeat(&mut self, publish: &Publish<'_>, state: Option<ExchangeState>) -> bool {
        let Some(id) = qos2_id(publish) else { return false };
        if matches!(state, None | Some(ExchangeState::InDoubt)) {
            if !publish.dup || self.shared.delayed.find_receipt(&self.publisher, id).is_none() {
                return false;
            }
            self.current().staged.push((id, ExchangeState::Received));
        }
        self.acknowledge_duplicate(id);
        true
    }

    /// Records that a QoS 2 message was repeated, and decides whether to store it again. Rate
    /// limits do not apply to repeats, so a connection stores at most one repeat of each message,
    /// unless the message is in doubt.
    fn record_repeat(
        &mut self,
        id: PacketId,
        state: ExchangeState,
        message: &MessageView<'_>,
    ) -> DuplicateAction {
        // If the first copy is in the log, a duplicate is stored only if it has the RETAIN flag. In
        // that case, the client may have just resent an earlier QoS 1 message, which replaced the
        // retained message with an older value. Storing the duplicate restores the newer value.
        let is_stored = matches!(state, ExchangeState::Received | ExchangeState::Releasing);
        if is_stored && !message.retain {
            return DuplicateAction::Skip;
        }
        let (table, exchange) = (&self.shared.retained, (&self.publisher.client_id, id));
        if message.retain
            && self.shared.log.retaining().is_none()
            && is_needless(table, &self.conn.inbound_state, exchange, message, is_stored)
        {
            return DuplicateAction::Skip;
        }
        let is_first_repeat = self.repeated_ids.get_or_insert_default().insert(id);
        if is_first_repeat || state == ExchangeState::InDoubt {
            DuplicateAction::Store
        } else {
            DuplicateAction::Skip
        }
    }

    fn acknowledge_duplicate(&mut self, id: PacketId) {
        let current = self.current();
        current.acks.push(OutgoingAck { kind: AckKind::Pubrec, id, reason: ReasonCode::Success });
        current.has_repeats = true;
    }

    /// Returns the topic of the packet's alias, or `None` if the packet contains its topic. A
    /// packet with both a topic and an alias defines that alias.
    fn resolve_alias(&mut self, publish: &Publish<'_>) -> Result<Option<Box<str>>, DecodeError> {
        let Some(alias) = publish.topic_alias else { return Ok(None) };
        if alias > self.shared.config.topic_alias_max {
            return Err(ALIAS_OUT_OF_RANGE);
        }
        let index = usize::from(alias) - 1;
        if !publish.topic.is_empty() {
            self.aliases.resize(self.aliases.len().max(index + 1), None);
            self.aliases[index] = Some(publish.topic.into());
            return Ok(None);
        }
        let known = self.aliases.get(index).cloned().flatten();
        known.map(Some).ok_or(ALIAS_UNKNOWN)
    }

    fn exchange_state(&self, id: PacketId) -> Option<ExchangeState> {
        let staged = self.current.as_ref().map_or(&[][..], |current| &current.staged);
        let newest = staged.iter().rev().find(|(staged, _)| *staged == id);
        newest.map(|(_, state)| *state).or_else(|| self.conn.inbound_state.exchanges().get(id))
    }

    /// Whether the client's permissions forbid this message on this topic.
    fn is_denied(&self, topic: &str, publish: &Publish<'_>) -> bool {
        let message = || Requests::publish(publish.qos, publish.retain, publish.payload.len());
        self.conn.grant.as_ref().is_some_and(|grant| !grant.may_publish_with(topic, message()))
    }

    /// Whether this node rejects all messages with this topic. The decoder or a rewrite rule has
    /// checked its syntax, but removing a prefix can leave it empty.
    fn is_invalid_topic(&self, topic: &str) -> bool {
        let has_too_many_levels = self.shared.config.has_too_many_levels(topic);
        is_reserved(topic) || has_too_many_levels || topic.is_empty()
    }

    fn check_limits(
        &mut self,
        topic: &str,
        publish: &Publish<'_>,
        is_repeated: bool,
    ) -> LimitDecision {
        let shared = &self.shared;
        let publisher = &self.publisher.client_id;
        let subscriptions = &shared.subscriptions;
        self.limiter.check(&shared.limits, subscriptions, publisher, (topic, publish), is_repeated)
    }

    /// Waits for quota for the packet that returned [`PublishResult::WaitForQuota`]. The wait is
    /// limited by the quota's timeout, and meanwhile the keep alive does not expire (IN-5). Cancel
    /// safe: yes.
    pub(crate) async fn wait_for_quota(&mut self) -> Result<(), EndReason> {
        let _pause = self.conn.mark_paused();
        tokio::select! {
            biased;
            end = self.conn.ended() => Err(end),
            () = self.limiter.wait_for_quota(&self.shared.limits) => Ok(()),
        }
    }

    /// Lets the Wills on this topic enter the log first. Cancel safe: yes.
    pub(crate) async fn wait_for_wills(&self, topic: &str) -> Result<(), EndReason> {
        let _pause = self.conn.mark_paused();
        tokio::select! {
            biased;
            end = self.conn.ended() => Err(end),
            () = self.shared.flow.waiting_wills().publish_on(topic) => Ok(()),
        }
    }

    /// Asks about the packet that returned [`PublishResult::WaitForService`]. Cancel safe: yes.
    pub(crate) async fn ask_service(&mut self) {
        if let Some(service) = &mut self.service {
            service.ask().await;
        }
    }

    fn refund(&self, charge: Charge) {
        self.shared.limits.throughput.refund(charge);
    }

    /// LIM-2, QUO-5: rejects a message that exceeds a rate limit. QoS 1 and 2 messages of v5
    /// clients get a reason code. MQTT 3.x has none, so the connection ends, even at QoS 0.
    fn reject_over_limit(
        &mut self,
        topic: &str,
        publish: &Publish<'_>,
    ) -> Result<PublishResult, DecodeError> {
        self.count_refused(DropReason::RateLimits, topic);
        if !self.conn.version.is_v5() {
            return Err(RATE_LIMIT_V3);
        }
        if let Some(id) = publish.packet_id {
            let kind = ack_of(publish.qos);
            let reason = ReasonCode::QuotaExceeded;
            self.current().acks.push(OutgoingAck { kind, id, reason });
        }
        Ok(PublishResult::Done)
    }

    /// Rejects a message. An MQTT 3.x client is usually disconnected, except at QoS 0. A
    /// repeated QoS 2 message whose first copy was accepted is acknowledged instead.
    fn reject(
        &mut self,
        topic: &str,
        publish: &Publish<'_>,
        refusal: Refusal,
    ) -> Result<PublishResult, DecodeError> {
        let qos2_id = qos2_id(publish);
        let exchange = qos2_id.and_then(|id| self.exchange_state(id));
        if let Some(id) = qos2_id
            && exchange.is_some_and(|state| state != ExchangeState::InDoubt)
        {
            // The first copy was accepted. After an error, the client would reuse the packet ID
            // without a PUBREL, and its next message would be dropped as a duplicate.
            self.acknowledge_duplicate(id);
            return Ok(PublishResult::Done);
        }
        if refusal == Refusal::Denied {
            metrics::AUTHORIZATION_PUBLISH.inc();
            self.shared.events.reporter().publish_denied(&self.conn, topic);
        }
        self.count_refused(refusal.drop_reason(), topic);
        if let Refusal::Disallowed(text) = refusal {
            warn_of_disallowed_text(self.publisher.client_id.as_str(), topic, text);
            // Only a DISCONNECT can name the cause at every QoS, and for a property.
            return Err(refusal.error());
        }
        let Some(id) = publish.packet_id else { return Ok(PublishResult::Done) };
        if !self.conn.version.is_v5() {
            if !refusal.is_acknowledged_in_v3(self.own_topic(topic), self.shared.ignores_denied) {
                return Err(refusal.error());
            }
            let ack = OutgoingAck { kind: ack_of(publish.qos), id, reason: ReasonCode::Success };
            self.current().acks.push(ack);
            return Ok(PublishResult::Done);
        }
        if exchange == Some(ExchangeState::InDoubt) {
            // The first copy may be in the log. The client sends no PUBREL after an error, so store
            // one on its behalf. If that append fails, the exchange stays in doubt, and the client
            // is disconnected.
            self.add_release_to_batch(id);
        } else if qos2_id.is_some() && publish.dup && self.releases_left > 0 {
            // Another node may have stored the first copy after this connection claimed the
            // session, or may still store it. Free the packet ID for the client's next message.
            self.releases_left -= 1;
            self.add_release_to_batch(id);
        }
        let kind = ack_of(publish.qos);
        self.current().acks.push(OutgoingAck { kind, id, reason: refusal.code() });
        Ok(PublishResult::Done)
    }

    fn count_refused(&self, reason: DropReason, topic: &str) {
        self.shared.journal.note_refusal(self.publisher.client_id.as_str(), topic, reason);
        self.count_dropped(reason, topic, 1);
    }

    fn count_dropped(&self, reason: DropReason, topic: &str, count: u64) {
        let client = self.publisher.client_id.as_str();
        sluice_telemetry::record_dropped(reason, Direction::Inbound, client, topic, count);
    }

    fn add_to_batch(
        &mut self,
        topic: &str,
        publish: &Publish<'_>,
        exchange: Option<ExchangeState>,
    ) -> Result<(), Refusal> {
        let message = view_of(topic, publish);
        if !self.shared.retained.reserve(&self.publisher.client_id, &message) {
            return Err(Refusal::RetainedLimit);
        }
        let is_stale = self.admission.take_misjudged();
        let recipients = self.fan_out.of(topic, &self.shared.subscriptions, is_stale);
        let current = self.current.get_or_insert_default();
        current.load.add(recipients, message.bytes());
        let batch = current.batch.get_or_insert_with(|| {
            let bytes = topic.len() + publish.properties.len() + publish.payload.len();
            BatchBuilder::with_capacity(Arc::clone(&self.publisher), clock::wall_ms(), bytes)
        });
        // The client may consider an in-doubt exchange finished, and reuse its packet ID. A
        // retransmission must have DUP (MQTT-3.3.1-1), so a message without it is new.
        let is_new = publish.qos == QoS::ExactlyOnce
            && !publish.dup
            && matches!(exchange, None | Some(ExchangeState::InDoubt));
        if let Some(id) = publish.packet_id.filter(|_| self.may_have_moved && is_new) {
            // A PUBLISH of an earlier connection may have reached the log late and marked this ID
            // as in use. Release the ID, so that the new message is not dropped as a duplicate.
            batch.push_release(id);
        }
        if publish.retain {
            current.retained.push(batch.len());
        }
        batch.push(&message);
        if let Some(topic) = self.conn.mount().certificate_topic(topic) {
            let (table, client_id) = (&self.shared.retained, &self.publisher.client_id);
            let certificates = current.certificates.get_or_insert_with(|| {
                Box::new(BatchBuilder::new(Arc::clone(&self.publisher), clock::wall_ms()))
            });
            certificates.push(&admit_certificate(table, client_id, &topic, &message));
        }
        Ok(())
    }

    fn add_delayed(
        &mut self,
        topic: &str,
        publish: &Publish<'_>,
        Delay { due_ms, sender }: &Delay,
    ) -> Result<(), Refusal> {
        let now_ms = clock::wall_ms();
        let message = view_of(topic, publish);
        let (table, sender) = (&self.shared.delayed, Some(sender.clone()));
        let admitted = table.admit(&self.publisher, &message, sender, now_ms, *due_ms);
        let admitted = admitted.ok_or(Refusal::DelayedLimit)?;
        let rows = self.current.get_or_insert_default().delayed.get_or_insert_default();
        rows.push_message(admitted);
        if let Some(id) = qos2_id(publish).filter(|_| self.conn.persistent) {
            rows.push(DelayedMessages::receipt(&self.publisher, id, now_ms));
        }
        Ok(())
    }

    /// Counts a message that is going to be stored, and prepares its acknowledgement.
    fn accept(&mut self, topic: &str, publish: &Publish<'_>, repeated: bool) {
        let current = self.current.get_or_insert_default();
        current.publishes += 1;
        let client = &self.publisher.client_id;
        current.shortage_cost += self.shared.flow.shortage_cost(client, &view_of(topic, publish));
        tracing::trace!(step = 4, %client, topic, qos = publish.qos.bits(), "admitted");
        let Some(id) = publish.packet_id else {
            current.qos0_messages += 1;
            return;
        };
        current.needs_sync = true;
        if publish.qos == QoS::ExactlyOnce {
            let state = if repeated { ExchangeState::Repeated } else { ExchangeState::Received };
            current.staged.push((id, state));
        }
        let kind = ack_of(publish.qos);
        let reason = ReasonCode::Success;
        current.acks.push(OutgoingAck { kind, id, reason });
        if publish.qos == QoS::ExactlyOnce
            && !repeated
            && let Some(repeated_ids) = &mut self.repeated_ids
        {
            // The packet ID now belongs to a new message.
            repeated_ids.remove(&id);
        }
    }

    /// Handles PUBREL, which is stored in the log like the PUBLISH (docs/decisions/015).
    pub(crate) fn release(&mut self, id: PacketId) {
        let may_be_open = (self.may_have_moved && !self.conn.inbound_state.is_complete())
            || self.shared.delayed.find_receipt(&self.publisher, id).is_some();
        let state = self.exchange_state(id).or(may_be_open.then_some(ExchangeState::InDoubt));
        let reason = match state {
            None if self.conn.version.is_v5() => ReasonCode::PacketIdentifierNotFound,
            None | Some(_) => ReasonCode::Success,
        };
        if matches!(
            state,
            Some(ExchangeState::Received | ExchangeState::InDoubt | ExchangeState::Repeated)
        ) {
            self.current().staged.push((id, ExchangeState::Releasing));
            self.add_release_to_batch(id);
        }
        self.current().acks.push(OutgoingAck { kind: AckKind::Pubcomp, id, reason });
    }

    /// Adds a PUBREL record, after which the dispatcher accepts a new message with this packet ID.
    fn add_release_to_batch(&mut self, id: PacketId) {
        let current = self.current.get_or_insert_default();
        let batch = current.batch.get_or_insert_with(|| {
            BatchBuilder::new(Arc::clone(&self.publisher), clock::wall_ms())
        });
        batch.push_release(id);
        current.load.add_copies(0, 0);
        current.needs_sync = true;
        if let Some(deletion) = self.shared.delayed.find_receipt(&self.publisher, id) {
            current.delayed.get_or_insert_default().push(deletion);
        }
    }

    /// Appends the batch of this read to the log. Returns `false` and keeps the batch if it must
    /// wait to be admitted, or does not fit into the node's memory budget for messages
    /// awaiting storage. Fails if a newer connection owns the session.
    pub(crate) fn try_flush(&mut self) -> Result<bool, EndReason> {
        if self.current.as_ref().is_some_and(|current| current.shortage_cost > 0) {
            return Ok(false);
        }
        if let Some(load) = self.load_to_admit() {
            let Some(ticket) = self.admission.try_admit(load) else { return Ok(false) };
            self.current().ticket = Some(ticket);
        }
        let bytes = self.size().bytes;
        let has_memory = bytes == 0 || self.shared.flow.budget().try_take(bytes);
        if has_memory {
            self.append(bytes)?;
        }
        Ok(has_memory)
    }

    /// Appends the batch, and waits first if necessary. Cancel safe: yes, the batch is kept.
    pub(crate) async fn flush(&mut self) -> Result<(), EndReason> {
        if self.try_flush()? {
            return Ok(());
        }
        let conn = Arc::clone(&self.conn);
        let _pause = conn.mark_paused();
        let _counted = CountGuard::new(&metrics::PAUSED_READERS);
        // This comes first, because a ticket that is held meanwhile would delay other clients.
        if let Some(current) = &mut self.current {
            self.shared.flow.admit_in_shortage(current.shortage_cost).await;
            current.shortage_cost = 0;
        }
        if let Some(load) = self.load_to_admit() {
            let ticket = self.admission.admit(load, conn.leaving()).await;
            self.current().ticket = Some(ticket);
        }
        let bytes = self.size().bytes;
        self.shared.flow.budget().take(bytes).await;
        self.append(bytes)
    }

    /// Returns the load of the batch, unless it already has a ticket.
    fn load_to_admit(&self) -> Option<Load> {
        let current = self.current.as_ref().filter(|current| current.ticket.is_none())?;
        current.batch.is_some().then_some(current.load)
    }

    /// Appends the batch, for which `bytes` were taken from the budget. Fails if a newer connection
    /// owns the session.
    fn append(&mut self, bytes: usize) -> Result<(), EndReason> {
        if self.current.is_none() {
            self.conn.activity.end_batch();
            return Ok(());
        }
        let conn = Arc::clone(&self.conn);
        let Some(_owner) = conn.inbound_state.lock_for_append(conn.epoch) else {
            self.shared.flow.budget().release(bytes);
            return Err(conn.end_reason().unwrap_or(EndReason::TakenOver));
        };
        if let Some(current) = self.current.take() {
            self.append_batch(*current);
        }
        conn.activity.end_batch();
        Ok(())
    }

    /// Submits the batch to the log, without waiting for the outcome. Even if there is nothing to
    /// store, the acknowledgements must wait for earlier ones.
    fn append_batch(&mut self, mut current: CurrentRead) {
        metrics::PUBLISHED_TOTAL.add(current.publishes);
        self.update_qos2_exchanges(&current.staged);
        let durability =
            if current.needs_sync { Durability::Durable } else { Durability::Unsynced };
        let size = current.size();
        let batches = current.take_batches();
        // The `AckWindow` holds back the acknowledgements until all these appends complete.
        let append_id = self.hold_acks(&mut current, &batches, size);
        let retains = batches.iter().flatten().any(|batch| !batch.retained.is_empty());
        self.admission.set_has_stored_rows(retains || current.delayed.is_some());
        let [certificates, batch] = batches;
        if let Some(certificates) = certificates {
            self.submit(certificates, durability, None, append_id);
        }
        if let Some(batch) = batch {
            self.submit(batch, durability, current.ticket, append_id);
        }
        if let Some(rows) = current.delayed {
            rows.store(&*self.shared.tables, Arc::clone(&self.window) as _, append_id);
        }
    }

    fn update_qos2_exchanges(&self, staged: &[(PacketId, ExchangeState)]) {
        if !staged.is_empty() {
            let mut exchanges = self.conn.inbound_state.exchanges();
            staged.iter().for_each(|(id, state)| exchanges.set(*id, *state));
        }
    }

    /// Adds the acknowledgements of a batch to the window, and returns the ID of its append.
    fn hold_acks(
        &self,
        current: &mut CurrentRead,
        batches: &[Option<FinishedBatch>],
        BatchSize { messages, bytes }: BatchSize,
    ) -> u64 {
        let mut pending_outcomes = u8::from(current.delayed.is_some());
        let mut retained = Vec::new();
        for batch in batches.iter().flatten() {
            pending_outcomes += 1;
            if !batch.retained.is_empty() {
                retained.extend(batch.retained_messages());
                // Some engines store the rows of retained messages in a second append, which
                // reports its outcome under the same ID.
                pending_outcomes += u8::from(self.shared.log.retaining().is_none());
            }
        }
        let append_id = self.window.push(Append {
            acks: std::mem::take(&mut current.acks),
            has_repeats: current.has_repeats,
            messages,
            publishes: current.publishes,
            qos0_messages: current.qos0_messages,
            bytes,
            exchanges: current.exchanges,
            pending_outcomes,
            retained,
            charge: current.charge,
        });
        if messages > 0 {
            let client = &self.publisher.client_id;
            tracing::trace!(step = 5, %client, append_id, messages, bytes, "appended to the log");
        }
        append_id
    }

    /// Appends a batch, and stores its retained messages.
    fn submit(
        &self,
        finished: FinishedBatch,
        durability: Durability,
        ticket: Option<Ticket>,
        append_id: u64,
    ) {
        let shared = &self.shared;
        let window = || Arc::clone(&self.window) as Arc<dyn AppendCallback>;
        let callback = match ticket {
            Some(ticket) => shared.flow.gated(window(), ticket, durability),
            None => window(),
        };
        if finished.retained.is_empty() {
            return shared.log.append(finished.batch, durability, callback, append_id);
        }
        if let Some(log) = shared.log.retaining() {
            let indexes: Vec<u32> = finished.retained.iter().map(|index| *index as u32).collect();
            return log.append_and_retain(finished.batch, &indexes, callback, append_id);
        }
        let rows: Vec<Row> =
            finished.retained_messages().map(|message| retained_row(&message)).collect();
        // The lock keeps subscriptions from entering the log between the batch and its rows.
        shared.retained.with_shared_order_lock(|| {
            shared.log.append(finished.batch, durability, callback, append_id);
            match durability {
                Durability::Durable => shared.tables.put(rows, durability, window(), append_id),
                Durability::Unsynced => shared.tables.put_and_sync_later(rows, window(), append_id),
            }
        });
    }

    /// Discards the messages that have not been appended to the log. They are unacknowledged, so
    /// the client resends those with QoS 1 or 2.
    pub(crate) fn abandon(&mut self) {
        let waiting = self.limiter.abandon();
        let charged = self.current.as_ref().map_or(waiting, |current| current.charge.and(waiting));
        self.refund(charged);
        let Some(mut current) = self.current.take() else { return };
        if current.qos0_messages > 0 {
            self.count_dropped(DropReason::SessionEnded, "", current.qos0_messages);
        }
        for batch in current.take_batches().into_iter().flatten() {
            for message in batch.retained_messages() {
                self.shared.retained.release(&message.view());
            }
        }
    }

    /// Whether to stop reading because routing is lagging (IN-8). Clients that only subscribe are
    /// never paused: their acknowledgements reduce the backlog.
    pub(crate) fn must_wait_for_routing(&self) -> bool {
        self.has_published && self.shared.flow.is_paused(&self.admission)
    }

    pub(crate) fn admission(&self) -> &Arc<Admission> {
        &self.admission
    }

    /// Whether reading has to pause, because the messages of this connection that await storage
    /// have reached `listener.read_ahead` or `listener.read_ahead_bytes` (IN-4).
    pub(crate) fn read_ahead_is_full(&mut self) -> bool {
        self.refresh_pending();
        self.batch_fills_read_ahead()
    }

    /// Whether the batch has to be appended before further messages are added.
    pub(crate) fn batch_is_full(&self) -> bool {
        let size = self.size();
        size.bytes >= BATCH_BYTES
            || size.messages >= BATCH_MESSAGES
            || self.current.as_ref().is_some_and(|current| self.admission.is_full(current.load))
    }

    /// Like [`Self::read_ahead_is_full`], but uses the cached totals, which needs no lock. Called
    /// for each packet.
    pub(crate) fn batch_fills_read_ahead(&self) -> bool {
        let config = &self.shared.config;
        let size = self.size();
        self.pending.messages + size.messages >= config.read_ahead_messages
            || self.pending.bytes + size.bytes >= config.read_ahead_bytes
    }

    /// Updates the cached totals of the messages awaiting storage.
    pub(crate) fn refresh_pending(&mut self) {
        self.pending = self.window.pending();
    }

    /// Whether the client has exceeded the broker's Receive Maximum (RM-3). The cached total is an
    /// upper bound, so it is refreshed only if it exceeds the maximum.
    fn exceeds_receive_maximum(&mut self) -> bool {
        let maximum = usize::from(self.shared.config.receive_maximum);
        let current = self.current().exchanges;
        if self.pending.exchanges + current <= maximum {
            return false;
        }
        self.refresh_pending();
        self.pending.exchanges + current > maximum
    }

    fn current(&mut self) -> &mut CurrentRead {
        self.current.get_or_insert_default()
    }

    fn size(&self) -> BatchSize {
        self.current.as_deref().map(CurrentRead::size).unwrap_or_default()
    }

    pub(crate) fn window(&self) -> &Arc<AckWindow> {
        &self.window
    }
}

fn view_of<'a>(topic: &'a str, publish: &'a Publish<'_>) -> MessageView<'a> {
    MessageView {
        kind: MessageKind::Publish,
        qos: publish.qos,
        retain: publish.retain,
        packet_id: publish.packet_id,
        expiry_s: publish.expiry_s,
        topic,
        properties: &publish.properties,
        payload: publish.payload,
    }
}

fn qos2_id(publish: &Publish<'_>) -> Option<PacketId> {
    publish.packet_id.filter(|_| publish.qos == QoS::ExactlyOnce)
}

fn ack_of(qos: QoS) -> AckKind {
    match qos {
        QoS::ExactlyOnce => AckKind::Pubrec,
        QoS::AtLeastOnce | QoS::AtMostOnce => AckKind::Puback,
    }
}

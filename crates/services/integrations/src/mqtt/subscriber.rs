//! Sets up the bridge's subscriptions on each new connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sluice_mqtt::codec::{Packet, Subscribe, SubscribeFilter, Unsubscribe};
use sluice_mqtt::{QoS, ReasonCode, RetainHandling, SubscriptionOptions, TopicFilter};
use sluice_telemetry::clock;
use tokio::time::Instant;

use super::connection::{Connection, Terms};
use super::error::BridgeError;
use super::identifiers::identifier;
use super::marker::Marker;
use super::notices::{Notices, Subject};
use super::overlaps;
use super::remote::RemoteBroker;
use super::replay::Replay;
use super::retained::{Absence, RetainedSync};
use super::service::Service;
use super::topics::{Route, Topics};
use crate::{CrossedValues, Inbox};

/// AWS IoT Core allows no more filters in one packet.
const FILTERS_PER_PACKET: usize = 8;
/// The delay before a refused subscription is requested again.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// If a replay lacks more topics, the bridge does not ask for each of them.
const MAX_MISSING_TOPICS: usize = 1000;
/// If the witness takes longer, nothing is deleted or restored.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(10);
/// A message that the other broker does not accept delays the replay only for this long.
const BACKLOG_STALL: Duration = Duration::from_mins(1);
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Subscriber {
    broker: Arc<RemoteBroker>,
    topics: Arc<Topics>,
    subscriptions: Vec<Route>,
    sync: Option<Arc<RetainedSync>>,
    marker: Marker,
    notices: Arc<Notices>,
    /// Whether the other broker's session is known to have all subscriptions.
    is_subscribed: AtomicBool,
}

impl Subscriber {
    pub(super) fn new(
        broker: &Arc<RemoteBroker>,
        topics: &Arc<Topics>,
        sync: Option<Arc<RetainedSync>>,
        notices: &Arc<Notices>,
    ) -> Self {
        Self {
            broker: Arc::clone(broker),
            topics: Arc::clone(topics),
            subscriptions: overlaps::subscriptions(topics.received()),
            // Cloud services allow only a few subscriptions.
            marker: Marker::new(sync.is_some() && broker.service() == Service::Other),
            sync,
            notices: Arc::clone(notices),
            is_subscribed: AtomicBool::new(false),
        }
    }

    /// Subscribes. Unless it `may_replay`, asks for retained messages only if a subscription is new.
    pub(super) async fn start(
        &self,
        connection: &Connection,
        inbox: &dyn Inbox,
        replay: &Replay,
        values: &CrossedValues,
        may_replay: bool,
    ) -> Result<(), BridgeError> {
        let terms = connection.terms();
        self.update_notices(terms);
        self.is_subscribed.fetch_and(terms.session_present, Ordering::Relaxed);
        let was_subscribed = self.is_subscribed.load(Ordering::Relaxed);
        if was_subscribed {
            inbox.subscribed();
        }
        let marker = self.marker.take(connection).await?;
        values.compare_marker(marker);
        if !replay.drain(connection).await? && marker.is_none() {
            values.forget_replaced();
        }
        let mut refused = if self.sync.is_some() && may_replay {
            self.subscribe_with_replay(connection, inbox, replay).await?
        } else if was_subscribed {
            Vec::new()
        } else {
            let routes = Vec::from_iter(&self.subscriptions);
            self.subscribe(connection, replay, &routes, RetainHandling::SendIfNew).await?
        };
        // The accepted subscriptions work meanwhile.
        while let Some(first) = refused.first() {
            inbox.not_subscribed(first.error().to_string());
            tokio::time::sleep(RETRY_DELAY).await;
            let routes: Vec<_> = refused.iter().map(|refusal| refusal.route).collect();
            refused = self
                .subscribe(connection, replay, &routes, RetainHandling::SendAtSubscribe)
                .await?;
        }
        self.is_subscribed.store(true, Ordering::Relaxed);
        inbox.subscribed();
        Ok(())
    }

    /// Call this after [`Self::start`], so that the marker never takes the place of a subscription.
    pub(super) async fn keep_marker(
        &self,
        connection: &Connection,
        values: &CrossedValues,
    ) -> Result<(), BridgeError> {
        self.marker.keep(connection, values).await
    }

    /// Removes old subscriptions, and makes the retained messages from before `started_ms` equal.
    pub(super) async fn finish(
        &self,
        connection: &Connection,
        inbox: &dyn Inbox,
        removed_filters: &[String],
        replay: &Replay,
        started_ms: u64,
        may_replay: bool,
    ) -> Result<(), BridgeError> {
        let terms = connection.terms();
        // Keep the old subscriptions until the new ones are accepted, because they may overlap.
        if terms.may_have_resumed() {
            let included = self.unneeded(self.topics.received());
            unsubscribe(connection, &[removed_filters, included.as_slice()].concat()).await?;
        }
        if let Some(sync) = self.sync.as_deref().filter(|_| may_replay) {
            let is_complete = self.complete_replay(connection, inbox, sync, replay).await?;
            let absence = match (is_complete, terms.session_present) {
                (false, _) => Absence::Unknown,
                (true, true) => self.confirm_absence(connection, inbox, sync, replay).await?,
                (true, false) => Absence::MaybeLost,
            };
            let notice = sync.settle_missing(inbox, started_ms, replay, absence).await;
            self.notices.set(Subject::ReceivedRetained, notice);
        }
        Ok(())
    }

    /// Waits for the replay, and asks again for each topic that the other broker may have dropped
    /// from it. Returns whether that broker retains nothing on the topics that are still missing.
    async fn complete_replay(
        &self,
        connection: &Connection,
        inbox: &dyn Inbox,
        sync: &RetainedSync,
        replay: &Replay,
    ) -> Result<bool, BridgeError> {
        let is_finished = replay.finished(connection).await?;
        if !is_finished || !replay.may_have_overflowed() {
            return Ok(is_finished);
        }
        let Some(missing) = sync.missing(inbox, replay, MAX_MISSING_TOPICS).await else {
            return Ok(false);
        };
        let requests: Vec<_> = missing.iter().filter_map(|topic| self.narrowed(topic)).collect();
        for group in requests.chunks(FILTERS_PER_PACKET) {
            let routes = Vec::from_iter(group);
            let refused = self
                .subscribe(connection, replay, &routes, RetainHandling::SendAtSubscribe)
                .await?;
            unsubscribe(connection, &self.unneeded(group)).await?;
            if !refused.is_empty() {
                return Ok(false);
            }
        }
        replay.finished(connection).await
    }

    /// Asks for the witness of the replay, if there is anything to delete or restore.
    async fn confirm_absence(
        &self,
        connection: &Connection,
        inbox: &dyn Inbox,
        sync: &RetainedSync,
        replay: &Replay,
    ) -> Result<Absence, BridgeError> {
        if !sync.needs_witness(inbox, replay).await {
            return Ok(Absence::Unknown);
        }
        let Some((topic, repeated)) = replay.expect_witness() else { return Ok(Absence::Total) };
        if let Some(request) = self.narrowed(&topic)
            && self
                .subscribe(connection, replay, &[&request], RetainHandling::SendAtSubscribe)
                .await?
                .is_empty()
        {
            let repeated = tokio::time::timeout(WITNESS_TIMEOUT, repeated).await;
            unsubscribe(connection, &self.unneeded(std::slice::from_ref(&request))).await?;
            if matches!(repeated, Ok(Ok(()))) {
                return Ok(Absence::Confirmed);
            }
        }
        Ok(Absence::Unknown)
    }

    /// A subscription that requests the retained message of one topic.
    fn narrowed(&self, topic: &str) -> Option<Route> {
        let routes = self.subscriptions.iter();
        routes.filter_map(|route| route.narrowed_to(topic)).max_by_key(|route| route.qos)
    }

    /// The filters of these routes, except those to which the bridge subscribes permanently.
    fn unneeded(&self, routes: &[Route]) -> Vec<String> {
        let filters = routes.iter().map(|route| &route.filter);
        let unneeded = filters.filter(|it| self.subscriptions.iter().all(|own| own.filter != **it));
        unneeded.map(|filter| filter.as_str().to_owned()).collect()
    }

    /// The replay of a topic that the bridge also sends must follow the bridge's backlog. Otherwise,
    /// the other broker's old value would replace the new one here, and the brokers would swap them.
    async fn subscribe_with_replay(
        &self,
        connection: &Connection,
        inbox: &dyn Inbox,
        replay: &Replay,
    ) -> Result<Vec<Refusal<'_>>, BridgeError> {
        let terms = connection.terms();
        let now_ms = clock::wall_ms();
        let has_backlog = || inbox.oldest_unsent_ms().is_some_and(|oldest_ms| oldest_ms <= now_ms);
        let must_wait = |route: &&Route| has_backlog() && self.topics.matches_sent(route);
        let (later, now): (Vec<_>, _) = self.subscriptions.iter().partition(must_wait);
        let mut refused =
            self.subscribe(connection, replay, &now, RetainHandling::SendAtSubscribe).await?;
        if later.is_empty() {
            return Ok(refused);
        }
        // MQTT 3.x cannot subscribe without a replay, so rely on the session if there is one.
        let needed = if terms.version.is_v5() || !terms.session_present { &later[..] } else { &[] };
        let also_refused =
            self.subscribe(connection, replay, needed, RetainHandling::DoNotSend).await?;
        match refused.first().or(also_refused.first()) {
            Some(refusal) => inbox.not_subscribed(refusal.error().to_string()),
            None => inbox.subscribed(),
        }
        wait_for_backlog(inbox, now_ms).await;
        inbox.wait_for_retained().await;
        refused.extend(
            self.subscribe(connection, replay, &later, RetainHandling::SendAtSubscribe).await?,
        );
        Ok(refused)
    }

    /// Also waits for the retained messages that the other broker sends at once.
    async fn subscribe<'a>(
        &self,
        connection: &Connection,
        replay: &Replay,
        routes: &[&'a Route],
        retain_handling: RetainHandling,
    ) -> Result<Vec<Refusal<'a>>, BridgeError> {
        let terms = connection.terms();
        let is_replayed = match retain_handling {
            RetainHandling::SendAtSubscribe => true,
            RetainHandling::SendIfNew => !terms.version.is_v5() || !terms.session_present,
            RetainHandling::DoNotSend => !terms.version.is_v5(),
        };
        let replay = (is_replayed && !routes.is_empty()).then_some(replay);
        let max_qos = self.broker.max_qos();
        let refused = request(connection, routes, max_qos, retain_handling, replay).await?;
        if let Some(replay) = replay {
            replay.await_prompt(connection).await?;
            if terms.has_subscription_ids && self.broker.service() == Service::Other {
                // From now on, live messages have another identifier than late retained ones.
                let mut accepted = routes.to_vec();
                accepted.retain(|route| refused.iter().all(|it| it.route.filter != route.filter));
                request(connection, &accepted, max_qos, RetainHandling::DoNotSend, None).await?;
            }
        }
        Ok(refused)
    }

    /// Describes why a connection has ended.
    pub(super) fn explain(&self, error: &BridgeError) -> String {
        let qos = self.topics.received().iter().map(|route| route.qos).max();
        match qos.filter(|_| !self.is_subscribed.load(Ordering::Relaxed)) {
            Some(qos) => self.broker.explain(error, qos),
            None => error.to_string(),
        }
    }

    fn update_notices(&self, terms: &Terms) {
        let is_aws = self.broker.service() == Service::AwsIotCore;
        let expiry = match terms.session_expiry_s {
            Some(seconds) if seconds < self.broker.session_expiry_s() => {
                Some(format!("{seconds} seconds"))
            }
            None if is_aws && !terms.version.is_v5() => Some("one hour by default".to_owned()),
            Some(_) | None => None,
        };
        let notice = expiry.filter(|_| terms.is_persistent).map(|time| {
            format!("while the bridge is away, the other broker keeps its messages for only {time}")
        });
        self.notices.set(Subject::SessionExpiry, notice);

        let prevents_echo =
            terms.version.is_v5() || (terms.supports_bridges && self.broker.shares_connection());
        let mut routes = self.topics.received().iter();
        let echoed = routes.find(|route| !prevents_echo && self.topics.matches_sent(route));
        let notice = echoed.map(|route| {
            format!(
                "messages that the bridge sends to {:?} come back once, because this connection \
                 cannot tell them from others; set mqttVersion to 5",
                route.filter.as_str()
            )
        });
        self.notices.set(Subject::BridgeProtocol, notice);
    }
}

/// Waits until the messages up to `until_ms` are sent, or sending stalls.
async fn wait_for_backlog(inbox: &dyn Inbox, until_ms: u64) {
    let (mut position_ms, mut advanced) = (0, Instant::now());
    while let Some(oldest_ms) = inbox.oldest_unsent_ms()
        && oldest_ms <= until_ms
        && advanced.elapsed() < BACKLOG_STALL
    {
        if oldest_ms > position_ms {
            (position_ms, advanced) = (oldest_ms, Instant::now());
        }
        tokio::time::sleep(BACKLOG_POLL_INTERVAL).await;
    }
}

pub(super) struct Refusal<'a> {
    pub(super) route: &'a Route,
    reason: ReasonCode,
}

impl Refusal<'_> {
    pub(super) fn error(&self) -> BridgeError {
        let filter = self.route.filter.as_str();
        BridgeError::NotSubscribed(format!("{} for {filter:?}", self.reason.text()))
    }
}

/// Requests each subscription once, and returns those that the broker refuses.
pub(super) async fn request<'a>(
    connection: &Connection,
    routes: &[&'a Route],
    max_qos: QoS,
    retain_handling: RetainHandling,
    replay: Option<&Replay>,
) -> Result<Vec<Refusal<'a>>, BridgeError> {
    // A broker without QoS 2, such as AWS IoT Core, may ignore a SUBSCRIBE that asks for it.
    let max_qos = max_qos.min(connection.terms().max_qos);
    let filter = |route: &&Route| SubscribeFilter {
        filter: Ok(route.filter.clone()),
        options: SubscriptionOptions {
            retain_as_published: true,
            retain_handling,
            subscription_id: identifier(route, retain_handling)
                .filter(|_| connection.terms().has_subscription_ids),
            ..SubscriptionOptions::v3(route.qos.min(max_qos))
        },
    };
    let mut refused = Vec::new();
    // A packet has only one Subscription Identifier.
    let groups: Vec<&[&Route]> = routes
        .chunk_by(|a, b| a.id == b.id)
        .flat_map(|run| run.chunks(FILTERS_PER_PACKET))
        .collect();
    for group in groups {
        let filters = group.iter().map(filter).collect();
        let packet = |packet_id| {
            if let Some(replay) = replay {
                replay.expect(packet_id, group.iter().map(|route| route.filter.clone()).collect());
            }
            Packet::Subscribe(Subscribe { packet_id, user_properties: Vec::new(), filters })
        };
        let codes = connection.change_subscriptions(packet).await?;
        if codes.len() != group.len() {
            return Err(BridgeError::Invalid("SUBACK does not answer each filter".into()));
        }
        let errors = group.iter().zip(codes).filter(|(_, code)| code.is_error());
        refused.extend(errors.map(|(route, reason)| Refusal { route, reason }));
    }
    Ok(refused)
}

async fn unsubscribe(connection: &Connection, filters: &[String]) -> Result<(), BridgeError> {
    for group in filters.chunks(FILTERS_PER_PACKET) {
        let filters = group.iter().map(|filter| TopicFilter::new(filter)).collect();
        let packet = |packet_id| {
            Packet::Unsubscribe(Unsubscribe { packet_id, user_properties: Vec::new(), filters })
        };
        connection.change_subscriptions(packet).await?;
    }
    Ok(())
}

//! Checks the Will of a CONNECT, and applies the message rules to it.

use std::sync::Arc;

use sluice_mqtt::codec::{Connect, Will};
use sluice_mqtt::disallowed::check_message;
use sluice_mqtt::{ClientId, ReasonCode, is_bridge_state, is_reserved};
use sluice_rules::{Client, RuleStore, sender};
use sluice_security::{Grant, Requests, Security, Sender};
use sluice_storage::facts::{Journal, WillFate};
use sluice_telemetry::{Throttle, clock, metrics};

use super::authentication::{Authenticated, Refusal};
use crate::client::conn::mount_of;
use crate::client::incoming::PeerInfo;
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::publish::rules::rewrite_in_tenant;
use crate::row::will::WillRow;

static REFUSED_WILL_LOG: Throttle = Throttle::per_minute();

pub(super) struct WillChecks {
    config: Config,
    security: Arc<Security>,
    rules: Arc<RuleStore>,
    journal: Journal,
}

impl WillChecks {
    pub(super) fn new(dependencies: &Dependencies) -> Self {
        Self {
            config: dependencies.config.clone(),
            security: Arc::clone(&dependencies.security),
            rules: Arc::clone(&dependencies.rules),
            journal: dependencies.journal.clone(),
        }
    }

    /// Refuses an invalid topic before authentication, unless a rewrite rule may replace it.
    pub(super) fn check_early(&self, connect: &Connect) -> Result<(), Refusal> {
        let Some(Will { topic, .. }) = &connect.will else { return Ok(()) };
        if self.rules.current().rewrites().rule_for_topic(topic).is_some() {
            return Ok(());
        }
        self.check_topic(&connect.client_id, topic)
    }

    /// Returns the Will as it is to be published, or `None` if the client connects without one.
    pub(super) async fn admit(
        &self,
        will: Option<Will>,
        client_id: &ClientId,
        peer: &PeerInfo,
        Authenticated { grant, evidence, .. }: &Authenticated,
    ) -> Result<Option<Box<WillRow>>, Refusal> {
        let Some(mut will) = will else { return Ok(None) };
        let grant = grant.as_deref();
        let (id, mount) = (client_id.as_str(), mount_of(grant));
        let own_id = mount.own_client_id(id).unwrap_or(id);
        let username = grant.and_then(Grant::verified_username);
        let client = Client { id: own_id, username, address: peer.address };
        let rules = self.rules.current();
        let rewrite = |own: &str| rules.rewrites().topic(own, Some(&client));
        let rewritten = rewrite_in_tenant(self.security.tenants(), mount, &will.topic, rewrite);
        let rewritten = rewritten.map_err(|error| {
            let reason = format!("it cannot be rewritten: {error}");
            refuse_will(ReasonCode::TopicNameInvalid, id, &will.topic, &reason)
        })?;
        let original = rewritten.map(|topic| std::mem::replace(&mut will.topic, topic));
        self.check_topic(id, &will.topic)?;
        check_message(&will.topic, &will.properties).map_err(|text| {
            let error = text.as_decode_error();
            refuse_will(error.reason, id, &will.topic, error.detail)
        })?;
        let too_long = |_| {
            let reason = "it or its Response Topic is too long together with the client's prefix";
            refuse_will(ReasonCode::TopicNameInvalid, id, &will.topic, reason)
        };
        let topic = mount.topic(&will.topic).map_err(too_long)?.into_owned();
        let is_checked =
            original.is_none() || grant.is_none_or(|it| it.checks_rewritten(&will.topic));
        for checked in original.iter().chain(is_checked.then_some(&will.topic)) {
            if self.allows(grant, checked, &will).await? {
                continue;
            }
            metrics::AUTHORIZATION_PUBLISH.inc();
            // A Mosquitto bridge has a Will on its state topic by default, which few rules allow.
            if self.security.config().ignore_denied_will || is_bridge_state(checked) {
                self.journal.note_will(id, &topic, WillFate::Denied);
                return Ok(None);
            }
            let reason = "the client's topic rules deny it";
            return Err(refuse_will(ReasonCode::NotAuthorized, id, checked, reason));
        }
        // A sender rule can be added before the Will is published, so the client's own sender
        // properties are removed even if there is no rule yet.
        let own = sender::strip(&will.properties);
        let sender = Client { id, ..client };
        let stamped = rules.sender().stamp(&will.topic, mount, &own, &sender, clock::wall_ms);
        let properties = mount.properties(stamped).map_err(too_long)?.to_vec();
        let sender = Sender::new(evidence, grant, original.as_deref());
        Ok(Some(Box::new(WillRow::new(Will { topic, properties, ..will }, &sender))))
    }

    /// Fails if the topic service has to decide, and is away. It is not asked again later.
    async fn allows(
        &self,
        grant: Option<&Grant>,
        topic: &str,
        will: &Will,
    ) -> Result<bool, Refusal> {
        let Some(grant) = grant else { return Ok(true) };
        let (qos, retain, bytes) = (will.qos, will.retain, will.payload.len());
        let service = self.security.config().topic_service.as_ref();
        match service.zip(grant.publish_question(topic, qos, retain, bytes)) {
            Some((service, question)) => Box::pin(service.ask(grant, &question))
                .await
                .ok_or_else(Refusal::without_topic_service),
            None => Ok(grant.may_publish_with(topic, Requests::publish(qos, retain, bytes))),
        }
    }

    fn check_topic(&self, client_id: &str, topic: &str) -> Result<(), Refusal> {
        let reason = if is_reserved(topic) {
            "its first level is reserved for the broker"
        } else if self.config.has_too_many_levels(topic) {
            "it has more levels than MQTT_TOPIC_MAX_SEGMENTS_COUNT"
        } else {
            return Ok(());
        };
        Err(refuse_will(ReasonCode::TopicNameInvalid, client_id, topic, reason))
    }
}

/// Logs a warning, because this refusal is hard to diagnose. An MQTT 3.x CONNACK cannot carry the
/// reason, and a Mosquitto bridge sets a Will by default, so its operator may not know of the Will.
fn refuse_will(code: ReasonCode, client_id: &str, topic: &str, reason: &str) -> Refusal {
    if let Some(suppressed) = REFUSED_WILL_LOG.ready() {
        tracing::warn!(
            client_id,
            topic,
            reason,
            suppressed,
            "rejecting client: the Will topic is not allowed; change the topic or the \
             client's topic rules (for a Mosquitto bridge, see notification_topic)"
        );
    }
    Refusal::because(code, &format!("the Will topic {topic:?} is not allowed: {reason}"))
}

//! Publishes messages to another MQTT broker, and receives messages from it.

mod denials;
mod malformed;
mod receiver;
mod session;

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::slice;
use std::sync::{Arc, Once};
use std::time::Duration;

use serde_json::{Value, json};
use sluice_mqtt::codec::{Connect, ConnectProperties, ForwardedProperty, put_forwarded_property};
use sluice_mqtt::{ProtocolVersion, QoS, check_topic_name};
use sluice_outbound::Endpoint;
use sluice_telemetry::{clock, task};
use tokio::sync::Mutex;
use tokio::time::timeout;

pub use self::receiver::receive_filters;
use self::receiver::{ORIGIN, RECEIVER_SUFFIX, Receiver};
use self::session::{BridgeError, BridgeSession, Publication};
use crate::batch::TargetBatch;
use crate::config_reader::ConfigReader;
use crate::credentials::{self, Credentials};
use crate::expression::ExpressionContext;
use crate::format::Format;
use crate::template::{Escape, Template};
use crate::{
    BoxFuture, ExclusiveResource, FieldError, Inbox, IsStopped, Message, Outcome, Target,
    TargetRestrictions, TemporaryError,
};

const CLIENT_ID: &str = "clientConfiguration.clientId";
const HOST: &str = "clientConfiguration.host";
const TOPIC: &str = "clientConfiguration.topicName";

/// The user property with the message ID, which lets subscribers recognize duplicates.
const MESSAGE_ID: &str = "sluice-id";

pub(crate) struct MqttTarget {
    broker: RemoteBroker,
    /// If `None`, each message keeps its original topic.
    topic: Option<Template>,
    /// If `None`, each message keeps its original QoS. The same applies to `retain`.
    qos: Option<QoS>,
    retain: Option<bool>,
    format: Format,
    receiver: Option<Receiver>,
    /// The connection for sending; `receiver` has its own. It is taken out of the `Option` while it
    /// is in use, so that a cancelled delivery closes it instead of leaving it in an unknown state.
    session: Arc<Mutex<Option<BridgeSession>>>,
    keep_alive_started: Once,
}

struct RemoteBroker {
    /// Identifies this bridge in the [`ORIGIN`] user property, which it adds to every message that
    /// it sends or receives. It is random, because bridges of different brokers can have the same
    /// client ID. The ID changes whenever the integration restarts. A message from before the
    /// restart can therefore cross this bridge once more, if another bridge or integration brings
    /// it back. A two-way bridge also adds its client ID to outgoing messages, so it recognizes
    /// those even after a restart.
    origin_id: String,
    endpoint: Endpoint,
    connect: Connect,
    connect_timeout: Duration,
}

impl MqttTarget {
    pub(crate) fn open(
        settings: &mut ConfigReader<'_>,
        restrictions: &TargetRestrictions,
    ) -> Option<Self> {
        let topic = settings.text(TOPIC).map(Template::parse).transpose();
        let topic = settings.value_or_report(TOPIC, topic);
        let use_message_topic =
            settings.flag("clientConfiguration.useMsgTopicName", topic.is_none());
        if !use_message_topic && topic.is_none() {
            settings.error(TOPIC, "required, for example plant-1/${topic}");
        }
        if !use_message_topic && let Some(Err(reason)) = topic.as_ref().map(check_topic_template) {
            settings.error_unless_stored(TOPIC, reason);
        }
        let has_qos = settings.value("clientConfiguration.qos").is_some();
        let use_message_qos = settings.flag("clientConfiguration.useMsgQoS", !has_qos);
        let qos = settings.number("clientConfiguration.qos", 1, 0..=2) as u8;
        let has_retain = settings.value("clientConfiguration.retained").is_some();
        let use_message_retain = settings.flag("clientConfiguration.useMsgRetain", !has_retain);
        let retain = settings.flag("clientConfiguration.retained", false);
        let format = Format::read_for_mqtt(settings);
        let receiver = Receiver::read(settings);
        let broker = RemoteBroker::read(settings, restrictions)?;
        if receiver.is_some() && !broker.connect.version.is_v5() {
            let reason = "needs clientConfiguration.mqttVersion = 5 to detect message loops";
            settings.error(receiver::FILTERS, reason);
        }
        Some(Self {
            broker,
            topic: topic.filter(|_| !use_message_topic),
            qos: QoS::from_bits(qos).filter(|_| !use_message_qos),
            retain: (!use_message_retain).then_some(retain),
            format,
            receiver,
            session: Arc::default(),
            keep_alive_started: Once::new(),
        })
    }

    /// Returns `None` if the message is skipped, and an error if it is rejected.
    fn prepare(&self, context: &ExpressionContext<'_>) -> Result<Option<Publication>, String> {
        let message = context.message;
        let mut properties = message.user_properties.iter();
        let has_looped_back =
            properties.any(|(name, value)| name == ORIGIN && *value == self.broker.origin_id);
        if has_looped_back || !self.format.includes(context)? {
            return Ok(None);
        }
        let now_ms = clock::expiry_ms();
        if message.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
            return Ok(None);
        }
        let topic = match &self.topic {
            Some(template) => template.fill(context, Escape::No)?,
            None => message.topic.clone(),
        };
        check_topic_name(&topic).map_err(|error| format!("the topic {topic:?} {error}"))?;
        let qos = self.qos.or(QoS::from_bits(message.qos)).unwrap_or(QoS::AtLeastOnce);
        Ok(Some(Publication {
            topic,
            qos,
            retain: self.retain.unwrap_or(message.retain),
            expiry_s: message
                .expires_at_ms
                .map(|at_ms| (at_ms - now_ms).div_ceil(1000).min(u32::MAX.into()) as u32),
            properties: self.properties(message)?,
            payload: self.format.body(context)?,
        }))
    }

    fn properties(&self, message: &Message) -> Result<Vec<u8>, String> {
        let is_raw_payload = self.format.is_raw_payload();
        let id = message.id.to_string();
        let mut properties = Vec::new();
        let mut put = |property| {
            put_forwarded_property(&mut properties, property).map_err(|error| error.to_string())
        };
        // These two properties describe the original payload, so they do not apply to other bodies.
        if is_raw_payload && message.payload_is_text {
            put(ForwardedProperty::PayloadIsText(true))?;
        }
        if let Some(content_type) = message.content_type.as_deref().filter(|_| is_raw_payload) {
            put(ForwardedProperty::ContentType(content_type))?;
        }
        if let Some(topic) = &message.response_topic {
            put(ForwardedProperty::ResponseTopic(topic))?;
        }
        if let Some(data) = &message.correlation_data {
            put(ForwardedProperty::CorrelationData(data))?;
        }
        for (name, value) in &message.user_properties {
            put(ForwardedProperty::User(name, value))?;
        }
        put(ForwardedProperty::User(MESSAGE_ID, &id))?;
        if self.receiver.is_some() {
            // Unlike the origin ID, the client ID lets the receiver recognize the message after a
            // restart.
            put(ForwardedProperty::User(ORIGIN, &self.broker.connect.client_id))?;
        }
        put(ForwardedProperty::User(ORIGIN, &self.broker.origin_id))?;
        Ok(properties)
    }

    /// Sends messages. Returns the outcome of each, and the last error, if any.
    async fn send(
        &self,
        messages: &[&Publication],
        is_stopped: IsStopped<'_>,
    ) -> (Vec<Option<Outcome>>, Option<BridgeError>) {
        let mut outcomes = vec![None; messages.len()];
        let mut slot = self.session.lock().await;
        let mut last_error = self.publish(&mut slot, messages, &mut outcomes).await.err();
        if !matches!(last_error, Some(BridgeError::ClosedByMessage(_))) {
            return (outcomes, last_error);
        }
        unconfirm_later_messages(messages, &mut outcomes);
        // Send the unconfirmed messages one at a time, to find those that end the connection.
        for (message, outcome) in messages.iter().zip(&mut outcomes) {
            if outcome.is_some() || is_stopped() {
                continue;
            }
            match self.publish(&mut slot, &[*message], slice::from_mut(outcome)).await {
                Ok(()) => {}
                Err(BridgeError::ClosedByMessage(reason)) => {
                    *outcome = Some(Outcome::Rejected(reason.into()));
                }
                Err(error @ BridgeError::NotAccepted(_)) => last_error = Some(error),
                Err(error) => {
                    last_error = Some(error);
                    break;
                }
            }
        }
        (outcomes, last_error)
    }

    /// Publishes on the connection in `slot`, or on a new one.
    async fn publish(
        &self,
        slot: &mut Option<BridgeSession>,
        messages: &[&Publication],
        outcomes: &mut [Option<Outcome>],
    ) -> Result<(), BridgeError> {
        if let Some(mut session) = slot.take() {
            match session.publish(messages, outcomes).await {
                // The broker may have closed an unused connection. The messages are sent again on a
                // new one.
                Err(
                    BridgeError::Io(_) | BridgeError::Closed(_) | BridgeError::ClosedAmbiguously(_),
                ) => unconfirm_later_messages(messages, outcomes),
                result => {
                    *slot = Some(session).filter(|_| is_usable(&result));
                    return result;
                }
            }
        }
        let mut session = self.broker.connect().await?;
        let version = self.broker.connect.version;
        if messages.iter().any(|message| malformed::reason(message, version).is_some()) {
            // Ping first: if the other broker closes the connection before any message is sent,
            // the possibly malformed message is not the cause and must not be rejected.
            session.ping().await.map_err(|error| match error {
                BridgeError::ClosedByMessage(reason) => BridgeError::ClosedAmbiguously(reason),
                other => other,
            })?;
        }
        let result = session.publish(messages, outcomes).await;
        self.keep_alive_started.call_once(|| self.spawn_keep_alive(session.ping_interval));
        *slot = Some(session).filter(|_| is_usable(&result));
        // Look for an unconfirmed message that the broker may treat as malformed. I/O errors count
        // too, because a broker that closes the connection with unread data resets it.
        if matches!(result, Err(BridgeError::Io(_) | BridgeError::ClosedAmbiguously(_))) {
            for (message, outcome) in messages.iter().zip(outcomes) {
                if outcome.is_none()
                    && let Some(reason) = malformed::reason(message, version)
                {
                    return Err(BridgeError::ClosedByMessage(reason));
                }
            }
        }
        result
    }

    /// Sends a PINGREQ regularly, until the target is dropped.
    fn spawn_keep_alive(&self, mut interval: Duration) {
        let session = Arc::downgrade(&self.session);
        task::spawn("MQTT bridge keep-alive", async move {
            loop {
                tokio::time::sleep(interval).await;
                let Some(session) = session.upgrade() else { return };
                let mut slot = session.lock().await;
                if let Some(mut current) = slot.take()
                    && current.ping().await.is_ok()
                {
                    interval = current.ping_interval;
                    *slot = Some(current);
                }
            }
        });
    }
}

/// Clears the outcome of each delivered message that follows an unconfirmed message with the same
/// topic, so that both are sent again. Otherwise, the other broker would receive the older message
/// last.
fn unconfirm_later_messages(messages: &[&Publication], outcomes: &mut [Option<Outcome>]) {
    let mut unconfirmed_topics = HashSet::new();
    for (message, outcome) in messages.iter().zip(outcomes) {
        let topic = message.topic.as_str();
        if outcome.is_none() {
            unconfirmed_topics.insert(topic);
        } else if *outcome == Some(Outcome::Delivered) && unconfirmed_topics.contains(topic) {
            *outcome = None;
        }
    }
}

/// Whether the connection can be used again.
fn is_usable(result: &Result<(), BridgeError>) -> bool {
    matches!(result, Ok(()) | Err(BridgeError::NotAccepted(_)))
}

/// Fails if the fixed text of the template already makes the topic invalid.
fn check_topic_template(template: &Template) -> Result<(), String> {
    let topic = template.with_dummy_values();
    check_topic_name(&topic).map(drop).map_err(|error| format!("the topic {error}"))
}

fn read_port(settings: &mut ConfigReader<'_>, has_tls: bool) -> u16 {
    let default = if has_tls { 8883 } else { 1883 };
    settings.number("clientConfiguration.port", default, 1..=65_535) as u16
}

/// Identifies the sessions of a bridge on the other broker.
pub(crate) fn remote_sessions(
    settings: &mut ConfigReader<'_>,
    receives: bool,
) -> Vec<ExclusiveResource> {
    let (Some(host), Some(client_id)) = (settings.text(HOST), settings.text(CLIENT_ID)) else {
        return Vec::new();
    };
    let has_tls = settings.flag(credentials::SSL, false);
    let port = read_port(settings, has_tls);
    let mut names = vec![format!("{}:{port}/{client_id}", host.to_ascii_lowercase())];
    // Sharing a receiver's session loses messages, and one broker can have many addresses. So the
    // client ID of a receiver must be unique regardless of the address.
    if receives {
        names.push(format!("{client_id}{RECEIVER_SUFFIX}"));
    }
    if client_id.ends_with(RECEIVER_SUFFIX) {
        names.push(client_id.to_owned());
    }
    names.into_iter().map(|name| ExclusiveResource { field: CLIENT_ID, name }).collect()
}

impl RemoteBroker {
    fn read(settings: &mut ConfigReader<'_>, restrictions: &TargetRestrictions) -> Option<Self> {
        let host = settings.required_text(HOST, "broker.example.com").to_owned();
        let has_tls = settings.flag(credentials::SSL, false);
        let port = read_port(settings, has_tls);
        let credentials = Credentials::read(settings);
        let client_id = settings.required_text(CLIENT_ID, "plant-1-bridge");
        let version = settings.number("clientConfiguration.mqttVersion", 5, 3..=5) as u8;
        let version = ProtocolVersion::from_level(version)?;
        let keep_alive_s = settings.number("clientConfiguration.keepAliveSec", 60, 0..=65_535);
        let timeout_s = settings.number("clientConfiguration.connectTimeoutSec", 10, 1..=600);
        // Accepted for TBMQ compatibility, but ignored: Sluice uses its own retry delays.
        settings.value("clientConfiguration.reconnectPeriodSec");
        let tls =
            has_tls.then(|| credentials::value_or_report(settings, HOST, credentials.tls.load()));
        let only_public_addresses = restrictions.only_public_addresses;
        let connect = Connect {
            version,
            clean_start: true,
            keep_alive_s: keep_alive_s as u16,
            client_id: client_id.to_owned(),
            will: None,
            username: credentials.is_basic().then(|| credentials.username.clone()),
            password: credentials.is_basic().then(|| credentials.password.into_bytes()),
            properties: ConnectProperties::default(),
        };
        Some(Self {
            origin_id: format!("{:016x}", RandomState::new().hash_one(host.as_str())),
            endpoint: Endpoint { host, port, tls: tls.flatten(), only_public_addresses },
            connect,
            connect_timeout: Duration::from_secs(timeout_s),
        })
    }

    async fn connect(&self) -> Result<BridgeSession, BridgeError> {
        self.connect_as(&self.connect).await
    }

    async fn connect_as(&self, connect: &Connect) -> Result<BridgeSession, BridgeError> {
        let opened = async {
            let stream = self.endpoint.connect().await?;
            BridgeSession::open(stream, connect).await
        };
        timeout(self.connect_timeout, opened).await.unwrap_or(Err(BridgeError::Timeout))
    }
}

impl Target for MqttTarget {
    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(async move {
            let mut batch =
                TargetBatch::new(messages, messages.len().max(1), |context| self.prepare(context));
            while let Some(items) = batch.next_part(is_stopped)? {
                let publications: Vec<_> = items.iter().map(|item| &item.content).collect();
                let (outcomes, error) = self.send(&publications, is_stopped).await;
                // Name the topic that the message has in Sluice, not on the other broker, so that
                // the operator can exclude it with the setting `condition`.
                let unconfirmed = outcomes.iter().position(Option::is_none);
                let error = error.zip(unconfirmed).map(|(error, index)| {
                    let topic = &items[index].message.topic;
                    format!("{error}; the first unconfirmed message has the topic {topic:?}")
                });
                batch.report_each(outcomes, error)?;
            }
            Ok(batch.into_outcomes())
        })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(async {
            let mut connect = self.broker.connect.clone();
            // With the same client ID, the check would take over the connection of the running
            // integration.
            connect.client_id.push_str("-check");
            let error = match self.broker.connect_as(&connect).await {
                Ok(mut session) => {
                    let subscribed = match &self.receiver {
                        Some(receiver) => receiver.check(&mut session).await,
                        None => Ok(()),
                    };
                    session.close().await;
                    let Err(error) = subscribed else { return Ok(()) };
                    FieldError { field: receiver::FILTERS.into(), reason: error.to_string() }
                }
                Err(BridgeError::Connect(error)) => credentials::connect_error(HOST, &error),
                Err(error) => {
                    let is_refused = matches!(error, BridgeError::Refused(_));
                    let field = if is_refused { credentials::CREDENTIALS } else { HOST };
                    FieldError { field: field.into(), reason: error.to_string() }
                }
            };
            Err(vec![error])
        })
    }

    fn receive<'a>(
        &'a self,
        inbox: &'a dyn Inbox,
        removed_filters: &'a [String],
    ) -> Option<BoxFuture<'a, String>> {
        let Some(receiver) = &self.receiver else {
            if removed_filters.is_empty() {
                return None;
            }
            return Some(Box::pin(async {
                receiver::end_session(&self.broker).await;
                std::future::pending().await
            }));
        };
        Some(Box::pin(async move {
            let Err(error) = receiver.run(&self.broker, inbox, removed_filters).await;
            error.to_string()
        }))
    }

    fn preview(&self, message: &Message) -> Value {
        match self.prepare(&ExpressionContext::new(message)) {
            Ok(Some(publication)) => json!({
                "topic": publication.topic,
                "qos": publication.qos.bits(),
                "retain": publication.retain,
                "payload": String::from_utf8_lossy(&publication.payload),
            }),
            Ok(None) => json!({ "skipped": true }),
            Err(reason) => json!({ "rejected": reason }),
        }
    }
}

#[cfg(test)]
mod tests;

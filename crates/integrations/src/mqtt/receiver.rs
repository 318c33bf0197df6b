//! The inbound half of an MQTT bridge: receives messages from the other broker.
//!
//! The receiver has a connection of its own with a persistent session, so the other broker keeps
//! messages while Sluice is down. The receiver acknowledges a message when the [`Inbox`] has stored
//! it.

use std::collections::HashSet;
use std::convert::Infallible;

use serde_json::Value;
use sluice_mqtt::codec::{
    Ack, AckKind, Connect, ConnectProperties, ForwardedProperty, Packet, Publish, Subscribe,
    SubscribeFilter, Unsubscribe, forwarded_properties, put_forwarded_property,
};
use sluice_mqtt::{
    PacketId, QoS, ReasonCode, RetainHandling, SubscriptionOptions, TopicFilter, check_topic_name,
    is_reserved, matches,
};
use sluice_telemetry::{Direction, DropReason, clock, record_dropped};
use tokio::sync::Mutex;

use super::session::{BridgeError, BridgeSession, MAX_PACKET_BYTES, is_error};
use super::{RemoteBroker, check_topic_template};
use crate::config_reader::ConfigReader;
use crate::expression::ExpressionContext;
use crate::template::{Escape, Template};
use crate::{Inbox, Message, ReceivedMessage, StoreFuture};

pub(super) const FILTERS: &str = "clientConfiguration.receiveTopicFilters";
const TOPIC: &str = "clientConfiguration.receiveTopicName";

/// The name of the user property that prevents loops.
///
/// A bridge adds it to every message, with [`RemoteBroker::origin_id`] as the value, and neither
/// sends nor accepts a message that already carries this value.
///
/// The origin ID changes when the integration restarts. A two-way bridge therefore adds the
/// property a second time to each message that it sends, with its client ID as the value. It also
/// ignores received messages that carry this second value.
pub(super) const ORIGIN: &str = "sluice-bridge";

/// The receiver's client ID is that of the bridge, followed by this suffix.
pub(super) const RECEIVER_SUFFIX: &str = "-receiver";
/// How long the other broker keeps messages while Sluice is down.
const SESSION_EXPIRY_S: u32 = 7 * 24 * 3600;
/// The maximum number of unacknowledged messages from the other broker.
const RECEIVE_MAXIMUM: u16 = 1000;

pub(super) struct Receiver {
    filters: Vec<TopicFilter>,
    /// If `None`, each message keeps the topic that it has on the other broker.
    topic: Option<Template>,
    /// The packet IDs of QoS 2 messages that were passed to the inbox, but whose PUBREL has not
    /// arrived. The other broker may send these messages again after a connection failure. The IDs
    /// are only in memory, so such a message is published twice if the integration restarts before
    /// its PUBREL arrives.
    unreleased: Mutex<HashSet<PacketId>>,
}

/// The remaining work for a received packet: wait until its message is stored, and then send the
/// acknowledgement.
struct PendingAck {
    storing: Option<StoreFuture>,
    ack: Option<(AckKind, PacketId)>,
}

impl Receiver {
    /// Creates the receiver from the bridge's settings. Returns `None` if the bridge is not
    /// configured to receive messages.
    pub(super) fn read(settings: &mut ConfigReader<'_>) -> Option<Self> {
        let topic = settings.text(TOPIC).map(Template::parse).transpose();
        let topic = settings.value_or_report(TOPIC, topic);
        let filters = settings.value(FILTERS)?;
        let filter = |value: &Value| {
            let filter = value.as_str().and_then(|text| TopicFilter::new(text).ok());
            filter.ok_or_else(|| format!("{value} is not a valid topic filter"))
        };
        let filters = match filters.as_array() {
            Some(filters) => filters.iter().map(filter).collect::<Result<Vec<_>, _>>(),
            None => Err("expected a list of topic filters".into()),
        };
        let filters = settings.value_or_report(FILTERS, filters);
        if filters.is_empty() {
            return None;
        }
        if let Some(template) = &topic {
            check_local_topic(template, settings);
        } else if filters.iter().any(|filter| is_reserved(filter.plain())) {
            let reason = "required for topics that start with $, for example remote/${topic}";
            settings.error_unless_stored(TOPIC, reason);
        }
        Some(Self { filters, topic, unreleased: Mutex::default() })
    }

    /// Subscribes on the other broker, and stores the received messages in the inbox, until the
    /// connection fails.
    pub(super) async fn run(
        &self,
        broker: &RemoteBroker,
        inbox: &dyn Inbox,
        removed_filters: &[String],
    ) -> Result<Infallible, BridgeError> {
        let mut saved_ids = self.unreleased.lock().await;
        let connect = Connect {
            clean_start: false,
            client_id: receiver_id(broker),
            properties: ConnectProperties {
                session_expiry_s: Some(SESSION_EXPIRY_S),
                receive_maximum: Some(RECEIVE_MAXIMUM),
                maximum_packet_size: Some(MAX_PACKET_BYTES),
                ..ConnectProperties::default()
            },
            ..broker.connect.clone()
        };
        let mut session = broker.connect_as(&connect).await?;
        if !session.session_present {
            saved_ids.clear();
        }
        session
            .write(&[subscribe_packet(&session, &self.filters, RetainHandling::SendIfNew)])
            .await?;
        loop {
            // Move the IDs out of `self` until the messages from this read are stored. Cancelling
            // this future then forgets the IDs, which can cause duplicates. Keeping them could lose
            // a message: if it was not stored, its repeat would be ignored as a duplicate.
            let mut unreleased = std::mem::take(&mut *saved_ids);
            let mut pending = Vec::new();
            let mut has_suback = false;
            let mut handle = |packet: Packet<'_>| {
                has_suback |= matches!(packet, Packet::Suback(_));
                self.handle(&packet, &mut unreleased, broker, inbox)
            };
            let mut result = loop {
                match session.next_packet(&mut handle) {
                    Ok(Some(work)) => pending.push(work),
                    Ok(None) => break Ok(()),
                    Err(error) => break Err(error),
                }
            };
            // Even after an error, wait to learn whether each message was stored. The other broker
            // sends the unstored messages again on the next connection, and they must not count as
            // duplicates then.
            let mut acks = Vec::new();
            let mut has_failed = false;
            for PendingAck { storing, ack } in pending {
                if let Some(storing) = storing
                    && let Err(reason) = storing.await
                {
                    result = result.and(Err(BridgeError::NotStored(reason)));
                    has_failed = true;
                    if let Some((AckKind::Pubrec, id)) = ack {
                        unreleased.remove(&id);
                    }
                    continue;
                }
                // Acknowledgements must be in the order of the messages (MQTT-4.6.0-2), so none may
                // follow a message that the inbox has failed to store.
                let Some((kind, id)) = ack.filter(|_| !has_failed) else { continue };
                acks.push(Packet::Ack(kind, Ack::new(id, ReasonCode::Success)));
            }
            *saved_ids = unreleased;
            // Acknowledge even after an error. Otherwise, the other broker would repeat the stored
            // messages on every connection. The repeats would use up Sluice's throughput quota each
            // time, so the messages after them would never be stored.
            let written = session.write(&acks).await;
            result.and(written)?;
            // Keep the old subscriptions until the new ones are accepted, because they may overlap.
            if has_suback && session.session_present {
                session.write(&unsubscribe_packets(removed_filters).collect::<Vec<_>>()).await?;
            }
            session.read_or_ping().await?;
        }
    }

    /// Tests whether the broker accepts the subscriptions. `session` must not be persistent.
    pub(super) async fn check(&self, session: &mut BridgeSession) -> Result<(), BridgeError> {
        // Skip shared subscriptions, because the test would take messages from their other members.
        let mut filters = self.filters.clone();
        filters.retain(|filter| !filter.is_shared());
        if filters.is_empty() {
            return Ok(());
        }
        session.write(&[subscribe_packet(session, &filters, RetainHandling::DoNotSend)]).await?;
        let is_subscribed = |packet: Packet<'_>| match packet {
            Packet::Suback(suback) => check_suback(&suback.codes).map(|()| true),
            Packet::Disconnect(disconnect) => {
                Err(BridgeError::NotSubscribed(disconnect.reason.text()))
            }
            _ => Ok(false),
        };
        loop {
            match session.next_packet(is_subscribed)? {
                Some(true) => return Ok(()),
                Some(false) => {}
                None => session.read().await?,
            }
        }
    }

    /// Handles one packet. A PUBLISH goes to the inbox at once, so that messages are stored in the
    /// order in which they arrive. If the inbox refuses a message, this returns an error that ends
    /// the connection, so that no later message overtakes the refused one.
    fn handle(
        &self,
        packet: &Packet<'_>,
        unreleased: &mut HashSet<PacketId>,
        broker: &RemoteBroker,
        inbox: &dyn Inbox,
    ) -> Result<PendingAck, BridgeError> {
        let (storing, ack) = match packet {
            Packet::Publish(publish) => {
                let is_duplicate = publish.qos == QoS::ExactlyOnce
                    && publish.packet_id.is_some_and(|id| !unreleased.insert(id));
                let message = if is_duplicate { None } else { self.convert(publish, broker) };
                let kind = match publish.qos {
                    QoS::ExactlyOnce => AckKind::Pubrec,
                    QoS::AtMostOnce | QoS::AtLeastOnce => AckKind::Puback,
                };
                let storing = message.map(|message| inbox.publish(message)).transpose();
                if storing.is_err()
                    && publish.qos == QoS::ExactlyOnce
                    && let Some(id) = publish.packet_id
                {
                    unreleased.remove(&id);
                }
                let storing = storing.map_err(BridgeError::NotStored)?;
                (storing, publish.packet_id.map(|id| (kind, id)))
            }
            Packet::Ack(AckKind::Pubrel, ack) => {
                unreleased.remove(&ack.packet_id);
                (None, Some((AckKind::Pubcomp, ack.packet_id)))
            }
            Packet::Suback(suback) => {
                check_suback(&suback.codes)?;
                inbox.subscribed();
                (None, None)
            }
            Packet::Unsuback(_) | Packet::Pingresp => (None, None),
            Packet::Disconnect(disconnect) => {
                return Err(BridgeError::Closed(disconnect.reason.text().into()));
            }
            other => return Err(BridgeError::Invalid(format!("unexpected {}", other.name()))),
        };
        Ok(PendingAck { storing, ack })
    }

    /// Converts a PUBLISH into a message for the inbox. Returns `None` if the message has already
    /// crossed this bridge, has no valid local topic, or matches only filters that have been
    /// removed from the settings.
    fn convert(&self, publish: &Publish<'_>, broker: &RemoteBroker) -> Option<ReceivedMessage> {
        let client_id = broker.connect.client_id.as_str();
        let origin_marker = ForwardedProperty::User(ORIGIN, &broker.origin_id);
        let markers = [origin_marker, ForwardedProperty::User(ORIGIN, client_id)];
        let has_looped_back =
            forwarded_properties(&publish.properties).any(|property| markers.contains(&property));
        let is_wanted = |filter: &TopicFilter| matches(filter.plain(), publish.topic);
        if has_looped_back || !self.filters.iter().any(is_wanted) {
            return None;
        }
        let topic = self.local_topic(publish);
        let Some(topic) = topic.filter(|topic| check_topic_name(topic).is_ok()) else {
            let reason = DropReason::InvalidBridgeTopic;
            let direction = Direction::Inbound;
            record_dropped(reason, direction, client_id, publish.topic, 1);
            return None;
        };
        let mut properties = publish.properties.to_vec();
        // This fails only for strings longer than 64 KiB.
        put_forwarded_property(&mut properties, origin_marker).ok();
        Some(ReceivedMessage {
            topic,
            payload: publish.payload.to_vec(),
            qos: publish.qos,
            retain: publish.retain,
            expiry_s: publish.expiry_s,
            properties,
        })
    }

    /// Returns `None` if the topic template cannot be applied to this message.
    fn local_topic(&self, publish: &Publish<'_>) -> Option<String> {
        let Some(template) = &self.topic else { return Some(publish.topic.to_owned()) };
        let mut message = Message {
            topic: publish.topic.to_owned(),
            payload: publish.payload.to_vec().into(),
            qos: publish.qos.bits(),
            retain: publish.retain,
            received_ms: clock::wall_ms(),
            ..Message::default()
        };
        message.add_properties(&publish.properties);
        template.fill(&ExpressionContext::new(&message), Escape::No).ok()
    }
}

/// The topic filters with which an integration subscribes on another broker.
pub fn receive_filters(configuration: &Value) -> Vec<&str> {
    let filters = ConfigReader::new(configuration, &[]).value(FILTERS).and_then(Value::as_array);
    filters.into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Checks the template for the topic that a received message gets in Sluice. An invalid topic is an
/// error both when the settings are saved and when they are loaded from storage, because the bridge
/// would drop every message that it receives.
fn check_local_topic(template: &Template, settings: &mut ConfigReader<'_>) {
    if let Err(reason) = check_topic_template(template) {
        settings.error(TOPIC, reason);
    } else if is_reserved(&template.with_dummy_values()) {
        settings.error(TOPIC, "topics that start with $ are reserved for the broker");
    }
    for name in ["clientId", "id"].into_iter().filter(|name| template.uses_variable(name)) {
        let reason = format!("the variable {name} is not available for received messages");
        settings.error_unless_stored(TOPIC, reason);
    }
}

fn receiver_id(broker: &RemoteBroker) -> String {
    format!("{}{RECEIVER_SUFFIX}", broker.connect.client_id)
}

/// Ends the session of a bridge that no longer receives messages. If this fails, the session
/// expires after [`SESSION_EXPIRY_S`].
pub(super) async fn end_session(broker: &RemoteBroker) {
    let connect =
        Connect { clean_start: true, client_id: receiver_id(broker), ..broker.connect.clone() };
    if let Ok(session) = broker.connect_as(&connect).await {
        session.close().await;
    }
}

fn subscribe_packet(
    session: &BridgeSession,
    filters: &[TopicFilter],
    retain_handling: RetainHandling,
) -> Packet<'static> {
    let options = SubscriptionOptions {
        // A broker without QoS 2, such as AWS IoT Core, may ignore a SUBSCRIBE that asks for it.
        qos: session.max_qos,
        no_local: false,
        retain_as_published: true,
        retain_handling,
        subscription_id: None,
    };
    let filters =
        filters.iter().map(|filter| SubscribeFilter { filter: Ok(filter.clone()), options });
    Packet::Subscribe(Subscribe {
        packet_id: PacketId::MIN,
        user_properties: Vec::new(),
        filters: filters.collect(),
    })
}

/// Returns one packet per filter, because some brokers limit the number of filters in a packet.
/// The packet IDs start at 2, because the SUBSCRIBE uses 1.
fn unsubscribe_packets(filters: &[String]) -> impl Iterator<Item = Packet<'static>> {
    let mut packet_id = PacketId::MIN;
    filters.iter().map(move |filter| {
        packet_id = packet_id.next();
        let filters = vec![TopicFilter::new(filter)];
        Packet::Unsubscribe(Unsubscribe { packet_id, user_properties: Vec::new(), filters })
    })
}

/// Fails if a SUBACK refuses any of the filters.
fn check_suback(codes: &[ReasonCode]) -> Result<(), BridgeError> {
    let refusal = codes.iter().find(|code| is_error(**code));
    refusal.map_or(Ok(()), |code| Err(BridgeError::NotSubscribed(code.text())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topic_template_can_use_the_properties_and_the_time() {
        let template = Template::parse("${props.unit}/${contentType}/${ts > 0.0}/${topic}");
        let receiver = Receiver {
            filters: Vec::new(),
            topic: Some(template.expect("it is valid")),
            unreleased: Mutex::default(),
        };
        let mut properties = Vec::new();
        for property in
            [ForwardedProperty::User("unit", "C"), ForwardedProperty::ContentType("text")]
        {
            put_forwarded_property(&mut properties, property).expect("it can be encoded");
        }
        let publish = Publish {
            dup: false,
            qos: QoS::AtMostOnce,
            retain: false,
            topic: "oven",
            packet_id: None,
            topic_alias: None,
            expiry_s: None,
            subscription_ids: Vec::new(),
            properties: properties.into(),
            payload: b"21.5",
        };
        assert_eq!(receiver.local_topic(&publish).as_deref(), Some("C/text/true/oven"));
    }
}

//! Events in a client's history.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::event_list::{Event, EventList};

/// The maximum length of the client ID, user name, reason and topic filter in an event.
const MAX_TEXT_BYTES: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ClientEventKind {
    Connected,
    /// A CONNECT was answered with an error.
    Refused,
    Disconnected,
    SessionExpired,
    /// An administrator has removed the session.
    SessionRemoved,
    /// The client has added a subscription, or changed its options.
    Subscribed,
    /// A filter of a SUBSCRIBE was answered with an error.
    SubscribeDenied,
    Unsubscribed,
    /// The client changes its subscriptions so often that further changes within the next minute
    /// may have no events.
    EventsOmitted,
    /// A TLS handshake has failed. The event has no client ID.
    TlsFailed,
    /// An administrator has deleted the client's waiting messages.
    QueueEmptied,
    /// A quota of the client's tenant has slowed, refused or dropped a message.
    QuotaReached,
}

/// The subscription that an event is about. Only a new or changed one has its options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EventSubscription {
    pub topic_filter: Box<str>,
    /// The real filter is longer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub qos: Option<u8>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_local: bool,
}

/// The details of a connect or disconnect that only `$SYS` needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EventConnection {
    /// Later connections of a client have higher epochs.
    pub epoch: u64,
    pub connected_ms: Option<u64>,
    /// The listener's port.
    pub port: Option<u16>,
    pub keep_alive_s: Option<u64>,
    pub expiry_s: Option<u32>,
}

/// What one connection has carried. *In* is from the client. Bytes are those of all MQTT packets
/// after the CONNECT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Traffic {
    pub messages_in: u64,
    pub bytes_in: u64,
    pub messages_out: u64,
    pub bytes_out: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientEvent {
    /// Milliseconds since 1970-01-01 UTC.
    pub time: u64,
    #[serde(rename = "type")]
    pub kind: ClientEventKind,
    pub client_id: Box<str>,
    pub node_id: Box<str>,
    /// The protocol level: 3, 4 or 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mqtt_version: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username: Option<Box<str>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Box<str>>,
    /// The MQTT 5 reason code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason_code: Option<u8>,
    /// The CONNECT asked for a new session, which ends an existing one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clean_start: Option<bool>,
    /// The connection has resumed an existing session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_present: Option<bool>,
    /// The session outlives the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persistent: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subscription: Option<Box<EventSubscription>>,
    /// The totals of a connection that has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Box<Traffic>>,
    /// This is stored, but not kept in memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<Box<EventConnection>>,
}

impl ClientEvent {
    /// The beginning of the reason if the client has ended its connection with a DISCONNECT.
    pub const CLIENT_DISCONNECT: &str = "client sent DISCONNECT";

    /// The reason for the end of a connection that was open when a restored backup was made.
    pub const RESTORED: &str = "connection lost: a backup was restored";

    /// Creates an event without any details.
    pub fn new(time: u64, kind: ClientEventKind, client_id: &str, node_id: &str) -> Self {
        Self {
            time,
            kind,
            client_id: client_id.into(),
            node_id: node_id.into(),
            mqtt_version: None,
            address: None,
            username: None,
            reason: None,
            reason_code: None,
            clean_start: None,
            session_present: None,
            persistent: None,
            subscription: None,
            traffic: None,
            connection: None,
        }
    }

    pub fn is_client_disconnect(&self) -> bool {
        self.reason.as_ref().is_some_and(|reason| reason.starts_with(Self::CLIENT_DISCONNECT))
    }

    /// Whether the connection has ended because its node failed. Only then are its totals unknown.
    pub fn is_node_failure(&self) -> bool {
        self.kind == ClientEventKind::Disconnected && self.traffic.is_none()
    }

    /// Whether the event is about this client. Compares only the first 256 bytes of the ID, because
    /// events contain no more.
    pub fn is_about(&self, client_id: &str) -> bool {
        truncated(client_id) == &*self.client_id
    }
}

impl EventList<ClientEvent> {
    /// For each pair of a client ID and a filter, returns when the client added or last changed
    /// this subscription, if the events show that.
    pub fn subscription_times(&self, wanted: &[(&str, &str)]) -> Vec<Option<u64>> {
        let mut clients: BTreeMap<&str, BTreeMap<Box<str>, u64>> =
            wanted.iter().map(|(client_id, _)| (*client_id, BTreeMap::new())).collect();
        self.visit_after(0, |event| {
            let Some(times) = clients.get_mut(&*event.client_id) else { return };
            if event.kind == ClientEventKind::EventsOmitted || event.session_present == Some(false)
            {
                times.clear();
            }
            let Some(subscription) = &event.subscription else { return };
            if event.kind == ClientEventKind::Subscribed {
                times.insert(subscription.topic_filter.clone(), event.time);
            } else if event.kind == ClientEventKind::Unsubscribed {
                times.remove(&subscription.topic_filter);
            }
        });
        wanted.iter().map(|(client_id, filter)| clients[client_id].get(*filter).copied()).collect()
    }
}

impl Event for ClientEvent {
    fn time_ms(&self) -> u64 {
        self.time
    }

    fn shrink(&mut self) {
        self.connection = None;
    }

    fn truncate(&mut self) {
        let filter = self.subscription.as_mut().map(|subscription| {
            subscription.truncated = subscription.topic_filter.len() > MAX_TEXT_BYTES;
            &mut subscription.topic_filter
        });
        let texts =
            [Some(&mut self.client_id), self.username.as_mut(), self.reason.as_mut(), filter];
        for text in texts.into_iter().flatten().filter(|text| text.len() > MAX_TEXT_BYTES) {
            *text = truncated(text).into();
        }
    }
}

fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_truncated() {
        let long = "ä".repeat(30_000);
        let mut event = ClientEvent {
            username: Some(long.as_str().into()),
            reason: Some("short".into()),
            ..ClientEvent::new(1, ClientEventKind::Refused, &long, "node")
        };
        assert!(!event.is_about(&long));
        event.truncate();
        assert!(event.is_about(&long) && !event.is_about("short"));
        assert_eq!(event.client_id.len(), MAX_TEXT_BYTES);
        assert_eq!(event.username, Some(event.client_id));
        assert_eq!(event.reason.as_deref(), Some("short"));
    }
}

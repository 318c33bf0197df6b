//! Events in a client's history.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::event_list::{Event, EventList};

/// The maximum length of the client ID, user name and reason in an event.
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
}

impl ClientEvent {
    /// Whether the event is about this client. Compares only the first 256 bytes of the ID, because
    /// events contain no more.
    pub fn is_about(&self, client_id: &str) -> bool {
        truncated(client_id) == &*self.client_id
    }
}

impl EventList<ClientEvent> {
    /// Like [`Self::find`], optionally filtered by client and event kind.
    pub fn search(
        &self,
        before: Option<u64>,
        limit: usize,
        client_id: Option<&str>,
        kind: Option<ClientEventKind>,
    ) -> Vec<(u64, ClientEvent)> {
        self.find(before, limit, |event| {
            kind.is_none_or(|kind| kind == event.kind)
                && client_id.is_none_or(|wanted| event.is_about(wanted))
        })
    }
}

impl Event for ClientEvent {
    fn time_ms(&self) -> u64 {
        self.time
    }

    fn truncate(&mut self) {
        let texts = [Some(&mut self.client_id), self.username.as_mut(), self.reason.as_mut()];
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
            time: 1,
            kind: ClientEventKind::Refused,
            client_id: long.as_str().into(),
            node_id: "node".into(),
            mqtt_version: None,
            address: None,
            username: Some(long.as_str().into()),
            reason: Some("short".into()),
            reason_code: None,
        };
        assert!(!event.is_about(&long));
        event.truncate();
        assert!(event.is_about(&long) && !event.is_about("short"));
        assert_eq!(event.client_id.len(), MAX_TEXT_BYTES);
        assert_eq!(event.username, Some(event.client_id));
        assert_eq!(event.reason.as_deref(), Some("short"));
    }
}

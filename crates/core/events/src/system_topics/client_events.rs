//! Messages about clients that connect or disconnect, with the topics and field names of EMQX.

use serde_json::json;
use sluice_mqtt::check_topic_name;

use crate::history::{ClientEvent, ClientEventKind};

/// Returns the topic for an event, or `None` if the event is not published.
pub(super) fn topic(event: &ClientEvent) -> Option<String> {
    let kind = match event.kind {
        ClientEventKind::Connected => "connected",
        ClientEventKind::Disconnected => "disconnected",
        ClientEventKind::Refused
        | ClientEventKind::SessionExpired
        | ClientEventKind::Subscribed
        | ClientEventKind::SubscribeDenied
        | ClientEventKind::Unsubscribed
        | ClientEventKind::EventsOmitted
        | ClientEventKind::TlsFailed
        | ClientEventKind::QueueEmptied
        | ClientEventKind::SessionRemoved => return None,
    };
    let node = escape_level(&event.node_id);
    let client = escape_level(&event.client_id);
    let topic = format!("$SYS/brokers/{node}/clients/{client}/{kind}");
    // A very long client ID would make the topic too long. This check is only a precaution, because
    // client IDs are truncated when an event is recorded.
    check_topic_name(&topic).is_ok().then_some(topic)
}

/// Percent-encodes the characters that are special in topics, so that the text is one topic level.
fn escape_level(text: &str) -> String {
    text.replace('%', "%25").replace('/', "%2F").replace('+', "%2B").replace('#', "%23")
}

pub(super) fn payload(event: &ClientEvent) -> String {
    let mut payload = json!({
        "clientid": event.client_id,
        "username": event.username,
        "ipaddress": event.address,
        "proto_ver": event.mqtt_version,
        "node": event.node_id,
        "ts": event.time,
    });
    if event.kind == ClientEventKind::Disconnected {
        payload["disconnected_at"] = event.time.into();
        payload["reason"] = json!(event.reason);
    } else {
        payload["connected_at"] = event.time.into();
    }
    payload.to_string()
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::is_client_event;

    use super::*;

    fn event(kind: ClientEventKind, client_id: &str) -> ClientEvent {
        ClientEvent::new(1, kind, client_id, "n/1")
    }

    #[test]
    fn a_client_id_is_one_topic_level() {
        let topic_of = |id: &str| topic(&event(ClientEventKind::Connected, id));
        let expected = "$SYS/brokers/n%2F1/clients/a%2Fb%2B%23%252F/connected";
        assert_eq!(topic_of("a/b+#%2F").as_deref(), Some(expected));
        assert!(is_client_event(expected), "this topic needs an explicit authorization rule");
        assert_eq!(topic_of(&"x".repeat(65_535)), None, "the topic would be too long");
        assert_eq!(topic(&event(ClientEventKind::Refused, "c")), None);
    }
}

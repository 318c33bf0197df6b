//! Messages about clients that connect or disconnect, with the topics and field names of EMQX.

use serde_json::json;
use sluice_mqtt::disallowed::escape;
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ReasonCode, check_topic_name};

use crate::history::{ClientEvent, ClientEventKind};

/// A connect or disconnect whose turn has come.
pub(super) struct OrderedEvent {
    pub(super) event: ClientEvent,
    /// The client's next connection has asked for a new session.
    pub(super) is_discarded: bool,
}

/// The events of a tenant's client are published twice: for the operator, and inside the tenant.
pub(super) fn audiences(event: &ClientEvent) -> impl Iterator<Item = Mount> + use<> {
    let tenant = Some(Mount::of_client(&event.client_id)).filter(|mount| !mount.is_root());
    std::iter::once(Mount::default()).chain(tenant)
}

/// Returns the global topic for events of this kind with the client and node of `event`, or `None`
/// if they are not published.
pub(super) fn topic(event: &ClientEvent, kind: ClientEventKind, mount: &Mount) -> Option<String> {
    let kind = match kind {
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
        | ClientEventKind::QuotaReached
        | ClientEventKind::SessionRemoved => return None,
    };
    let node = escape_level(&event.node_id);
    let client = escape_level(mount.own_client_id(&event.client_id)?);
    let topic = format!("$SYS/brokers/{node}/clients/{client}/{kind}");
    // A very long client ID would make the topic too long. This check is only a precaution, because
    // client IDs are truncated when an event is recorded.
    Some(mount.topic(check_topic_name(&topic).ok()?).ok()?.into_owned())
}

/// Percent-encodes the characters that are special in topics, so that the text is one topic level.
fn escape_level(text: &str) -> String {
    let text = text.replace('%', "%25").replace('/', "%2F").replace('+', "%2B").replace('#', "%23");
    escape(&text).into_owned()
}

pub(super) fn payload(
    OrderedEvent { event, is_discarded }: &OrderedEvent,
    mount: &Mount,
) -> String {
    let connection = event.connection.as_deref().copied().unwrap_or_default();
    let mut payload = json!({
        "clientid": mount.own_client_id(&event.client_id),
        "username": event.username,
        "ipaddress": event.address,
        "sockport": connection.port,
        "protocol": "mqtt",
        "proto_name": if event.mqtt_version == Some(3) { "MQIsdp" } else { "MQTT" },
        "proto_ver": event.mqtt_version,
        "node": event.node_id,
        "ts": event.time,
    });
    if event.kind == ClientEventKind::Disconnected {
        payload["connected_at"] = connection.connected_ms.into();
        payload["disconnected_at"] = event.time.into();
        payload["reason"] = json!(event.reason);
        payload["disconnect_reason"] = disconnect_reason(event, *is_discarded).into();
    } else {
        payload["connected_at"] = connection.connected_ms.unwrap_or(event.time).into();
        payload["connack"] = 0.into();
        payload["keepalive"] = connection.keep_alive_s.into();
        payload["clean_start"] = event.clean_start.into();
        payload["expiry_interval"] = connection.expiry_s.into();
    }
    payload.to_string()
}

pub(super) fn is_take_over(event: &ClientEvent) -> bool {
    event.reason_code == Some(ReasonCode::SessionTakenOver.byte())
}

/// The code that EMQX has in `reason`.
fn disconnect_reason(event: &ClientEvent, is_discarded: bool) -> String {
    let name = match event.reason_code.and_then(ReasonCode::from_byte) {
        Some(ReasonCode::SessionTakenOver) if is_discarded => "discarded",
        Some(ReasonCode::SessionTakenOver) => "takenover",
        Some(ReasonCode::KeepAliveTimeout) => "keepalive_timeout",
        Some(ReasonCode::AdministrativeAction) => "kicked",
        None if event.is_client_disconnect() => "normal",
        // Only the connections of a failed node have no totals.
        None if event.traffic.is_some() => "tcp_closed",
        None | Some(ReasonCode::UnspecifiedError) => "internal_error",
        Some(other) => other.text(),
    };
    name.to_ascii_lowercase().replace(' ', "_")
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::is_client_event;

    use super::*;

    fn topic_for(kind: ClientEventKind, client_id: &str) -> Option<String> {
        topic(&ClientEvent::new(1, kind, client_id, "n/1"), kind, Mount::root())
    }

    #[test]
    fn a_client_id_is_one_topic_level() {
        let topic_of = |id: &str| topic_for(ClientEventKind::Connected, id);
        let expected = "$SYS/brokers/n%2F1/clients/a%2Fb%2B%23%252F/connected";
        assert_eq!(topic_of("a/b+#%2F").as_deref(), Some(expected));
        assert!(is_client_event(expected), "this topic needs an explicit authorization rule");
        assert_eq!(topic_of("a\r").unwrap(), "$SYS/brokers/n%2F1/clients/a%0D/connected");
        assert_eq!(topic_of(&"x".repeat(65_535)), None, "the topic would be too long");
        assert_eq!(topic_for(ClientEventKind::Refused, "c"), None);
    }
}

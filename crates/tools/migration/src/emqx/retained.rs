//! Reads retained messages.

use bytes::Bytes;
use sluice_mqtt::codec::{ForwardedProperty, put_forwarded_property};
use sluice_mqtt::{ClientId, QoS};

use super::archive::Archive;
use super::term::Term;
use crate::{Import, ImportedMessage};

const TABLE: &str = "emqx_retainer_message";

/// Adds the retained messages, except for `$SYS` topics and messages that have expired at `now_s`.
pub(super) fn read(archive: &Archive, now_s: u64, import: &mut Import) {
    if !archive.tables.contains_key(TABLE) {
        import.notes.push(
            "retained messages: the export does not contain them (EMQX exports them since 5.6.1); \
             copy them through a bridge (docs/migration-live.md)"
                .into(),
        );
    }
    for row in archive.rows(TABLE) {
        let Some(message) = message(row) else {
            // Show only the topic, because the payload may be confidential.
            let levels = row.as_tuple().get(1).map(Term::to_string).unwrap_or_default();
            import.stops.push(format!(
                "the retained message of {levels} cannot be decoded: new subscribers miss it"
            ));
            continue;
        };
        let has_expired = message.expires_at_s.is_some_and(|expires_at_s| expires_at_s <= now_s);
        // Skip `$SYS` topics, which hold EMQX's own status.
        if !has_expired && !message.topic.starts_with("$SYS/") {
            import.add_retained(message);
        }
    }
}

/// Reads `{emqx_retainer_message, Levels, Message, ExpiresAt}`. A message is
/// `{message, Id, QoS, From, Flags, Headers, Topic, Payload, Timestamp, Extra}`.
fn message(row: &Term) -> Option<ImportedMessage> {
    let [_, _, message, expires_at_ms] = row.as_tuple() else { return None };
    let [_, _, qos, from, _, headers, topic, payload, ..] = message.as_tuple() else { return None };
    let expires_at_ms = u64::try_from(expires_at_ms.as_integer()?).ok()?;
    Some(ImportedMessage {
        publisher: ClientId::new(&from.as_text().unwrap_or_default()),
        topic: topic.as_text()?,
        payload: Bytes::from(payload.as_bytes()?),
        qos: QoS::from_bits(u8::try_from(qos.as_integer()?).ok()?)?,
        retain: true,
        expires_at_s: (expires_at_ms > 0).then_some(expires_at_ms.div_ceil(1000)),
        properties: headers.get("properties").map(properties).unwrap_or_default(),
    })
}

/// Encodes the properties that are forwarded to subscribers.
fn properties(map: &Term) -> Vec<u8> {
    let mut encoded = Vec::new();
    // Encoding cannot fail: these values came from MQTT packets, so none of them is too long.
    let mut put = |property: ForwardedProperty<'_>| {
        let _result = put_forwarded_property(&mut encoded, property);
    };
    let text = |name| map.get(name).and_then(Term::as_text);
    if let Some(format) = map.get("Payload-Format-Indicator") {
        put(ForwardedProperty::PayloadIsText(format.as_integer() == Some(1)));
    }
    if let Some(content_type) = text("Content-Type") {
        put(ForwardedProperty::ContentType(&content_type));
    }
    if let Some(topic) = text("Response-Topic") {
        put(ForwardedProperty::ResponseTopic(&topic));
    }
    if let Some(data) = map.get("Correlation-Data").and_then(Term::as_bytes) {
        put(ForwardedProperty::CorrelationData(&data));
    }
    for pair in map.get("User-Property").map(Term::as_list).unwrap_or_default() {
        if let [name, value] = pair.as_tuple()
            && let (Some(name), Some(value)) = (name.as_text(), value.as_text())
        {
            put(ForwardedProperty::User(&name, &value));
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_table_produces_a_note_but_an_empty_one_does_not() {
        let (mut archive, mut import) = (Archive::default(), Import::default());
        read(&archive, 0, &mut import);
        assert_eq!(import.notes.len(), 1);
        archive.tables.insert(TABLE.into(), Vec::new());
        read(&archive, 0, &mut import);
        assert_eq!(import.notes.len(), 1);
    }

    #[test]
    fn a_topic_with_a_control_character_is_reported() {
        let row = r#"{emqx_retainer_message, [], {message, 1, 1, "c", [], [], "a\r", "5"}, 0}."#;
        let rows = super::super::term::parse(row).expect("the term is valid");
        let archive = Archive { tables: [(TABLE.to_owned(), rows)].into(), ..Archive::default() };
        let mut import = Import::default();
        read(&archive, 0, &mut import);
        assert!(import.retained.is_empty());
        let error = import.stops.concat();
        assert!(error.contains(r#""a\r""#) && error.contains("control character"), "{error}");
    }

    #[test]
    fn an_error_names_the_topic_but_not_the_payload() {
        let row = r#"{emqx_retainer_message, ["plant"], {message, "secret"}, 0}."#;
        let rows = super::super::term::parse(row).expect("the term is valid");
        let archive = Archive { tables: [(TABLE.to_owned(), rows)].into(), ..Archive::default() };
        let mut import = Import::default();
        read(&archive, 0, &mut import);
        let error = import.stops.concat();
        assert!(error.contains("plant") && !error.contains("secret"), "{error}");
    }
}

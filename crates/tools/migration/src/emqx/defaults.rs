//! Reports the defaults of EMQX that Sluice does not take over.
//!
//! A setting that the export lacks may still be in `emqx.conf`. So the import never lowers a limit
//! to EMQX's default, which could discard sessions or messages that EMQX has kept.

use serde_json::Value;

use super::values::{fields, is_enabled};
use crate::{Import, cipher_suites};

/// A setting, and how Sluice differs from its default.
const DEFAULTS: [(&str, &str); 11] = [
    ("mqtt.max_clientid_len", "client IDs may have 1024 bytes instead of 65535"),
    ("mqtt.max_mqueue_len", "a queue holds 10,000 messages instead of 1000"),
    ("mqtt.max_packet_size", "clients may send 10 MiB instead of 1 MB"),
    ("mqtt.max_topic_alias", "clients may use 10 aliases instead of 65535"),
    ("mqtt.max_topic_levels", "topics may have more than 128 levels"),
    ("mqtt.mqueue_store_qos0", "offline clients miss QoS 0 messages"),
    ("mqtt.session_expiry_interval", "sessions of MQTT 3.x last 7 days instead of 2 hours"),
    ("mqtt.strict_mode", "a client that sends a malformed packet is disconnected"),
    ("retainer.max_payload_size", "messages above 1 MB are retained too"),
    ("retainer.max_publish_rate", "more than 1000 messages per second are retained"),
    ("sys_topics", "$SYS/brokers has only connects and disconnects (docs/sys-topics.md)"),
];

pub(super) fn report(config: &Value, import: &mut Import) {
    let lacks = |section: &Value, key: &str| {
        key.split('.').fold(section, |section, name| &section[name]).is_null()
    };
    let missing = DEFAULTS.into_iter().filter(|(key, _)| lacks(config, key));
    import.defaults.extend(missing.map(|(key, effect)| format!("{key}: {effect}")));
    let any_lacks = |transports: [&str; 2], key| {
        let mut listeners = transports.into_iter().flat_map(|it| fields(&config["listeners"][it]));
        listeners.any(|(_, listener)| is_enabled(listener) && lacks(listener, key))
    };
    if any_lacks(["ssl", "wss"], "ssl_options.ciphers") {
        import.defaults.push(cipher_suites::WITHOUT_OLD_SUITES.into());
    }
    if any_lacks(["ws", "wss"], "websocket.supported_subprotocols") {
        let note = "websocket.supported_subprotocols: clients must offer mqtt or mqttv3.1";
        import.defaults.push(note.into());
    }
}

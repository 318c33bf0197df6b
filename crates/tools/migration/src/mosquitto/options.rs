//! The options of `mosquitto.conf` that Sluice has no setting for, and what this means for clients.

use super::config::{ConfigLine, MosquittoConfig};
use super::limits;
use super::listener::MosquittoListener;
use crate::{Import, cipher_suites};

/// Clients do not notice these options. Sluice logs to standard error, persists every change
/// immediately, and leaves process management to systemd. The list includes those of Mosquitto 1.
const WITHOUT_EFFECT: [&str; 22] = [
    "autosave_interval",
    "autosave_on_changes",
    "connection_messages",
    "log_facility",
    "log_timestamp",
    "log_timestamp_format",
    "log_type",
    "memory_limit",
    "pid_file",
    "retain_expiry_interval",
    "retry_interval",
    "set_tcp_nodelay",
    "store_clean_interval",
    "user",
    "websockets_log_level",
    // Sluice never lets a name act as a wildcard.
    "auth_plugin_deny_special_chars",
    // Their largest value is below Sluice's limit for the request that opens a WebSocket.
    "packet_buffer_size",
    "websockets_headers_size",
    // These matter only together with an option that is reported.
    "psk_file",
    "tls_engine",
    "tls_engine_kpass_sha1",
    "tls_keyform",
];

enum Effect {
    None,
    Differs(&'static str),
    Stops(&'static str),
}

/// Adds the line to the report, unless Sluice behaves like Mosquitto without it.
pub(super) fn report(line: &ConfigLine, import: &mut Import) {
    // Only a list has spaces, and a comment can follow any value.
    let list = line.value.split('#').next().unwrap_or_default().replace(", ", ",");
    match effect(&line.key, list.split_whitespace().next().unwrap_or_default()) {
        Effect::None => {}
        Effect::Differs(text) => import.notes.push(format!("{}: {text}", line.location())),
        Effect::Stops(text) => import.stops.push(format!("{}: {text}", line.location())),
    }
}

/// Reports the options that are left out, and whose default differs from Sluice's behaviour.
pub(super) fn report_defaults(
    config: &MosquittoConfig,
    listeners: &[MosquittoListener],
    import: &mut Import,
) {
    let any = |test: fn(&MosquittoListener) -> bool| listeners.iter().any(test);
    for (key, default, matters) in [
        ("allow_duplicate_messages", "true", true),
        ("auto_id_prefix", "auto-", true),
        ("check_retain_source", "true", any(|listener| listener.access.has_rules())),
    ] {
        if let Effect::Differs(text) = effect(key, default)
            && matters
            && config.last(key).is_none()
        {
            import.defaults.push(format!("{key} {default}: {text}"));
        }
    }
    if config.last("persistence") != Some("true") {
        let note = "persistence false: sessions and retained messages survive a restart";
        import.defaults.push(note.into());
    }
    if any(MosquittoListener::has_default_ciphers) {
        import.defaults.push(cipher_suites::WITHOUT_OLD_SUITES.into());
    }
}

fn effect(key: &str, value: &str) -> Effect {
    let differs = |applies, text| if applies { Effect::Differs(text) } else { Effect::None };
    let stops = |applies, text| if applies { Effect::Stops(text) } else { Effect::None };
    let is_on = value == "true";
    match key {
        "accept_protocol_versions" => differs(
            !['3', '4', '5'].iter().all(|version| value.contains(*version)),
            "clients may use every version of MQTT",
        ),
        "allow_duplicate_messages" => {
            differs(is_on, "clients with overlapping subscriptions get each message only once")
        }
        "allow_zero_length_clientid" => differs(!is_on, "clients without an ID may connect"),
        "auto_id_prefix" | "listener_auto_id_prefix" => {
            Effect::Differs("clients without an ID get one without this prefix")
        }
        "check_retain_source" => {
            differs(is_on, "clients still get a retained message whose publisher has lost access")
        }
        "max_inflight_bytes" | "max_queued_bytes" => differs(
            limits::count(value) > 0,
            "the number of messages is limited, so clients can get more bytes",
        ),
        "max_qos" => differs(value != "2", "clients may use every QoS"),
        "retain_available" => differs(!is_on, "clients may retain messages"),
        "dhparamfile" => Effect::Stops(
            "clients that have DHE cipher suites, but none with ECDHE, cannot connect",
        ),
        "disable_client_cert_date_checks" => stops(
            is_on,
            "clients whose certificate has expired or is not valid yet cannot connect; renew it",
        ),
        "enable_control_api" => {
            stops(is_on, "clients of $CONTROL/broker/v1 get no answers; use the REST API")
        }
        "http_dir" => Effect::Stops("HTTP clients cannot load these files; use a web server"),
        "log_dest" => stops(
            value == "topic",
            "clients that subscribe to $SYS/broker/log/# get nothing; use client events \
             (docs/sys-topics.md)",
        ),
        "queue_qos0_messages" => stops(
            is_on,
            "clients miss QoS 0 messages while they are offline; publish and subscribe with QoS 1",
        ),
        "tls_version" => stops(
            value != "tlsv1.2",
            "clients without TLS 1.2 or 1.3 cannot connect; end their TLS at a proxy",
        ),
        "upgrade_outgoing_qos" => stops(
            is_on,
            "clients get messages with at most the publisher's QoS, and can miss those with QoS 0; \
             publish with QoS 1",
        ),
        _ => differs(!WITHOUT_EFFECT.contains(&key), "ignored, because it is an unknown option"),
    }
}

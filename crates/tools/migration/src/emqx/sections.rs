//! Lists every setting and table of an export, and reports those that are not imported.
//!
//! The lists follow the schemas of EMQX 5.8 and 6.3. Anything that they lack is reported as unknown.

use serde_json::Value;

use self::Fate::{Differs, Each, Imported, NoEffect, Optional, Section, Stops};
use super::archive::Archive;
use super::values::{entries, fields, is_enabled, is_set, text};
use crate::Import;

#[derive(Clone, Copy)]
pub(super) enum Fate {
    /// Another module translates it, and reports what it cannot translate.
    Imported,
    /// It concerns only the operation of EMQX, or tunes something that clients do not rely on.
    NoEffect,
    Differs(&'static str),
    Stops(&'static str),
    Section(Keys),
    /// A section that matters only with `enable = true`.
    Optional(Keys),
    /// Sections with names that the operator has chosen.
    Each(Keys),
}

/// Names, separated by spaces. `NAME=VALUE` is reported if it has another value than this one, and
/// a plain name if it turns something on. `*` stands for all other names.
pub(super) type Keys = &'static [(&'static str, Fate)];

const UNKNOWN: Fate =
    Stops("unknown to the import; clients that rely on it may stop or gain access");
const RATES: Fate = Differs("clients are not slowed down; see the rate limits in docs/limits.md");
const NAMESPACES: Fate =
    Stops("Sluice has no namespaces, so their clients lose their users, rules and limits");
const PRE_SHARED_KEYS: Fate =
    Stops("clients with a pre-shared key cannot connect; use certificates");
const OTHER_SYSTEMS: Fate =
    Stops("messages no longer pass to or from these systems; see docs/integrations.md");

const ROOTS: Keys = &[
    // The module `entry_keys` has the settings of the entries that are imported.
    ("authentication auto_subscribe connectors delayed rewrite", Imported),
    ("actions", Section(&[("*", Each(ANY_ACTION))])),
    ("rule_engine", Section(RULE_ENGINE)),
    (
        "ai alarm api_key authentication_settings config_backup_interval conn_congestion crl_cache \
         dashboard durable_storage force_gc force_shutdown license log node opentelemetry \
         overload_protection prometheus rpc schema_registry slow_subs stats sysmon telemetry \
         topic_metrics trace",
        NoEffect,
    ),
    // It names a file whose bans are also in the table.
    ("banned", NoEffect),
    ("authorization", Section(AUTHORIZATION)),
    ("broker", Section(BROKER)),
    ("cluster", Section(&[("links", OTHER_SYSTEMS), ("*", NoEffect)])),
    ("listeners", Section(LISTENERS)),
    ("mqtt", Section(MQTT)),
    ("retainer", Section(RETAINER)),
    ("durable_sessions", Differs("Sluice stores all persistent sessions, within its queue limits")),
    ("flapping_detect", Differs("clients that reconnect often are not banned")),
    ("limiter", RATES),
    ("zones", Differs("all listeners get the settings under mqtt, except for max_packet_size")),
    ("a2a_registry", Stops("agents that use the registry under $a2a/ lose its checks and status")),
    ("bridges", OTHER_SYSTEMS),
    ("sources", Section(&[("kafka_consumer mqtt", Imported), ("*", OTHER_SYSTEMS)])),
    ("durable_queues mq", Stops("subscribers of message queues get nothing; use $share/")),
    ("exhook", Stops("no hook is called, so none admits, refuses or serves clients any more")),
    ("file_transfer", Stops("clients cannot upload files through $file/")),
    ("gateway", Stops("clients of other protocols than MQTT cannot connect")),
    ("message_transformation", Stops("subscribers get the messages without these changes")),
    ("multi_tenancy", NAMESPACES),
    (
        "plugins",
        Section(&[
            ("states", Stops("no plugin admits, refuses or serves clients any more")),
            ("*", NoEffect),
        ]),
    ),
    ("psk_authentication", PRE_SHARED_KEYS),
    (
        "schema_validation",
        Stops("subscribers also get the messages that these checks have dropped"),
    ),
    (
        "streams",
        Stops(
            "EMQX exports neither them nor their messages, so clients cannot replay until you run \
             `sluice ctl rules add streams NAME FILTER` (docs/replay.md)",
        ),
    ),
    (
        "sys_topics",
        Stops("readers of $SYS/brokers get only connects and disconnects (docs/sys-topics.md)"),
    ),
];

const AUTHORIZATION: Keys = &[
    ("deny_action no_match sources", Imported),
    ("builtin_record_count_refresh_interval cache node_cache", NoEffect),
    ("ignore_backend_failures", Differs("while a database is down, its clients cannot connect")),
    ("include_mountpoint", Stops("rules do not see a mountpoint, so its listener stays off")),
    ("topic_template_allow", Stops("clients with /, + or # in a placeholder lose those topics")),
];

const ANY_ACTION: Keys = &[
    (
        "local local_topic",
        Stops("its target gets only the messages of rules, not those of this topic"),
    ),
    ("*", Imported),
];

const RULE_ENGINE: Keys = &[
    ("rules", Each(&[("actions enable sql", Imported), ("description metadata name", NoEffect)])),
    // A rule that depends on one of these is reported.
    (
        "ignore_sys_message jq_function_default_timeout jq_implementation_module \
         limit_selects_in_namespace",
        NoEffect,
    ),
    ("ssrf", Differs("integrations may call private addresses (docs/integrations.md)")),
];

const BROKER: Keys = &[
    ("shared_subscription_strategy", Imported),
    (
        "enable_session_registry heal perf route_batch_clean routing session_history_retain \
         session_locking_strategy shared_dispatch_ack_enabled",
        NoEffect,
    ),
    (
        "shared_subscription_group",
        Differs("set each group's strategy (docs/shared-subscriptions.md)"),
    ),
];

const MQTT: Keys = &[
    (
        "clientid_override idle_timeout max_inflight max_mqueue_len max_packet_size \
         max_session_expiry_interval max_subscriptions max_topic_alias max_topic_levels \
         message_expiry_interval peer_cert_as_clientid peer_cert_as_username response_information \
         session_expiry_interval shared_subscription shared_subscription_strategy \
         use_username_as_clientid",
        Imported,
    ),
    (
        "await_rel_timeout keepalive_check_interval max_awaiting_rel mqueue_default_priority \
         shared_subscription_initial_sticky_pick",
        NoEffect,
    ),
    (
        "max_qos_allowed=2 retain_available=true subscription_max_qos_rules \
         wildcard_subscription=true",
        Differs("clients no longer have this restriction"),
    ),
    (
        "keepalive_backoff=0.75 keepalive_multiplier=1.5 server_keepalive",
        Differs("a silent client is disconnected after 1.5 times its own keep-alive"),
    ),
    ("client_attrs_init", Differs("clients have no attributes")),
    ("limiter", RATES),
    ("max_clientid_len=1024", Differs("client IDs may have 1024 bytes (mqtt.max-client-id-bytes)")),
    ("mqueue_priorities", Differs("queued messages keep their order")),
    ("mqueue_store_qos0", Differs("offline clients miss QoS 0 messages")),
    ("retry_interval", Differs("a message is sent again only after a reconnect")),
    ("strict_mode=true", Differs("a client that sends a malformed packet is disconnected")),
    ("exclusive_subscription", Stops("subscribers of $exclusive/ get nothing; use $share/")),
    ("ignore_loop_deliver", Stops("MQTT 3.x clients get their own messages back, and may loop")),
    ("namespace_as_mountpoint", Stops("the clients of all namespaces now share their topics")),
    ("subscription_message_filter=disable", Stops("subscriptions with a ?filter get nothing")),
    ("upgrade_qos", Stops("subscribers get the publisher's QoS, and miss QoS 0 while offline")),
];

const RETAINER: Keys = &[
    (
        "backend delivery_rate external_backends flow_control msg_clear_interval msg_clear_limit",
        NoEffect,
    ),
    (
        "enable=true max_payload_size max_publish_rate",
        Differs("messages are retained within the limits of mqtt.retain-msg"),
    ),
    (
        "allow_never_expire=true msg_expiry_interval msg_expiry_interval_override",
        Differs("a new retained message expires only if its publisher says so"),
    ),
    ("stop_publish_clear_msg", Differs("subscribers get the empty message that deletes a value")),
];

const LISTENERS: Keys =
    &[("ssl tcp ws wss", Each(LISTENER)), ("quic", Stops("clients that use QUIC cannot connect"))];

const LISTENER: Keys = &[
    (
        "access_rules authentication bind enable enable_authn enabled max_connections mountpoint \
         zone",
        Imported,
    ),
    (
        "acceptors allow_log_packet_data_from parse_unit proxy_protocol_timeout tcp_backend \
         tcp_options",
        NoEffect,
    ),
    (
        "bytes_burst bytes_rate delivery_bytes_burst delivery_bytes_rate delivery_messages_burst \
         delivery_messages_rate limiter max_conn_burst max_conn_rate messages_burst messages_rate \
         subscribes_burst subscribes_rate",
        RATES,
    ),
    (
        "proxy_protocol",
        Differs("imported, but only for proxies in listener.proxy_trusted_networks"),
    ),
    ("ssl_options", Section(TLS)),
    ("websocket", Section(WEBSOCKET)),
];

const TLS: Keys = &[
    (
        "cacertfile certfile ciphers enable_crl_check fail_if_no_peer_cert keyfile password verify \
         verify_peer_ext_key_usage versions",
        Imported,
    ),
    (
        "cacerts client_renegotiation dhfile gc_after_handshake handshake_timeout hibernate_after \
         honor_cipher_order log_level reuse_sessions secure_renegotiate session_tickets \
         user_lookup_fun",
        NoEffect,
    ),
    ("depth=10 partial_chain", Differs("any chain that ends at a certificate in ca_file is valid")),
    ("managed_certs", Stops("clients cannot connect until you copy these certificates")),
    (
        "ocsp",
        Section(&[
            ("enable_ocsp_stapling", Stops("clients that require stapling cannot connect")),
            ("*", NoEffect),
        ]),
    ),
];

const WEBSOCKET: Keys = &[
    ("check_origin_enable check_origins mqtt_path proxy_address_header", Imported),
    ("compress deflate_opts idle_timeout proxy_port_header validate_utf8", NoEffect),
    ("max_frame_size", Differs("only the size of packets is limited")),
    ("allow_origin_absence=true", Differs("clients without an Origin header can connect")),
    ("supported_subprotocols", Differs("clients must offer mqtt or mqttv3.1")),
    ("fail_if_no_subprotocol=true", Stops("clients without a subprotocol cannot connect")),
    ("mqtt_piggyback=multiple", Stops("clients that expect one packet per frame fail")),
];

const TABLES: Keys = &[
    ("emqx_acl emqx_authn_mnesia emqx_banned emqx_banned_rules emqx_retainer_message", Imported),
    ("emqx_admin", Differs("create these dashboard users again (docs/administrators.md)")),
    ("emqx_app", Stops("programs with these API keys must use Sluice's REST API and its keys")),
    ("emqx_acl_ns emqx_authn_mnesia_ns emqx_authn_scram_mnesia_ns emqx_mt_config", NAMESPACES),
    (
        "emqx_authn_scram_mnesia emqx_enhanced_authn_scram_mnesia",
        Stops("users with SCRAM cannot connect until you create their credentials"),
    ),
    ("emqx_psk", PRE_SHARED_KEYS),
];

pub(super) fn report(archive: &Archive, import: &mut Import) {
    report_section("", &archive.config, ROOTS, import);
    for (table, rows) in archive.tables.iter().filter(|(_, rows)| !rows.is_empty()) {
        let fate = find(TABLES, table).map_or(UNKNOWN, |(fate, _)| fate);
        fate.report(&format!("table {table} (rows: {})", rows.len()), import);
    }
    for file in &archive.other_files {
        let fate = if file.starts_with("ns/") { NAMESPACES } else { UNKNOWN };
        fate.report(file, import);
    }
}

pub(super) fn report_section(prefix: &str, section: &Value, keys: Keys, import: &mut Import) {
    for (key, value) in fields(section) {
        let path = format!("{prefix}{key}");
        match find(keys, key) {
            None => UNKNOWN.report(&path, import),
            Some((Section(keys), _)) => report_section(&format!("{path}."), value, keys, import),
            Some((Optional(keys), _)) if value["enable"] == "true" => {
                report_section(&format!("{path}."), value, keys, import);
            }
            Some((Each(keys), _)) => {
                for (name, entry) in fields(value).filter(|(_, entry)| is_enabled(entry)) {
                    report_section(&format!("{path}.{name}."), entry, keys, import);
                }
            }
            Some((fate, usual)) if usual.map_or(is_set(value), |usual| joined(value) != usual) => {
                let parts = fields(value).filter(|(_, part)| part.is_object() && is_set(part));
                let parts = parts.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
                fate.report(
                    &if parts.is_empty() { path } else { format!("{path} ({parts})") },
                    import,
                );
            }
            Some(_) => {}
        }
    }
}

fn joined(value: &Value) -> String {
    entries(value).iter().map(text).collect::<Vec<_>>().join(",")
}

/// Also returns the value that needs no report.
fn find(keys: Keys, key: &str) -> Option<(Fate, Option<&'static str>)> {
    keys.iter().find_map(|(names, fate)| {
        names.split(' ').find_map(|word| {
            let (name, usual) = word.split_once('=').unzip();
            (word == "*" || name.unwrap_or(word) == key).then_some((*fate, usual))
        })
    })
}

impl Fate {
    fn report(self, subject: &str, import: &mut Import) {
        match self {
            Differs(effect) => import.notes.push(format!("{subject}: {effect}")),
            Stops(effect) => import.stops.push(format!("{subject}: {effect}")),
            Imported | NoEffect | Section(_) | Optional(_) | Each(_) => {}
        }
    }
}

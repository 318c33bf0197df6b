//! Every section of an export is imported, has no effect on clients, or is reported. The names are
//! those in the schemas of EMQX 5.8 and 6.3.

use sluice_harness::http_service::HttpService;
use sluice_harness::programs::text;
use sluice_harness::scenarios::live_move::apis;

use super::{atom, dry_run, export, stops, table, tuple};

/// A prefix, and names that are separated by spaces.
type Names = &'static [(&'static str, &'static str)];

/// Translated, or reported if their value cannot be.
const IMPORTED: Names = &[
    ("", "actions authentication auto_subscribe connectors delayed rewrite rule_engine"),
    ("authorization.", "deny_action no_match sources"),
    ("broker.", "shared_subscription_strategy"),
    (
        "mqtt.",
        "clientid_override idle_timeout max_inflight max_mqueue_len max_packet_size \
         max_session_expiry_interval max_subscriptions max_topic_alias max_topic_levels \
         message_expiry_interval peer_cert_as_clientid peer_cert_as_username response_information \
         session_expiry_interval shared_subscription shared_subscription_strategy \
         use_username_as_clientid",
    ),
    (
        "listeners.wss.web.",
        "access_rules authentication bind enable enable_authn enabled max_connections \
         mountpoint zone",
    ),
    (
        "listeners.wss.web.ssl_options.",
        "cacertfile certfile enable_crl_check fail_if_no_peer_cert keyfile password verify \
         verify_peer_ext_key_usage versions",
    ),
    (
        "listeners.wss.web.websocket.",
        "check_origin_enable check_origins mqtt_path proxy_address_header",
    ),
];

/// Clients do not depend on these.
const WITHOUT_EFFECT: Names = &[
    (
        "",
        "ai alarm api_key authentication_settings banned cluster.name config_backup_interval \
         conn_congestion crl_cache dashboard durable_storage force_gc force_shutdown license \
         log node opentelemetry overload_protection plugins.install_dir prometheus rpc \
         schema_registry slow_subs stats sysmon telemetry topic_metrics trace",
    ),
    ("authorization.", "builtin_record_count_refresh_interval cache node_cache"),
    (
        "broker.",
        "enable_session_registry heal perf route_batch_clean routing session_history_retain \
         session_locking_strategy shared_dispatch_ack_enabled",
    ),
    (
        "mqtt.",
        "await_rel_timeout keepalive_check_interval max_awaiting_rel \
         mqueue_default_priority shared_subscription_initial_sticky_pick",
    ),
    (
        "retainer.",
        "backend delivery_rate external_backends flow_control msg_clear_interval \
         msg_clear_limit",
    ),
    (
        "listeners.wss.web.",
        "acceptors allow_log_packet_data_from parse_unit proxy_protocol_timeout tcp_backend \
         tcp_options",
    ),
    (
        "listeners.wss.web.ssl_options.",
        "cacerts client_renegotiation dhfile gc_after_handshake handshake_timeout \
         hibernate_after honor_cipher_order log_level reuse_sessions secure_renegotiate \
         session_tickets user_lookup_fun",
    ),
    (
        "listeners.wss.web.websocket.",
        "compress deflate_opts idle_timeout proxy_port_header validate_utf8",
    ),
];

/// Clients keep working, with a difference.
const DIFFERENT: Names = &[
    (
        "",
        "authorization.ignore_backend_failures broker.shared_subscription_group \
         durable_sessions flapping_detect limiter zones",
    ),
    (
        "mqtt.",
        "client_attrs_init keepalive_backoff keepalive_multiplier limiter max_clientid_len \
         max_qos_allowed mqueue_priorities mqueue_store_qos0 retain_available retry_interval \
         server_keepalive strict_mode subscription_max_qos_rules wildcard_subscription",
    ),
    (
        "retainer.",
        "allow_never_expire enable max_payload_size max_publish_rate msg_expiry_interval \
         msg_expiry_interval_override stop_publish_clear_msg",
    ),
    (
        "listeners.wss.web.",
        "bytes_burst bytes_rate delivery_bytes_burst delivery_bytes_rate \
         delivery_messages_burst delivery_messages_rate limiter max_conn_burst max_conn_rate \
         messages_burst messages_rate proxy_protocol ssl_options.depth \
         ssl_options.partial_chain subscribes_burst subscribes_rate \
         websocket.allow_origin_absence websocket.max_frame_size websocket.supported_subprotocols",
    ),
];

/// Some clients stop working.
const STOPPING: Names = &[
    (
        "",
        "a2a_registry authorization.include_mountpoint authorization.topic_template_allow \
         bridges cluster.links durable_queues exhook file_transfer gateway listeners.quic \
         message_transformation mq multi_tenancy plugins.states psk_authentication \
         schema_validation sources.rabbitmq streams sys_topics",
    ),
    (
        "mqtt.",
        "exclusive_subscription ignore_loop_deliver namespace_as_mountpoint \
         subscription_message_filter upgrade_qos",
    ),
    (
        "listeners.wss.web.",
        "ssl_options.ciphers ssl_options.managed_certs ssl_options.ocsp.enable_ocsp_stapling \
         websocket.fail_if_no_subprotocol websocket.mqtt_piggyback",
    ),
];

/// The tables that are not imported.
const TABLES: Names = &[(
    "emqx_",
    "acl_ns admin app authn_mnesia_ns authn_scram_mnesia authn_scram_mnesia_ns \
         enhanced_authn_scram_mnesia mt_config psk",
)];

fn keys(names: Names) -> impl Iterator<Item = String> {
    names.iter().flat_map(|(prefix, names)| names.split(' ').map(move |it| format!("{prefix}{it}")))
}

fn config(names: Names, value: &str) -> String {
    keys(names).map(|key| key + " = " + value + "\n").collect()
}

#[test]
fn every_setting_and_table_is_imported_or_reported_or_has_no_effect() {
    let imported = config(IMPORTED, "[]") + "authorization.no_match = deny\n";
    let plain = dry_run(&imported, &[]);
    assert_eq!(dry_run(&(config(WITHOUT_EFFECT, "7") + &imported), &[]), plain);

    let (names, rows) = (Vec::from_iter(keys(TABLES)), table([tuple([atom("row")])]));
    let tables: Vec<_> = names.iter().map(|name| (name.as_str(), &rows[..])).collect();
    let report = dry_run(&(imported + &config(DIFFERENT, "7") + &config(STOPPING, "7")), &tables);
    assert!(!report.contains("unknown"), "{report}");
    for (names, does_stop) in [(DIFFERENT, false), (STOPPING, true)] {
        for line in keys(names).map(|key| format!("* {key}: ")) {
            assert!(report.contains(&line), "{line} is missing in: {report}");
            assert_eq!(stops(&report).contains(&line), does_stop, "{line}");
        }
    }
    for name in names {
        assert!(report.contains(&format!("table {name} (rows: 1): ")), "{name}: {report}");
    }
}

#[test]
fn unknown_parts_are_reported_and_unused_ones_are_not() {
    const NEW: Names =
        &[("", "new mqtt.new authorization.new listeners.new listeners.tcp.default.new")];
    let rows = table([tuple([atom("row")])]);
    let report = dry_run(&config(NEW, "7"), &[("emqx_new", &rows), ("../new.json", b"{}")]);
    for key in keys(NEW).chain(["table emqx_new (rows: 1)".into(), "new.json".into()]) {
        assert!(stops(&report).contains(&format!("* {key}: unknown")), "{key}: {report}");
    }
    let unused = "gateway.coap {enable = false, heartbeat = 30s}, exhook.servers = []
                  mqtt {retain_available = true, upgrade_qos = false}";
    assert_eq!(dry_run(unused, &[]), dry_run("", &[]));
}

#[test]
fn sessions_with_rewritten_subscriptions_are_reported() {
    let emqx = HttpService::start(|request| apis::emqx(request, &[apis::emqx_client("c", &[])]));
    for (action, is_reported) in [("publish", false), ("all", true)] {
        let folder = tempfile::tempdir().unwrap();
        let config = format!("rewrite = [{{action={action}, source_topic=a, re=a, dest_topic=b}}]");
        let archive = export(folder.path(), &[("../cluster.hocon", config.as_bytes())]);
        let line = format!("{} --dry-run {}", apis::emqx_arguments(emqx.port()), archive.display());
        let report = text(&apis::import(folder.path(), Vec::new(), &line, apis::SECRET));
        assert_eq!(stops(&report).contains("after their rewrite"), is_reported, "{report}");
    }
}

#[test]
fn settings_get_their_equivalents() {
    let config = r#"authorization.deny_action = disconnect # a comment
        mqtt {idle_timeout = 1m30s, max_packet_size = 20MB, max_subscriptions = 9}
        mqtt.shared_subscription_strategy = hash_clientid
        zones.small.mqtt.max_packet_size = 1KB
        listeners.ws.web {bind = 8083, zone = small, websocket.mqtt_path = "/ws"}
        listeners.tcp.second {bind = "[::1]:8084", max_connections = 5, proxy_protocol = true}"#;
    let report = dry_run(config, &[]);
    for setting in [
        "connect.timeout-ms: 90000",
        "max-per-client: 9",
        "processing-type: HASH_CLIENT",
        "tcp.netty.max_payload_size: 20971520",
        "ws-web.netty.max_payload_size: 1024",
        "ws-web.any_path: true",
        "tcp-second.bind_address: \"::1\"",
        "tcp-second.max_connections: 5",
        "tcp-second.proxy_enabled: true",
        "listener.ws.enabled: false",
        "server.port: 18083",
    ] {
        assert!(report.contains(setting), "{setting} is missing in: {report}");
    }
    assert!(!report.contains("ignore-denied-publish: true"), "{report}");
}

#[test]
fn listeners_for_ipv4_and_ipv6_share_a_port() {
    let config = r#"listeners.tcp {default.bind = 1883, six.bind = ":::1883"}
        listeners.tcp.both.bind = "[::]:1884""#;
    let report = dry_run(config, &[]);
    assert!(report.contains("tcp-six.ipv6_only: true"), "{report}");
    assert!(!report.contains("tcp-both.ipv6_only"), "{report}");
}

#[test]
fn a_webhook_whose_certificate_was_not_verified_is_reported() {
    for (scheme, tls, is_reported) in [
        ("https", "enable = true, verify = verify_none", true),
        ("https", "enable = false, verify = verify_peer", true),
        ("https", "enable = true, verify = verify_peer", false),
        ("http", "enable = false", false),
    ] {
        let config = format!(
            r#"connectors.http.site {{url = "{scheme}://127.0.0.1/", ssl {{{tls}}}}}
               actions.http.call.connector = site
               rule_engine.rules.doors {{sql = "SELECT qos FROM door", actions = ["http:call"]}}"#
        );
        let report = dry_run(&config, &[]);
        assert!(report.contains("integrations: 1"), "{report}");
        assert_eq!(stops(&report).contains("rule doors: "), is_reported, "{report}");
    }
}

#[test]
fn systems_without_support_come_first() {
    let rows = table([tuple([atom("row")])]);
    for (config, tables, name) in [
        ("authentication = [{mechanism = password_based, backend = mongodb}]", &[][..], "MongoDB"),
        ("listeners.tcp.a.authentication = [{backend = mongodb}]", &[], "MongoDB"),
        ("authorization.sources = [{type = mongodb}]", &[], "MongoDB"),
        ("actions.mongodb.a.connector = c", &[], "MongoDB"),
        ("bridges.mongodb_single.a.server = c", &[], "MongoDB"),
        ("sources.rabbitmq.a.connector = c", &[], "RabbitMQ"),
        (
            "actions.rabbitmq.a.connector = c, psk_authentication.enable = true",
            &[],
            "RabbitMQ or pre-shared keys",
        ),
        ("", &[("emqx_psk", &rows[..])], "pre-shared keys"),
    ] {
        let report = dry_run(&format!("listeners.ssl.default.bind = 8883\n{config}"), tables);
        let first = format!("Will stop working:\n  * Sluice does not support {name},");
        assert!(report.starts_with(&first), "{config}: {report}");
    }
    let report = dry_run("authentication = [{backend = mongodb, enable = false}]", &[]);
    assert!(!report.contains("MongoDB"), "{report}");
}

#[test]
fn a_listener_without_client_certificates_keeps_the_file_with_its_chain() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let config = format!("listeners.ssl.default.ssl_options.cacertfile = {path:?}");
    let settings = sluice_migration::emqx::translate_config(&config).unwrap().settings;
    let key = "listener.ssl.config.credentials.pem.ca_file";
    assert!(settings.contains(&(key.into(), path.into())), "{settings:?}");
    assert!(!settings.iter().any(|(key, _)| key.ends_with("client_auth")), "{settings:?}");
}

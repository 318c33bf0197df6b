//! The settings of EMQX 5.8 and 6.3 for clients, listeners, authentication, authorization and rules,
//! with their defaults and their smallest and largest values.
//!
//! `;` separates settings. Each has a name, its default, and its extremes. `?` marks an example for
//! a setting without a default. The text after `=` is the value in Sluice.

use sluice_migration::emqx::translate_config;

use crate::import_outcome::ImportOutcome;

const MQTT: &str = "
    await_rel_timeout 300s; client_attrs_init []; clientid_override disabled;
    exclusive_subscription false; idle_timeout 15s 0ms infinity; ignore_loop_deliver false;
    keepalive_backoff 0.75; keepalive_check_interval 30s; keepalive_multiplier 1.5 1 65535;
    max_awaiting_rel 100; max_clientid_len 65535 23 65535; max_inflight 32 1 65535;
    max_mqueue_len 1000 0 1 infinity 9999999999; max_packet_size 1MB 1 268435455 256MB=268435456;
    max_qos_allowed 2 0; max_session_expiry_interval infinity 0s 99999d;
    max_subscriptions infinity 1 9999999999; max_topic_alias 65535 0 65535;
    max_topic_levels 128 1 65535; message_expiry_interval infinity 0s 1ms=1 99999d;
    mqueue_default_priority lowest; mqueue_priorities disabled; mqueue_store_qos0 true;
    namespace_as_mountpoint false; peer_cert_as_clientid disabled; peer_cert_as_username disabled;
    response_information \"\"; retain_available true; retry_interval infinity 1ms;
    server_keepalive disabled 1 65535; session_expiry_interval 2h 0s 99999d;
    shared_subscription true; shared_subscription_initial_sticky_pick random;
    shared_subscription_strategy round_robin; strict_mode false;
    subscription_message_filter disable;
    upgrade_qos false; use_username_as_clientid false; wildcard_subscription true";

const OTHER_ROOTS: &str = "
    authentication_settings.ignore_backend_failures false; authorization.cache.enable true;
    authorization.deny_action ignore; authorization.ignore_backend_failures false;
    authorization.include_mountpoint false; authorization.node_cache.enable false;
    authorization.topic_template_allow.plus false; flapping_detect.enable false;
    retainer.allow_never_expire true; retainer.delivery_rate 1000/s; retainer.enable true;
    retainer.max_payload_size 1MB 1 256MB; retainer.max_publish_rate 1000/s;
    retainer.msg_expiry_interval 0s 1ms; retainer.msg_expiry_interval_override disabled;
    retainer.stop_publish_clear_msg false; rule_engine.ignore_sys_message true;
    rule_engine.jq_function_default_timeout 10s; rule_engine.jq_implementation_module jq_nif;
    rule_engine.limit_selects_in_namespace true; rule_engine.ssrf.enable false;
    sys_topics {sys_msg_interval=1m}";

const LISTENER: &str = "
    acceptors 16; access_rules [allow\u{a0}all]; enable true; enable_authn true;
    max_conn_rate infinity 1/s; max_connections infinity 1 9999999999; messages_rate infinity 1/s;
    bytes_rate infinity 1/s; mountpoint \"\"; parse_unit frame; proxy_protocol false;
    proxy_protocol_timeout 3s; tcp_options.nodelay true; zone default;
    ssl_options.ciphers [ECDHE-RSA-AES256-SHA384,ECDHE-RSA-AES128-GCM-SHA256];
    ssl_options.client_renegotiation true; ssl_options.depth 10 0 99999;
    ssl_options.enable_crl_check false; ssl_options.fail_if_no_peer_cert false;
    ssl_options.gc_after_handshake false; ssl_options.handshake_timeout 15s;
    ssl_options.hibernate_after 5s; ssl_options.honor_cipher_order true;
    ssl_options.log_level notice; ssl_options.ocsp.enable_ocsp_stapling false;
    ssl_options.reuse_sessions true; ssl_options.secure_renegotiate true;
    ssl_options.session_tickets disabled; ssl_options.verify verify_none;
    ssl_options.versions [tlsv1.3,tlsv1.2]; websocket.allow_origin_absence true;
    websocket.check_origin_enable false; websocket.check_origins http://localhost:18083;
    websocket.compress false; websocket.fail_if_no_subprotocol true; websocket.idle_timeout 7200s;
    websocket.max_frame_size infinity 1; websocket.mqtt_path /mqtt;
    websocket.mqtt_piggyback multiple;
    websocket.proxy_address_header x-forwarded-for; websocket.proxy_port_header x-forwarded-port;
    websocket.supported_subprotocols mqtt-v3; websocket.validate_utf8 true";

const BUILT_IN: &str = "
    bootstrap_file users.csv; bootstrap_type plain; enable true; precondition \"\";
    password_hash_algorithm {name=sha256,salt_position=prefix}; user_id_type username;
    password_hash_algorithm ?{name=bcrypt,salt_rounds=10};
    password_hash_algorithm ?{name=pbkdf2,mac_fun=sha256,iterations=9,dk_length=32}";

const HTTP_LOGIN: &str = "
    allowed_hosts []; body ?{user=a}; connect_timeout 15s; enable_pipelining 100; headers ?{a=b};
    hostname_resolution static; max_inactive 10s; max_retries ?2; method post; oauth2.enable false;
    pool_size 8; request ?{method=post}; request_timeout 5s 0ms 49d; retry_interval ?1s;
    ssl.enable false";

const CLIENT_TLS: &str = "
    cacertfile ?ca.pem; cacerts false; certfile ?cert.pem; ciphers []; depth 10; hibernate_after 5s;
    keyfile ?key.pem; log_level notice; managed_certs ?{bundle_name=a}; middlebox_comp_mode true;
    partial_chain ?true; password ?pw; reuse_sessions true; secure_renegotiate true;
    server_name_indication ?disable; verify verify_none; verify_peer_ext_key_usage ?serverAuth;
    versions [tlsv1.3,tlsv1.2]";

const DATABASE: &str = "
    application_name emqx; auto_reconnect true; connect_timeout 15s;
    disable_prepared_statements false; password ?pw; pool_size 8 1 9999;
    password_hash_algorithm {name=sha256,salt_position=prefix}; query_timeout 5s 0ms 49d;
    ssl.enable false; username root";

const DATABASE_RULES: &str = "
    auto_reconnect true; compatibility_mode disabled; connect_timeout 15s;
    disable_prepared_statements false; enable true; password ?pw; pool_size 8; precondition \"\";
    prepare_statement ?{}; ssl.enable false";

const TOKENS: &str = "
    acl_claim_name acl; algorithm ?public-key; disconnect_after_expire true; from password;
    headers {Accept=application/json}; max_fail_count ?5; on_missing_jwt ignore; pool_size 8;
    refresh_interval 300 1=1000 9999999999; secret_base64_encoded false; ssl.enable false;
    verify_claims {}";

const REPUBLISH: &str = r#"
    direct_dispatch false; mqtt_properties {}; payload "${payload}"; qos "${qos}" 0 2;
    retain "${retain}"; user_properties "${user_properties}""#;

const CONNECTOR: &str = "
    connect_timeout 15s; description \"\"; enable true; pool_size 8; ssl.enable false; tags ?[a];
    resource_opts.health_check_interval 15s";

const ACTION: &str = "
    created_at ?1; description \"\"; enable true; fallback_actions []; last_modified_at ?1;
    local_topic ?a; resource_opts.request_ttl 45s; tags ?[a]; undefined_vars_as_null false";

const KAFKA_CONNECTOR: &str = "
    allow_auto_topic_creation false; authentication none; health_check_topic ?a;
    authentication ?{mechanism=plain,username=a,password=b}; metadata_request_timeout 5s;
    min_metadata_refresh_interval 3s; request_timeout 30s; socket_opts.nodelay true";

const KAFKA: &str = r#"
    buffer.mode memory; compression no_compression gzip="gzip" snappy="snappy";
    kafka_ext_headers [];
    kafka_header_value_encode_mode none; kafka_headers ?a; max_batch_age infinity;
    max_batch_bytes 896KB; max_inflight 10; max_linger_bytes 10MB; max_linger_time 0ms;
    max_retries infinity; message.key "${.clientid}"; message.timestamp "${.timestamp}";
    message.value "${.}"; partition_count_refresh_interval 60s; partition_strategy random;
    partitions_limit all_partitions 1; query_mode async; reconnect_delay 2s;
    required_acks all_isr none; sync_query_timeout 5s"#;

const MQTT_CONNECTOR: &str = "
    bridge_mode false; clean_start true; clientid_prefix ?a; keepalive 160s 0s=0 49d;
    max_inflight 32; mode cluster_shareload; password ?b; proto_ver v4 v3=3 v5=5;
    reconnect_interval ?15s; retry_interval 15s; static_clientids []; tcp_opts.nodelay ?true;
    username ?a";

const TLS_LOGIN: &str =
    r#"mechanism = password_based, backend = http, url = "https://localhost", ssl {enable = true"#;
const MYSQL: &str =
    r#"server = localhost, database = a, query = "SELECT password FROM a WHERE b = ${username}""#;

/// Returns configurations, each with the settings that can replace its `@`.
fn sections() -> Vec<(String, &'static str)> {
    let login = |fields: &str| format!("authentication = [{{{fields}}}]");
    let password = |rest: &str| login(&format!("mechanism = password_based, backend = {rest}"));
    let source = |fields: &str| format!("\nauthorization.sources = [{{type = {fields}\n@\n}}]");
    let rule = |action: &str, rest: &str| {
        format!("rule_engine.rules.r {{sql = SELECT * FROM t, actions = [{action}]\n{rest}\n}}\n")
    };
    let mut sections = vec![
        ("mqtt {\n@\n}".to_owned(), MQTT),
        ("@".to_owned(), OTHER_ROOTS),
        ("listeners.wss.web {bind = 443\n@\n}".to_owned(), LISTENER),
        (password("built_in_database\n@\n"), BUILT_IN),
        (password("http, url = \"http://localhost\"\n@\n"), HTTP_LOGIN),
        (login(&format!("{TLS_LOGIN}\n@\n}}")), CLIENT_TLS),
        (password(&format!("mysql, {MYSQL}\n@\n")), DATABASE),
        (
            password("redis, server = localhost, cmd = \"HMGET ${username} password\"\n@\n"),
            "database 0; redis_type single",
        ),
        (login("mechanism = jwt, use_jwks = true, endpoint = \"http://localhost\"\n@\n"), TOKENS),
        (source("built_in_database"), "enable true; max_rules 100; precondition \"\""),
        (source("file, rules = \"{allow, all}.\""), "enable true; path ?acl.conf"),
        (
            password(&format!("mysql, {MYSQL}")) + &source(&format!("mysql, {MYSQL}")),
            DATABASE_RULES,
        ),
        (rule("{function = republish, args {topic = a\n@\n}}", ""), REPUBLISH),
        (rule("", "@"), "description \"\"; enable true; metadata ?{created_at=1}; name \"\""),
    ];
    for (kind, connector, parameters, of_connector, of_parameters) in [
        (
            "http",
            "url = \"http://localhost\"",
            "",
            "enable_pipelining 100; headers ?{a=b}; max_inactive 10s; pool_type random",
            "body ?a; headers ?{a=b}; max_retries 2; method post; path ?/a; request_timeout ?5s",
        ),
        (
            "kafka_producer",
            "bootstrap_hosts = \"localhost:1\"",
            "topic = a",
            KAFKA_CONNECTOR,
            KAFKA,
        ),
        (
            "mqtt",
            "server = localhost",
            "topic = a",
            MQTT_CONNECTOR,
            "payload ?a; qos 1 0 2; retain false",
        ),
        (
            "pgsql",
            "server = localhost, database = a, username = a",
            "",
            "application_name emqx; disable_prepared_statements false; password ?b",
            "sql ?a",
        ),
    ] {
        let config = |own: &str| {
            rule(&format!("\"{kind}:a\""), "")
                + &format!(
                    "connectors.{kind}.c {{{connector}}}
                     actions.{kind}.a {{connector = c, parameters {{{parameters}}}}}
                     {own} {{\n@\n}}"
                )
        };
        let (own_connector, action) = (format!("connectors.{kind}.c"), format!("actions.{kind}.a"));
        sections.extend([
            (config(&own_connector), CONNECTOR),
            (config(&own_connector), of_connector),
            (config(&action), ACTION),
            (config(&format!("{action}.parameters")), of_parameters),
        ]);
    }
    sections
}

fn read(config: &str, line: &str) -> ImportOutcome {
    let text = config.replace('@', &line.replace('\u{a0}', " "));
    let import =
        translate_config(&format!("authorization {{no_match = allow, sources = []}}\n{text}"));
    ImportOutcome::of(import.unwrap_or_else(|error| panic!("{text}: {error}")))
}

#[test]
#[cfg_attr(
    not(all(feature = "cluster", feature = "databases")),
    ignore = "needs the features cluster and databases"
)]
fn every_setting_default_and_extreme_value_is_imported_or_reported() {
    let mut wrong = Vec::new();
    for (config, settings) in sections() {
        let omitted = read(&config, "");
        assert_eq!(omitted.validate(), Ok(()), "{config}");
        let unknown = read(&config, "surprise = 7");
        if !unknown.names("surprise") {
            wrong.push(format!("{config}: {:?}", unknown.report));
        }
        for setting in settings.split(';') {
            let [key, default, extremes @ ..] = &setting.trim().split(' ').collect::<Vec<_>>()[..]
            else {
                panic!("{setting}")
            };
            let name = key.rsplit('.').next().unwrap();
            let with = |value: &str| read(&config, &format!("{key} = {value}"));
            let written = with(default.trim_start_matches('?'));
            let is_right = default.starts_with('?') || omitted.accounts_for_default(name, &written);
            if !is_right
                || written.report.concat().contains("unknown")
                || written.validate().is_err()
            {
                wrong.push(format!("{key} = {default}: {:?}", written.validate()));
            }
            for extreme in extremes {
                let (value, expected) = extreme.split_once('=').unwrap_or((extreme, extreme));
                let outcome = with(value);
                let is_right = outcome.names(name) || outcome.has_changed_to(expected, &omitted);
                if !is_right || outcome.validate().is_err() {
                    wrong.push(format!("{key} = {value}: {:?}", outcome.validate()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_listener_keeps_its_cipher_suites_and_does_not_open_to_clients_without_a_name() {
    let ciphers = "ssl_options.ciphers = \"TLS_AES_128_GCM_SHA256,ECDHE-RSA-AES256-GCM-SHA384\"";
    let outcome = read("listeners.ssl.default {\n@\n}", ciphers);
    let expected = "TLS_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384";
    assert_eq!(outcome.value("listener.ssl.config.enabled_cipher_suites"), expected);
    assert!(!outcome.names("ciphers"), "{:?}", outcome.report);

    let outcome = read("listeners.tcp.default {\n@\n}", "enable_authn = quick_deny_anonymous");
    let keys = ["security.allow-anonymous", "listener.tcp.allow_anonymous"];
    assert_eq!(keys.map(|key| outcome.value(key)), ["false", ""]);
    assert!(outcome.names("enable_authn"), "{:?}", outcome.report);
}

//! Lists every setting of the authenticators, sources of rules, actions and connectors that can be
//! imported. The report names any other kind as a whole.

use super::sections::Fate::{Differs, Imported, NoEffect, Optional, Section, Stops};
use super::sections::Keys;

/// The settings of connections to HTTP services and databases that only tune them.
const TUNING: &str = "application_name auto_reconnect connect_timeout disable_prepared_statements \
    enable_pipelining max_inactive max_retries pool_type prepare_statement request retry_interval";

const CLIENT_TLS: Keys = &[
    ("cacertfile certfile enable keyfile verify", Imported),
    (
        "cacerts depth hibernate_after log_level middlebox_comp_mode reuse_sessions \
         secure_renegotiate user_lookup_fun",
        NoEffect,
    ),
    (
        "ciphers versions=tlsv1.3,tlsv1.2",
        Differs("the server needs TLS 1.2 or 1.3, ECDHE, and AES-GCM or ChaCha20"),
    ),
    (
        "partial_chain verify_peer_ext_key_usage",
        Differs("any certificate of a trusted CA is valid"),
    ),
    ("server_name_indication", Differs("except for a login database, the host's own name counts")),
    ("managed_certs", Stops("Sluice cannot connect until you copy these certificates")),
    ("password", Stops("Sluice cannot connect until you decrypt the key with `openssl pkey`")),
];

pub(super) const AUTHENTICATOR: Keys = &[
    ("backend enable mechanism precondition", Imported),
    ("ssl", Optional(CLIENT_TLS)),
    (TUNING, NoEffect),
    // The built-in database. Its table also has the users of the file.
    ("user_id_type", Imported),
    ("bootstrap_file bootstrap_type", NoEffect),
    (
        "password_hash_algorithm",
        Section(&[
            ("dk_length iterations mac_fun name salt_position", Imported),
            ("salt_rounds", NoEffect),
        ]),
    ),
    // HTTP.
    ("body headers method oauth2 request_timeout url", Imported),
    ("allowed_hosts hostname_resolution", NoEffect),
    // Databases.
    ("cmd database password pool_size query query_timeout redis_type server username", Imported),
    // Tokens.
    (
        "acl_claim_name algorithm endpoint from public_key refresh_interval secret \
         secret_base64_encoded use_jwks verify_claims",
        Imported,
    ),
    ("disconnect_after_expire=true", Differs("a client is disconnected when its token expires")),
    ("max_fail_count", Differs("while the key server is away, the previous keys stay valid")),
    ("on_missing_jwt=ignore", Differs("a client without a token reaches the next provider")),
];

pub(super) const SOURCE: Keys = &[
    ("enable path precondition rules type", Imported),
    ("cmd compatibility_mode database query redis_type server username", Imported),
    // The rules are read on the connections of the authenticator.
    ("password pool_size query_timeout ssl", NoEffect),
    (TUNING, NoEffect),
    ("max_rules", NoEffect),
];

pub(super) const HTTP_SOURCE: Keys = &[
    ("body enable headers method oauth2 precondition request_timeout type url", Imported),
    ("ssl", Optional(CLIENT_TLS)),
    (TUNING, NoEffect),
    ("allowed_hosts hostname_resolution pool_size", NoEffect),
];

pub(super) const REPUBLISH: Keys = &[
    ("mqtt_properties payload qos retain topic user_properties", Imported),
    ("direct_dispatch", Differs("other integrations also get the republished messages")),
];

pub(super) const CONNECTOR: Keys = &[
    ("enable password server username", Imported),
    ("ssl", Optional(CLIENT_TLS)),
    (TUNING, NoEffect),
    ("created_at description last_modified_at pool_size resource_opts tags", NoEffect),
    // HTTP and PostgreSQL.
    ("database headers oauth2 url", Imported),
    // Kafka.
    ("authentication bootstrap_hosts", Imported),
    (
        "allow_auto_topic_creation health_check_topic metadata_request_timeout \
         min_metadata_refresh_interval request_timeout socket_opts",
        NoEffect,
    ),
    // MQTT.
    ("bridge_mode clean_start clientid_prefix keepalive proto_ver static_clientids", Imported),
    ("max_inflight mode reconnect_interval tcp_opts", NoEffect),
];

pub(super) const ACTION: Keys = &[
    ("connector enable local local_topic", Imported),
    // The note on all imported rules covers retries, buffers and missing fields.
    ("created_at description last_modified_at resource_opts tags undefined_vars_as_null", NoEffect),
    ("fallback_actions", Stops("they get nothing; rejected messages become dead letters")),
    ("parameters", Section(PARAMETERS)),
];

pub(super) const DATA_SOURCE: Keys = &[
    ("connector enable", Imported),
    ("created_at description last_modified_at resource_opts tags", NoEffect),
    ("parameters", Section(SOURCE_PARAMETERS)),
];

const SOURCE_PARAMETERS: Keys = &[
    // MQTT.
    ("local qos topic", Imported),
    ("no_local", NoEffect),
    // Kafka.
    ("group_id key_encoding_mode offset_reset_policy topic_mapping value_encoding_mode", Imported),
    ("max_batch_bytes max_rejoin_attempts max_wait_time offset_commit_interval_seconds", NoEffect),
];

const PARAMETERS: Keys = &[
    // HTTP, MQTT and PostgreSQL.
    ("body headers method path payload qos retain sql topic", Imported),
    ("max_retries request_timeout undefined_vars_as_null", NoEffect),
    // Kafka.
    ("compression kafka_ext_headers kafka_header_value_encode_mode kafka_headers", Imported),
    (
        "message",
        Section(&[
            ("key value", Imported),
            ("timestamp=${.timestamp}", Differs("records do not get this time")),
        ]),
    ),
    (
        "buffer max_batch_age max_batch_bytes max_inflight max_linger_bytes max_linger_time \
         partition_count_refresh_interval partition_strategy query_mode reconnect_delay \
         sync_query_timeout",
        NoEffect,
    ),
    ("partitions_limit=all_partitions", Differs("records go to all partitions")),
    ("required_acks=all_isr", Differs("Sluice waits for all in-sync replicas")),
];

//! Every option of `mosquitto.conf` in Mosquitto 2.0 and 2.1, and what the import does with it.
//!
//! In the lists, `;` separates options. `A & B` tests the option B in a file that also has A.

use std::collections::BTreeSet;
use std::fs;

use sluice_migration::{Import, mosquitto};
use tempfile::TempDir;

use crate::import_outcome::ImportOutcome;
use crate::migration::valid_user;

const BASE: &str = "listener 1\nlistener 2\ncertfile pem\n";
const BRIDGE: &str = "listener 1\nconnection c\naddress h\ntopic # out\nbridge_cafile pem\n";

const IMPORTED: &str = "
    password_file passwd & acl_file acl; allow_anonymous true; bind_address 127.0.0.1;
    bind_interface lo; cafile pem; capath cas; certfile cas/00000000.0; clientid_prefixes a;
    ciphers ECDHE-RSA-AES128-GCM-SHA256:!aNULL; ciphers_tls1.3 TLS_AES_128_GCM_SHA256;
    max_topic_alias_broker 0; crlfile pem; enable_proxy_protocol 2; global_max_clients 5;
    global_max_connections 5;
    include_dir more; keyfile pem; listener 3; listener_allow_anonymous true; max_connections 5;
    max_inflight_messages 5; max_keepalive 5; max_packet_size 500; max_queued_messages 5;
    max_topic_alias 50; message_size_limit 500; mount_point a/; password_file passwd;
    allow_anonymous true & per_listener_settings true; persistence true; retained_persistence true;
    persistence true & persistence_file none;
    persistence_file other.db & persistence true & persistence_location more;
    persistent_client_expiration 1d; port 3; protocol websockets; require_certificate true;
    socket_domain ipv6; sys_interval 5; tls_version tlsv1.3; use_username_as_clientid true;
    require_certificate true & use_identity_as_username true;
    require_certificate true & use_subject_as_username true;
    protocol websockets & websockets_origin https://example.org;
    plugin mosquitto_password_file.so & plugin_opt_password_file passwd;
    global_plugin mosquitto_password_file.so & plugin_opt_password_file passwd;
    auth_plugin go-auth.so & auth_opt_backends files & auth_opt_password_path go-passwd;
    plugin_load p mosquitto_password_file.so & plugin_opt_password_file passwd & plugin_use p";

const WITHOUT_EFFECT: &str = "
    allow_duplicate_messages false; allow_zero_length_clientid true;
    auth_plugin_deny_special_chars true; autosave_interval 5; autosave_on_changes true;
    accept_protocol_versions 3, 4, 5; check_retain_source false; connection_messages true;
    disable_client_cert_date_checks false; enable_control_api 0; log_dest stdout; log_facility 1;
    log_timestamp true; log_timestamp_format %s; log_type all; max_inflight_bytes 0; max_qos 2;
    max_queued_bytes 0; max_topic_alias_broker 10; memory_limit 5; packet_buffer_size 4096;
    pid_file p; psk_file keys; queue_qos0_messages false; retain_available true;
    retain_expiry_interval 5; retry_interval 5; set_tcp_nodelay true; tls_engine e;
    tls_engine_kpass_sha1 0; tls_keyform pem; tls_version tlsv1.2; upgrade_outgoing_qos false;
    user u; websockets_headers_size 4096; websockets_log_level 1";

const DIFFERENT: &str = "
    accept_protocol_versions 5; allow_duplicate_messages true; allow_zero_length_clientid false;
    auto_id_prefix a; check_retain_source true; listener_auto_id_prefix a; max_inflight_bytes 5;
    max_qos 1; maximum_qos 1; max_queued_bytes 5; plugin mosquitto_sparkplug_aware.so;
    max_topic_alias 5; max_topic_alias_broker 5; retain_available false";

const STOPPING: &str = "
    bind_interface eth0; require_certificate true & cafile pem & capath cas; ciphers AES128-SHA;
    ciphers HIGH; ciphers_tls1.3 TLS_AES_128_CCM_SHA256; dhparamfile d;
    disable_client_cert_date_checks true; enable_control_api true; http_dir d; log_dest topic;
    message_size_limit 0; mount_point $a/; plugin other.so;
    plugin mosquitto_persist_sqlite.so; plugin mosquitto_message_timestamp.so; protocol http_api;
    listener 3 & enable_proxy_protocol 2 & proxy_protocol_v2_require_tls true; psk_hint h;
    queue_qos0_messages true; tls_keyform engine; tls_version tlsv1.1; upgrade_outgoing_qos true";

const IMPORTED_FOR_BRIDGES: &str = "
    address i; addresses h i; bridge_alpn a; bridge_cafile cas/00000000.0; bridge_capath cas;
    bridge_keyfile pem & bridge_certfile pem; bridge_certfile pem & bridge_keyfile pem;
    bridge_insecure true; bridge_outgoing_retain false; bridge_protocol_version mqttv31;
    bridge_protocol_version mqttv50 & bridge_session_expiry_interval 5;
    connection d & address h & topic a & bridge_tls_use_os_certs true; cleansession true;
    clientid a; keepalive_interval 9; topic a out 1 & local_cleansession true; notification_topic a;
    notifications false; notifications_local_only true; username u & password p; remote_clientid a;
    remote_username u & remote_password p; remote_username u; topic a in; try_private false";

const WITHOUT_EFFECT_ON_BRIDGES: &str = "
    bridge_attempt_unsubscribe false; bridge_max_topic_alias 5; bridge_receive_maximum 5;
    bridge_reload_type lazy; bridge_tcp_keepalive 1 1 1; bridge_tcp_user_timeout 5;
    bridge_tls_version tlsv1.2; idle_timeout 5; local_clientid a; local_password p;
    local_username u; restart_timeout 5; round_robin true; start_type automatic; threshold 5";

const DIFFERENT_FOR_BRIDGES: &str =
    "bridge_max_packet_size 500; bridge_require_ocsp true; start_type lazy";

const STOPPING_BRIDGES: &str = "
    bridge_bind_address 127.0.0.1; bridge_ciphers AES128-SHA;
    bridge_ciphers_tls1.3 TLS_AES_128_CCM_SHA256; bridge_identity a; bridge_psk 00;
    bridge_tls_version tlsv1.1";

/// The defaults in Mosquitto 2.1's manual page, if a listener is configured.
const DEFAULTS: &str = "
    accept_protocol_versions 3,4,5; allow_anonymous false; allow_duplicate_messages true;
    allow_zero_length_clientid true; auth_plugin_deny_special_chars true; auto_id_prefix auto-;
    autosave_interval 1800; autosave_on_changes false; check_retain_source true; ciphers DEFAULT;
    ciphers_tls1.3 TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256;
    connection_messages true; disable_client_cert_date_checks false; enable_control_api false;
    global_max_clients -1; global_max_connections -1; log_dest stderr; log_timestamp true;
    log_type error; max_connections -1; max_inflight_bytes 0; max_inflight_messages 20;
    max_keepalive 0; max_packet_size 2000000; max_qos 2; max_queued_bytes 0;
    max_queued_messages 1000; max_topic_alias 10; max_topic_alias_broker 10; memory_limit 0;
    message_size_limit 0; packet_buffer_size 4096; per_listener_settings false; persistence false;
    persistence_file mosquitto.db; protocol mqtt; proxy_protocol_v2_require_tls false;
    queue_qos0_messages false; require_certificate false; retain_available true;
    retain_expiry_interval 0; set_tcp_nodelay false; sys_interval 10; tls_keyform pem;
    tls_version tlsv1.2; upgrade_outgoing_qos false; use_identity_as_username false;
    use_subject_as_username false; use_username_as_clientid false; user mosquitto;
    websockets_headers_size 4096; websockets_log_level 0";

const DEFAULTS_OF_BRIDGES: &str = "
    bridge_attempt_unsubscribe true; bridge_insecure false; bridge_max_packet_size 0;
    bridge_max_topic_alias 10; bridge_outgoing_retain true; bridge_protocol_version mqttv311;
    bridge_receive_maximum 20; bridge_reload_type lazy; bridge_require_ocsp false;
    bridge_session_expiry_interval 0; bridge_tls_use_os_certs false; bridge_tls_version tlsv1.2;
    cleansession false; idle_timeout 60; keepalive_interval 60; local_cleansession false;
    notifications true; notifications_local_only false; restart_timeout 5 30; round_robin false;
    start_type automatic; threshold 10; try_private true";

/// These do nothing unless they are set, or they are other names for options with a default.
const WITHOUT_DEFAULT: &str = "
    acl_file address addresses auth_opt_password_path bind_address bind_interface bridge_alpn
    bridge_bind_address bridge_cafile bridge_capath bridge_certfile bridge_ciphers
    bridge_ciphers_tls1.3 bridge_identity bridge_keyfile bridge_psk bridge_tcp_keepalive
    bridge_tcp_user_timeout cafile capath certfile clientid clientid_prefixes crlfile dhparamfile
    enable_proxy_protocol http_dir include_dir keyfile listener listener_allow_anonymous
    listener_auto_id_prefix local_clientid local_password local_username log_facility
    log_timestamp_format maximum_qos mount_point notification_topic password password_file
    persistence_location persistent_client_expiration pid_file plugin plugin_opt_password_file
    plugin_use port psk_file psk_hint remote_clientid remote_password remote_username
    retained_persistence retry_interval socket_domain tls_engine tls_engine_kpass_sha1 topic
    websockets_origin";

/// An option with an ordinary value, and the smallest and largest values that Mosquitto takes. A
/// number after `=` is the value in Sluice.
const EXTREMES: &str = "
    autosave_interval 9 0 2147483647;
    global_max_clients 9 -2147483648=0 0 1 2147483647; global_max_connections 9 -9=0 0 1 2147483647;
    listener 9 65535; log_facility 1 0 7; max_connections 9 -9=0 0 1 2147483647;
    max_inflight_bytes 9 0=none 1 2147483647; max_inflight_messages 9 -1=65535 0=65535 1 65535;
    max_keepalive 9 0 1 65535; max_packet_size 999 20 2147483647; max_qos 1 0 2=none;
    max_queued_bytes 9 0=none 1 2147483647; max_queued_messages 9 -1 0 1 2147483647;
    max_topic_alias 9 0 65535; max_topic_alias_broker 9 0=65535 65535;
    memory_limit 9 0 9223372036854775807; message_size_limit 999 0 1 268435455;
    packet_buffer_size 9 0 65535; persistent_client_expiration 9h 0s=0 1s=1 2147483647y;
    port 9 65535; retain_expiry_interval 9 0 10000000; retry_interval 9 0 3600;
    sys_interval 9 0 1 65535; websockets_headers_size 9 0 65535;
    websockets_log_level 9 0 65535";

const EXTREMES_OF_BRIDGES: &str = "
    bridge_max_packet_size 999 0=none 1 2147483647; bridge_max_topic_alias 9 0 65535;
    bridge_receive_maximum 9 1 65535;
    bridge_session_expiry_interval 9 0=none 1 0xFFFFFFFF=4294967295;
    bridge_tcp_user_timeout 9 0 2147483647; idle_timeout 9 1 2147483647;
    keepalive_interval 9 0=5 5 65535; restart_timeout 9 1 3600; threshold 9 1 2147483647";

#[derive(Debug, PartialEq)]
enum Outcome {
    Imported,
    WithoutEffect,
    Different,
    Stopping,
}

struct Files(TempDir);

impl Files {
    fn new() -> Self {
        let folder = TempDir::new().unwrap();
        let database =
            include_bytes!("../../../crates/tools/migration/src/mosquitto/testdata/mosquitto.db");
        let files: [(&str, &[u8]); 9] = [
            ("acl", b"pattern a"),
            ("cas/00000000.0", include_bytes!("../../data/tls/rsa.pem")),
            (
                "go-passwd",
                b"a:PBKDF2$sha256$9$c2FsdA==$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
            ),
            ("keys", b"boiler:c0ffee\ngate:c0ffee"),
            ("more/a.conf", b"max_keepalive 9"),
            ("more/other.db", database),
            ("mosquitto.db", database),
            ("passwd", &valid_user().into_bytes()),
            ("pem", include_bytes!("../../data/tls/ec.pem")),
        ];
        for (name, content) in files {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        Self(folder)
    }

    fn read(&self, config: &str) -> Import {
        let path = self.0.path().join("conf");
        fs::write(&path, config.replace(" & ", "\n")).unwrap();
        mosquitto::read(&path, 0).unwrap_or_else(|error| panic!("{config}: {error}"))
    }

    fn outcome(&self, base: &str, case: &str) -> Outcome {
        let context = case.rsplit_once(" & ").map_or("", |(context, _)| context);
        let [before, after] = [context, case].map(|lines| self.read(&format!("{base}{lines}")));
        assert!(!after.notes.concat().contains("unknown"), "{case}: {:?}", after.notes);
        // Most of these files have no users.
        let is_new =
            |stop: &&String| !before.stops.contains(stop) && !stop.contains("neither passwords");
        if let Some(stop) = after.stops.iter().find(is_new) {
            assert!(stop.contains("clients") || base == BRIDGE, "{stop}");
            Outcome::Stopping
        } else if content(&before) != content(&after) {
            Outcome::Imported
        } else if after
            .notes
            .iter()
            .any(|note| !before.notes.contains(note) && !note.contains("; using "))
        {
            Outcome::Different
        } else {
            Outcome::WithoutEffect
        }
    }
}

pub(super) fn read(config: &str) -> Import {
    Files::new().read(config)
}

fn content(import: &Import) -> String {
    let users: Vec<_> = import.credentials.iter().map(|user| &user.rules).collect();
    let bridges: Vec<_> = import.bridges.iter().map(|bridge| &bridge.configuration).collect();
    format!("{:?}", (&import.settings, users, bridges, &import.blocks, import.sessions.len()))
}

#[test]
fn every_option_is_imported_or_has_no_effect_or_is_reported() {
    let files = Files::new();
    let mut wrong = Vec::new();
    for (expected, general, of_bridges) in [
        (Outcome::Imported, IMPORTED, IMPORTED_FOR_BRIDGES),
        (Outcome::WithoutEffect, WITHOUT_EFFECT, WITHOUT_EFFECT_ON_BRIDGES),
        (Outcome::Different, DIFFERENT, DIFFERENT_FOR_BRIDGES),
        (Outcome::Stopping, STOPPING, STOPPING_BRIDGES),
    ] {
        for (base, list) in [(BASE, general), (BRIDGE, of_bridges)] {
            let outcomes =
                list.split(';').map(str::trim).map(|case| (case, files.outcome(base, case)));
            wrong.extend(outcomes.filter(|(_, outcome)| *outcome != expected));
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

fn cases(list: &str) -> impl Iterator<Item = &str> {
    list.split(';').map(|case| case.rsplit(" & ").next().unwrap().trim())
}

fn option(case: &str) -> &str {
    case.split(' ').next().unwrap()
}

#[test]
fn every_option_has_its_default_and_its_extremes_listed() {
    let with_defaults = cases(DEFAULTS).chain(cases(DEFAULTS_OF_BRIDGES)).map(option);
    let listed: BTreeSet<_> = with_defaults.chain(WITHOUT_DEFAULT.split_whitespace()).collect();
    let general = [IMPORTED, WITHOUT_EFFECT, DIFFERENT, STOPPING];
    let of_bridges =
        [IMPORTED_FOR_BRIDGES, WITHOUT_EFFECT_ON_BRIDGES, DIFFERENT_FOR_BRIDGES, STOPPING_BRIDGES];
    let all: Vec<_> = general.into_iter().chain(of_bridges).flat_map(cases).collect();
    let tested: BTreeSet<_> = all.iter().copied().map(option).collect();
    assert_eq!(tested.symmetric_difference(&listed).collect::<Vec<_>>(), [&""; 0]);

    let with_extremes: Vec<_> =
        cases(EXTREMES).chain(cases(EXTREMES_OF_BRIDGES)).map(option).collect();
    let not_numbers = "accept_protocol_versions bridge_psk enable_control_api \
                       enable_proxy_protocol maximum_qos tls_engine_kpass_sha1";
    for (name, value) in all.iter().map(|case| case.split_once(' ').unwrap()) {
        let is_number = value.parse::<u32>().is_ok() && !not_numbers.contains(name);
        assert!(!is_number || with_extremes.contains(&name), "{name}");
    }
}

#[test]
fn every_default_is_imported_or_reported() {
    let files = Files::new();
    let with_rules = format!("password_file passwd\nacl_file acl\n{BASE}");
    for (base, list) in [(&*with_rules, DEFAULTS), (BRIDGE, DEFAULTS_OF_BRIDGES)] {
        let omitted = ImportOutcome::of(files.read(base));
        let wrong = cases(list).filter(|case| {
            let written = ImportOutcome::of(files.read(&format!("{base}{case}")));
            !omitted.accounts_for_default(option(case), &written)
        });
        assert_eq!(wrong.collect::<Vec<_>>(), [""; 0]);
    }
}

#[test]
fn every_smallest_and_largest_value_is_imported_or_reported() {
    let files = Files::new();
    let without_effect = cases(WITHOUT_EFFECT).chain(cases(WITHOUT_EFFECT_ON_BRIDGES));
    let matters = [IMPORTED, DIFFERENT, STOPPING, IMPORTED_FOR_BRIDGES, DIFFERENT_FOR_BRIDGES];
    let matters: Vec<_> = matters.into_iter().flat_map(cases).map(option).collect();
    let without_effect: Vec<_> =
        without_effect.map(option).filter(|it| !matters.contains(it)).collect();
    let bridge = format!("{BRIDGE}bridge_protocol_version mqttv50\n");
    let mut wrong = Vec::new();
    for (base, list) in [("listener 1\n", EXTREMES), (&bridge, EXTREMES_OF_BRIDGES)] {
        for case in cases(list) {
            let [name, ordinary, extremes @ ..] = &case.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{case}")
            };
            let read = |line: &str| ImportOutcome::of(files.read(&format!("{base}{line}")));
            for extreme in extremes {
                let (value, expected) = extreme.split_once('=').unwrap_or((extreme, extreme));
                let outcome = read(&format!("{name} {value}"));
                let is_right = match expected {
                    // Sluice behaves like this without a setting.
                    "none" => read("").accounts_for_default("-", &outcome),
                    _ => {
                        without_effect.contains(name)
                            || outcome.names(name)
                            || outcome
                                .has_changed_to(expected, &read(&format!("{name} {ordinary}")))
                    }
                };
                if !is_right || outcome.validate().is_err() {
                    wrong.push(format!("{name} {value}: {:?}", outcome.validate()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn only_the_listed_cipher_suites_are_enabled() {
    let lines = "ciphers ECDHE-RSA-CHACHA20-POLY1305:ECDHE-ECDSA-AES128-GCM-SHA256:AES128-SHA & \
                 ciphers_tls1.3 TLS_AES_256_GCM_SHA384";
    let outcome = ImportOutcome::of(read(&format!("{BASE}{lines}")));
    let expected = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,\
                    TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,TLS_AES_256_GCM_SHA384";
    assert_eq!(outcome.value("listener.ssl.config.enabled_cipher_suites"), expected);
}

#[test]
fn the_report_names_the_clients_of_pre_shared_keys_and_cbc_suites() {
    let lines = "ciphers ECDHE-ECDSA-AES256-SHA384 & listener 3 & psk_hint h & psk_file keys";
    let stops = read(&format!("{BASE}{lines}")).stops.concat();
    for expected in ["no CBC", "(ECDHE-ECDSA-AES256-SHA384)", "clients boiler, gate cannot"] {
        assert!(stops.contains(expected) && !stops.contains("c0ffee"), "{expected}: {stops}");
    }
}

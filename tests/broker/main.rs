//! Black-box tests. Each test starts the real `sluice` program with its own data folder and ports,
//! and connects as a client. IDs such as TKO-1, and prefixes such as TKO, refer to
//! docs/requirements.md. IDs such as MQTT-3.1.2-8, and section numbers, refer to the MQTT
//! specification. The test client checks the format of every packet that the broker sends (CON-14).

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]
#![allow(clippy::print_stderr, reason = "the log of a failed broker goes to the test's output")]
#![allow(clippy::disallowed_types, reason = "these tests run beside the broker, in real time")]

mod access;
mod access_mistakes;
mod acl;
mod administration;
mod application_clients;
mod attack;
mod authentication;
mod backpressure;
mod backup;
mod bench_command;
mod bridge;
mod bridges;
mod broker_subscriptions;
mod browse;
mod browser;
mod bursts;
mod check_config;
mod client_certificates;
mod client_events;
mod client_origin;
mod client_page;
mod clock;
mod compatibility;
mod connect;
mod console;
mod console_api;
mod csv_import;
mod ctl_command;
mod ctl_folder;
mod ctl_output;
mod ctl_times;
mod data_folder;
#[cfg(feature = "databases")]
mod database_drivers;
#[cfg(feature = "databases")]
mod database_logins;
mod delayed;
mod deployment;
mod drain;
mod dropped_messages;
mod encrypted_backup;
mod everyday_clients;
mod explain;
mod fast_login;
mod fleets;
mod flood;
mod flow_control;
mod flow_control_settings;
mod getting_started;
mod hibernation;
mod http_authentication;
mod import_mistakes;
mod import_outcome;
#[cfg(feature = "databases")]
mod import_secrets;
mod integrations;
mod jwt;
mod keepalive;
mod large_packets;
mod listener_access;
mod listeners;
mod malformed;
mod manual;
mod many_groups;
mod memory;
mod message_history;
mod message_rules;
mod metrics;
mod migration;
mod migration_from_emqx;
mod migration_from_tbmq;
mod migration_in_one_command;
mod migration_live;
mod migration_rights;
mod monitoring;
mod mosquitto_import;
mod named_listeners;
mod open_access;
mod openapi;
mod operations;
mod ordering;
mod packet_trace;
mod payloads;
mod present_access;
mod problems;
mod properties;
mod qos;
mod quota;
mod random_sequences;
mod rate_limits;
mod refusals;
mod repair;
mod replay;
mod republish;
mod resource_limits;
mod restart;
mod retained;
mod secrets;
mod server_packets;
mod session;
mod session_owner;
mod settings;
mod shared_backlog;
mod shared_members;
mod shared_policies;
mod shared_subscriptions;
mod slow_reader;
mod small_machines;
mod soak;
mod storage;
mod stored_backlogs;
mod stored_data;
mod subscribe;
mod system_topics;
mod takeover;
mod targets;
mod tbmq_api;
mod tenants;
mod third_party_clients;
mod tls;
mod topic_service;
mod topics;
mod trace;
mod unknown_restrictions;
mod user_files;
mod verify_command;
#[cfg(target_os = "linux")]
mod volume;
mod websocket;
mod will;

/// Without the feature, Cargo leaves out `tests/cluster` and the unit tests of the code that uses
/// Kafka, and would not mention them.
#[cfg(not(feature = "cluster"))]
#[test]
#[ignore = "left out, because they need the feature cluster: use `tests/run`"]
fn all_tests_with_kafka_and_redis() {
    panic!("these tests need the feature cluster");
}

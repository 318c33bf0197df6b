//! Tests of the cluster engine, with a real Kafka and a real Redis. The IDs in doc comments (such
//! as CLU-1) refer to docs/requirements.md.
//!
//! `tests/services` starts both once for this binary. If it cannot, the tests print a notice and
//! pass, or fail if `SLUICE_TESTS_REQUIRE_ALL=1` is set. Tests that need only Redis start their own
//! server.
//!
//! Some modules of `tests/broker` run here, too, because a single node of a cluster must behave
//! like an embedded broker. `tests/run on-cluster` runs all tests of `tests/broker` that do not
//! need embedded storage.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]
#![allow(clippy::print_stderr, reason = "a skipped test says why")]
#![allow(clippy::disallowed_types, reason = "these tests run in real time")]

mod access;
mod add_partitions;
mod administration;
mod application_nodes;
mod broker_subscriptions;
mod browse;
mod client_events;
mod client_page;
#[path = "../crash/clients.rs"]
mod clients;
mod cluster_backup;
mod cluster_limits;
#[path = "../crash/connection.rs"]
mod connection;
mod contract;
mod conversion;
mod delayed;
mod explain;
mod fail_points;
mod fast_login;
mod faults;
mod file_level_backup;
mod health;
mod import;
mod integration_queues;
mod integrations;
mod kafka_admin;
mod kafka_faults;
mod kafka_logs;
mod kafka_producer;
mod kafka_target;
mod kafka_truncation;
mod lost_tail;
mod message_history;
mod message_rules;
mod moving_clients;
mod needs;
mod nodes;
mod overload;
mod partition;
mod power_cut;
mod problems;
mod promise;
#[path = "../crash/publisher.rs"]
mod publisher;
mod quota_outage;
mod redis_contract;
mod redis_failover;
mod redis_faults;
mod redis_helpers;
mod redis_needs;
mod redis_server;
mod redis_topology;
mod replay;
mod services;
mod session_limits;
mod shared_nodes;
#[path = "../crash/shared_state.rs"]
mod shared_state;
mod shutdown;
mod startup;
#[path = "../crash/subscriber.rs"]
mod subscriber;
mod table_writer;
mod tbmq_api;
mod tcp_proxy;
mod topics;
mod upgrades;

#[path = "../broker/application_clients.rs"]
mod application_clients;
#[path = "../broker/backpressure.rs"]
mod backpressure;
#[allow(dead_code, reason = "the black-box tests use the rest of it")]
#[path = "../broker/certificate_authority.rs"]
mod certificate_authority;
#[path = "../broker/dropped_messages.rs"]
mod dropped_messages;
#[path = "../broker/flow_control.rs"]
mod flow_control;
#[path = "../broker/flow_control_settings.rs"]
mod flow_control_settings;
#[allow(dead_code, reason = "the black-box tests use the rest of it")]
#[path = "../broker/http_service.rs"]
mod http_service;
#[path = "../broker/memory.rs"]
mod memory;
#[path = "../broker/metrics.rs"]
mod metrics;
#[path = "../broker/mosquitto.rs"]
mod mosquitto;
#[allow(dead_code, reason = "the black-box tests use the rest of it")]
#[path = "../broker/operator.rs"]
mod operator;
#[path = "../broker/ordering.rs"]
mod ordering;
#[path = "../broker/programs.rs"]
mod programs;
#[path = "../broker/properties.rs"]
mod properties;
#[path = "../broker/qos.rs"]
mod qos;
#[path = "../broker/quota.rs"]
mod quota;
#[path = "../broker/rate_limits.rs"]
mod rate_limits;
#[path = "../broker/resource_limits.rs"]
mod resource_limits;
#[path = "../broker/restart.rs"]
mod restart;
#[path = "../broker/retained.rs"]
mod retained;
#[path = "../broker/session.rs"]
mod session;
#[path = "../broker/session_owner.rs"]
mod session_owner;
#[path = "../broker/shared_backlog.rs"]
mod shared_backlog;
#[path = "../broker/shared_members.rs"]
mod shared_members;
#[path = "../broker/shared_policies.rs"]
mod shared_policies;
#[path = "../broker/slow_reader.rs"]
mod slow_reader;
#[path = "../broker/soak.rs"]
mod soak;
#[path = "../broker/subscribe.rs"]
mod subscribe;
#[allow(dead_code, unused_imports, reason = "the black-box tests use the rest of it")]
#[path = "../broker/support/mod.rs"]
mod support;
#[path = "../broker/takeover.rs"]
mod takeover;
#[path = "../broker/will.rs"]
mod will;

/// The Kafka and Redis settings for all brokers in this test binary.
pub(crate) fn services() -> Vec<(String, String)> {
    support::Start::set_prefix_hook(services::delete_topics_after_test);
    services::services().map(services::Services::settings).unwrap_or_default()
}

//! Tests of the cluster engine, with a real Kafka and a real Redis. The IDs in doc comments (such
//! as CLU-1) refer to docs/requirements.md.
//!
//! Most tests share one Kafka and one Redis: see `sluice_harness::services`. Tests that need only
//! Redis start their own server. `tests/broker/on_cluster.txt` lists the black-box tests that run
//! on a cluster, too.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]
#![allow(clippy::print_stderr, reason = "seeds, and the progress of long tests")]
#![allow(clippy::disallowed_types, reason = "these tests run in real time")]

mod access;
mod add_partitions;
mod administration;
mod application_nodes;
mod broker_subscriptions;
mod browse;
mod client_events;
mod client_page;
mod cluster_backup;
mod cluster_limits;
mod contract;
mod conversion;
#[cfg(feature = "databases")]
mod database_fast_login;
mod delayed;
mod disk_use;
mod event_order;
mod explain;
mod fail_points;
mod fast_login;
mod faults;
mod file_level_backup;
mod health;
mod import;
mod import_live;
mod integration_queues;
mod integrations;
mod kafka_admin;
mod kafka_faults;
mod kafka_logs;
mod kafka_producer;
mod kafka_source;
mod kafka_target;
mod kafka_truncation;
mod lost_tail;
mod managed_services;
mod many_threads;
mod message_history;
mod message_rules;
mod moving_clients;
mod needs;
mod network;
mod nodes;
mod overload;
mod packet_trace;
mod partition;
mod payloads;
mod power_cut;
mod problems;
mod promise;
mod quota_outage;
mod redis_contract;
mod redis_failover;
mod redis_faults;
mod redis_helpers;
mod redis_needs;
mod redis_server;
mod redis_topology;
mod repair;
mod replay;
mod session_limits;
mod shared_nodes;
mod shutdown;
mod spread_groups;
mod startup;
mod syncs;
mod table_writer;
mod tbmq_api;
mod tcp_proxy;
mod tenant_life;
mod tenant_quotas;
mod topics;
mod twin_tenants;
mod upgrades;
mod verify_command;

//! The code that the test programs in `tests` share: it starts brokers and other servers, and
//! connects to them as a client or an operator.
//!
//! This crate uses none of the broker's code, so that a bug cannot hide by being on both sides of a
//! test. Tests can share a process, or each run in their own.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]
#![allow(clippy::print_stderr, reason = "the log of a failed broker goes to the test's output")]
#![allow(clippy::disallowed_types, reason = "the tests run beside the broker, in real time")]

pub mod certificate_authority;
pub mod databases;
pub mod event_sink;
pub mod http_service;
pub mod load;
pub mod mosquitto;
pub mod operator;
pub mod packet_trace;
pub mod problem_watcher;
pub mod programs;
pub mod scenarios;
pub mod services;
pub mod shared_groups;
pub mod support;
mod tenants;
pub mod tokens;
#[cfg(feature = "kafka")]
mod topic_cleanup;
pub mod verify;

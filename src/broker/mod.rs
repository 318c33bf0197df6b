//! Opens the storage engine, starts all tasks, and stops them in order. No other module opens a
//! storage engine (INV-9).
//!
//! `storage` chooses the engine, and `node` assembles routing, security and sessions on it.
//! `running` adds the listeners, the HTTP server and the background tasks, and `process` runs them
//! until a signal arrives. The other modules are single steps of a start or a shutdown.
//!
//! # Tasks
//!
//! Each crate lists its own tasks. This module adds the following:
//!
//! | name | number | job |
//! |---|---|---|
//! | startup health | 1 until the broker has started | answers health checks, and reports a long wait |
//! | segments | 1 in a cluster | adjusts the segments of Kafka's topics to the history |
//! | topic expiry | 1 in a cluster | deletes the expired messages of APPLICATION clients and groups |
//! | service checks | 1 in a cluster | checks that Kafka and Redis meet the needs of this node |
//! | reload | 1 | reads the configuration again after SIGHUP, or when an administrator asks |
//! | running time | 1 | stores for how long the broker has run, and what its wall clock showed |
//! | tenant deletion | 1 | removes the data of deleted tenants |
//! | quota | 1 per token bucket | leases tokens of the quota for this node |
//! | statistics | 1 if enabled | periodically logs the numbers of sessions, subscriptions and messages |
//! | drop statistics | 1 if enabled | updates the statistics of dropped messages |
//! | plan | 1 if there is a plan | logs a warning every hour after the plan has expired |
//! | systemd watchdog | 1 if systemd monitors the process | tells systemd that the process is alive |
//! | shutdown | 1 thread during a shutdown | ends the process if the shutdown misses its deadline |

mod access;
mod check;
mod deadline;
mod health;
mod incomplete_marker;
mod limits;
mod listener_reports;
pub(crate) mod login_key;
mod node;
mod open_files;
mod plan;
mod problems;
mod process;
mod reload;
mod running;
mod running_time;
mod startup;
mod storage;
mod systemd;
mod tenant_deletion;
mod token_key;
mod topic_expiry;

pub use check::{check, check_services};
pub(crate) use incomplete_marker::{IncompleteCommand, IncompleteMarker};
pub(crate) use node::PARTITION;
#[cfg(feature = "cluster")]
pub use node::{ClusterServices, cluster_settings, open_cluster};
pub use node::{LoadedNode, Node};
pub use process::run;
pub use running::MakeBackupSource;
pub(crate) use startup::WaitingFor;
pub(crate) use storage::StorageEngine;
pub use storage::StoredData;
#[cfg(feature = "cluster")]
pub(crate) use storage::cluster::{kafka_settings, new_run};

//! Logs and metrics. Also contains the reasons for dropped messages, the clock, and named tasks.
//!
//! Log lines go to standard error, metrics to `/actuator/prometheus`. No metric has a label whose
//! values come from clients, and updating a metric takes no lock. This crate depends on no other
//! crate in the workspace.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | drop statistics | 1 if enabled | updates the statistics of dropped messages |
//! | statistics | 1 if enabled | periodically logs the numbers of sessions, subscriptions and messages |

pub mod clock;
mod commit;
mod config;
mod connection_drops;
mod count_guard;
mod drop_counters;
mod drop_reason;
pub mod drop_stats;
pub mod fail_point;
mod full_queue;
mod listener_id;
mod listeners;
mod logging;
pub mod metrics;
mod named_values;
pub mod problems;
pub mod running_time;
mod stats;
pub mod task;
mod throttle;

pub use commit::{commit, set_commit};
pub use config::Config;
pub use connection_drops::ConnectionDrops;
pub use count_guard::CountGuard;
pub use drop_reason::{Direction, DropReason, dropped, dropped_so_far};
pub use drop_stats::record_dropped;
pub use full_queue::FullQueue;
pub use listener_id::ListenerId;
pub use listeners::{ListenerKind, RejectReason};
pub use logging::{
    DEFAULT_FILTER, LogFormat, LoggingError, init as init_logging, is_log_filter, log_filter,
    needs_escape, print_as_json, set_configured_log_filter, set_log_filter, set_log_format,
};
pub use stats::log_periodically as log_stats_periodically;
pub use throttle::Throttle;

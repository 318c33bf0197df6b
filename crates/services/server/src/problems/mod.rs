//! The one list of problems that the console, `sluice ctl`, the metrics, the log and the webhook
//! show (docs/problems.md).
//!
//! ```text
//! checks ─▶ findings ─▶ node reports ─▶ list ─▶ history ─▶ webhook
//! ```
//!
//! Each node puts its findings into its report, and merges the reports of all nodes into the same
//! list. One node, the *notifier*, compares that list with the history and calls the webhook. The
//! history records what was sent, so the next notifier continues without repeating it.
//!
//! Readiness does not depend on this list.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | problems | 1 | runs the checks once a second, stores their state and the history, and calls the webhook |

mod checks;
mod config;
mod history;
mod list;
mod problem;
mod runs;
mod service;
mod silences;
mod startup;
mod webhook;

pub use checks::{Certificate, Checks, DataDisk, Probe, Sources};
pub use config::Config;
pub use history::{Episode, STORED_RECORDS};
pub use problem::Problem;
pub use runs::STORED_RUNS;
pub use service::Problems;
pub use silences::{Silence, SilenceError, Silences};
pub use startup::StartupAlarm;
pub use webhook::{Format, Target, Webhook, WebhookChoice, WebhookConfig, WebhookError};

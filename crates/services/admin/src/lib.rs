//! The HTTP server for operators: `/actuator/health`, `/actuator/info` and `/actuator/prometheus`,
//! which need no login, and the REST API under `/api`, which does. It also serves the web console
//! and Swagger UI.
//!
//! This crate keeps no broker state. It builds responses from the [`HealthSource`] and the
//! components that the broker passes in, and never holds a lock while it writes a response. The
//! size of request bodies and the number of connections are limited. The broker binds the port
//! first and stops the server last, so that health is also available while the node starts and
//! stops.
//!
//! A module uses only those listed before it:
//!
//! * `config` defines the settings, and `health` the status of a component
//! * `http` limits connections and requests
//! * `actuator` serves health, information and metrics
//! * `console` and `api_explorer` serve the files of the web console and of Swagger UI
//! * `api` implements the REST API
//! * `server` combines all routes and serves them
//! * `probe` requests the health of the local node, for `sluice health`
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | admin | 1, plus 1 per HTTP connection | answers HTTP requests |
//! | REST request | 1 per request that changes something | completes the change even if the HTTP client disconnects |

mod actuator;
mod api;
mod api_explorer;
mod config;
mod console;
mod health;
mod http;
mod probe;
mod server;

#[cfg(test)]
mod tests;

pub use actuator::Info;
pub use api::{
    Api, BackupSource, MeasuredStorage, PlanInfo, ReloadReport, ReloadRequest, WriteBackup,
};
pub use config::{AddressHeader, Config, Dialect, Proxies};
pub use health::{Component, HealthSource, Status, disk};
pub use probe::probe;
pub use server::{Admin, HttpBindError, HttpSocket};

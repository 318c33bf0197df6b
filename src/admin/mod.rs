//! The HTTP server for operators: `/actuator/health`, `/actuator/info` and `/actuator/prometheus`,
//! which need no login, and the REST API under `/api`, which does. It also serves the web console
//! and Swagger UI.
//!
//! This module keeps no broker state. It builds responses from the [`HealthSource`] and the
//! components that the broker passes in, and never holds a lock while it writes a response. The
//! size of request bodies and the number of connections are limited. The broker binds the port
//! first and stops the server last, so that health is also available while the node starts and
//! stops.

mod access;
mod access_check;
mod actuator;
mod api;
mod api_explorer;
mod auth;
mod authentication_providers;
mod backup;
mod blocked_clients;
mod certificates;
mod client_details;
mod clients;
mod config;
mod connection;
mod console;
mod credential_body;
mod credential_columns;
mod credential_import;
mod credentials;
mod dropped_messages;
mod error;
mod health;
mod history;
mod integrations;
mod license;
mod log_level;
mod messages;
mod nodes;
mod overview;
mod page;
mod probe;
mod retained;
mod settings;
mod shares;
mod storage;
mod topics;

#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::DefaultBodyLimit;
use axum::middleware;
use sluice_limits as limits;
use sluice_limits::quota::Quota;
use sluice_security::Security;
use sluice_server::integrations::Integrations;
use sluice_server::listener::{Certificates, TlsServer};
use sluice_server::monitoring::Monitoring;
use sluice_server::session::Sessions;
use sluice_settings::EffectiveSetting;
use sluice_storage::{ApplicationTopics, DropStats, Peers};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::plan::Plan;
use api::blocking;

pub use backup::BackupSource;
pub use config::Config;
pub use health::{Component, HealthSource, Status, disk};
pub use probe::probe;
pub use storage::MeasuredStorage;

/// The content of `/actuator/info`.
#[derive(Clone, Debug)]
pub struct Info {
    pub node_id: Arc<str>,
    /// The storage engine's name.
    pub storage: &'static str,
}

/// The components that the REST API uses. While the node starts, they do not exist yet, and only
/// `/actuator` is available.
pub struct Api {
    pub security: Arc<Security>,
    pub sessions: Sessions,
    pub integrations: Arc<Integrations>,
    /// The throughput quota. `None`: there is no limit.
    pub throughput: Option<Arc<Quota>>,
    /// The signed license, if one is installed.
    pub plan: Option<Plan>,
    /// Statistics of the messages that other nodes have dropped. `None`: there is only one node.
    pub drop_stats: Option<Arc<dyn DropStats>>,
    /// Kafka topics of APPLICATION sessions and groups. `None`: the storage engine has none.
    pub topics: Option<Arc<dyn ApplicationTopics>>,
    pub backups: BackupSource,
    /// The storage engine's name.
    pub storage: &'static str,
    /// The data folder or Redis deployment whose size `/api/storage` reports.
    pub measured_storage: MeasuredStorage,
    /// The members of the cluster. `None`: there is only one node.
    pub peers: Option<Arc<Peers>>,
    pub monitoring: Arc<Monitoring>,
    pub settings: Arc<[EffectiveSetting]>,
    /// Certificates of all listeners, which administrators can reload.
    pub certificates: Certificates,
    /// Cancelled when the server stops. Streaming responses must end then.
    pub stop: CancellationToken,
}

/// The HTTP server could not start listening.
#[derive(Debug, thiserror::Error)]
#[error("HTTP server cannot listen on {address} (server.address, server.port): {error}")]
pub struct HttpBindError {
    address: SocketAddr,
    error: io::Error,
}

/// The listening socket of the HTTP server. Connections wait in its accept queue until an [`Admin`]
/// runs. During startup, a temporary `Admin` without the REST API reports the node's health.
#[derive(Debug)]
pub struct HttpSocket {
    socket: std::net::TcpListener,
    address: SocketAddr,
}

impl HttpSocket {
    pub fn bind(config: &Config) -> Result<Self, HttpBindError> {
        let bind = || {
            let socket = std::net::TcpListener::bind(config.bind)?;
            socket.set_nonblocking(true)?;
            Ok(Self { address: socket.local_addr()?, socket })
        };
        bind().map_err(|error| HttpBindError { address: config.bind, error })
    }

    /// Returns the bound address. If port 0 was configured, it has the port that the OS chose.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

/// The HTTP server. Start it with [`Admin::run`].
#[derive(Debug)]
pub struct Admin {
    listener: TcpListener,
    tls_server: Option<TlsServer>,
    router: axum::Router,
}

impl Admin {
    /// Must be called inside a Tokio runtime. Without `api`, only `/actuator` is available.
    pub fn new(
        socket: &HttpSocket,
        config: &Config,
        info: Info,
        health: Arc<dyn HealthSource>,
        api: Option<Api>,
    ) -> Result<Admin, HttpBindError> {
        let failed = |error| HttpBindError { address: config.bind, error };
        let listener = socket.socket.try_clone().and_then(TcpListener::from_std).map_err(failed)?;
        let mut router = actuator::router(config, info, health);
        let certificates = api.as_ref().map(|api| api.certificates.clone());
        let tls_server = config.tls.as_ref().map(|tls| {
            let loaded = TlsServer::load("server.ssl", tls, &certificates.unwrap_or_default());
            loaded.map_err(|error| failed(io::Error::other(error)))
        });
        let tls_server = tls_server.transpose()?;
        if let Some(api) = api {
            router = router.merge(api::router(api));
        }
        let router = router
            .layer(middleware::from_fn(access::buffer_request))
            .layer(DefaultBodyLimit::max(limits::ADMIN_BODY_BYTES));
        Ok(Admin { listener, tls_server, router })
    }

    /// Serves requests until `stop` is cancelled. Then gives the requests in progress
    /// [`limits::ADMIN_STOP_MS`] to finish.
    pub async fn run(self, stop: CancellationToken) {
        let listener = connection::LimitedListener::new(self.listener, self.tls_server);
        let service =
            self.router.into_make_service_with_connect_info::<connection::ConnectionInfo>();
        let serve =
            axum::serve(listener, service).with_graceful_shutdown(stop.clone().cancelled_owned());
        let timeout = async {
            stop.cancelled().await;
            tokio::time::sleep(Duration::from_millis(limits::ADMIN_STOP_MS)).await;
        };
        tokio::select! {
            ended = serve.into_future() => {
                if let Err(error) = ended {
                    tracing::error!(%error, "HTTP server stopped");
                }
            }
            () = timeout => tracing::warn!("closing HTTP requests that did not finish in time"),
        }
    }
}

//! The HTTP server, which combines the routes of all other modules.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::middleware;
use sluice_listener::TlsServer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::actuator::{self, Info};
use crate::api::{self, Api};
use crate::config::Config;
use crate::health::HealthSource;
use crate::http::client_address::add_client_ip;
use crate::http::connection;
use crate::http::request::buffer_request;

/// How long a shutdown waits for HTTP responses.
const ADMIN_STOP_MS: u64 = 2_000;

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
        let accounts = api.as_ref().map(|api| Arc::clone(&api.accounts));
        let mut router = actuator::router(config, info, health, accounts);
        let certificates = api.as_ref().map(|api| api.certificates.clone());
        let tls_server = config.tls.as_ref().map(|tls| {
            let loaded = TlsServer::load("server.ssl", tls, &certificates.unwrap_or_default());
            loaded.map_err(|error| failed(io::Error::other(error)))
        });
        let tls_server = tls_server.transpose()?;
        if let Some(api) = api {
            router = router.merge(api::router(api, config.dialect));
        }
        let proxies = Arc::new(config.proxies.clone());
        let router = router
            .layer(middleware::map_request_with_state(proxies, add_client_ip))
            .layer(middleware::from_fn(buffer_request));
        Ok(Admin { listener, tls_server, router })
    }

    /// Serves requests until `stop` is cancelled. Then gives the requests in progress
    /// [`ADMIN_STOP_MS`] to finish.
    pub async fn run(self, stop: CancellationToken) {
        let listener = connection::LimitedListener::new(self.listener, self.tls_server);
        let service =
            self.router.into_make_service_with_connect_info::<connection::ConnectionInfo>();
        let serve =
            axum::serve(listener, service).with_graceful_shutdown(stop.clone().cancelled_owned());
        let timeout = async {
            stop.cancelled().await;
            tokio::time::sleep(Duration::from_millis(ADMIN_STOP_MS)).await;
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

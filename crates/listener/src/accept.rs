//! Binds the listeners, and accepts their connections.

use std::sync::Arc;
use std::time::Duration;

use sluice_session::Sessions;
use sluice_telemetry::{ListenerKind, metrics, task};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::bind::{Accepted, ListeningSocket};
use crate::config::ListenerConfig;
use crate::hibernation::Hibernation;
use crate::limits::{ConnectionLimits, ListenerLimit};
use crate::pending::{self, ListenerContext, PendingConnection};
use crate::tls::{self, Certificates, ReloadableTls};

/// After a failed accept, for example because too many files are open, the listener waits this
/// long.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A listener could not start.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen for MQTT connections on {address} (listener.{}): {error}", .listener.text())]
pub struct BindError {
    listener: ListenerKind,
    /// An IP address with a port, or the path of a UNIX socket.
    address: String,
    error: String,
}

/// All enabled listeners. They are bound, but do not accept connections yet.
pub struct Listeners {
    listeners: Vec<Listener>,
    certificates: Certificates,
    reload_period: Duration,
}

struct Listener {
    socket: ListeningSocket,
    limit: Arc<ListenerLimit>,
    context: Arc<ListenerContext>,
}

impl Listeners {
    /// Binds all enabled listeners, and adds their certificates to `certificates`. Blocks while it
    /// reads files.
    pub fn bind(config: &ListenerConfig, certificates: Certificates) -> Result<Self, BindError> {
        let limits = Arc::new(ConnectionLimits::new(config));
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let tls_permits = Arc::new(Semaphore::new(cpus));
        let mut listeners = Vec::new();
        if let Some(unix) = &config.unix {
            let kind = ListenerKind::Unix;
            let socket =
                ListeningSocket::unix(&unix.path, unix.mode).map_err(|error| BindError {
                    listener: kind,
                    address: unix.path.display().to_string(),
                    error: error.to_string(),
                })?;
            let context = ListenerContext {
                max_packet_bytes: unix.max_packet_bytes,
                proxy: unix.proxy,
                ..ListenerContext::new(kind, config, &limits, &tls_permits)
            };
            listeners.push(Listener::new(socket, context, unix.max_connections));
        }
        // Bind plain TCP last, so that once its port is open, all other listeners are open too.
        let tcp_listeners = [
            (ListenerKind::Wss, &config.wss),
            (ListenerKind::Ws, &config.ws),
            (ListenerKind::Ssl, &config.ssl),
            (ListenerKind::Tcp, &config.tcp),
        ];
        for (kind, tcp) in tcp_listeners {
            let Some(tcp) = tcp else { continue };
            let bind_error =
                |error: String| BindError { listener: kind, address: tcp.bind.to_string(), error };
            let mut tls = None;
            if let Some(tls_config) = &tcp.tls {
                let is_wss = kind == ListenerKind::Wss;
                let section = if is_wss { "listener.wss.config" } else { "listener.ssl.config" };
                let loaded = ReloadableTls::load(section, tls_config)
                    .map_err(|errors| bind_error(tls::join_errors(&errors)))?;
                let loaded = Arc::new(loaded);
                certificates.add(&loaded);
                tls = Some(loaded);
            }
            let socket = ListeningSocket::tcp(config, tcp.bind)
                .map_err(|error| bind_error(error.to_string()))?;
            let is_plain_tcp = tls.is_none() && tcp.ws.is_none();
            let hibernation = is_plain_tcp.then(Hibernation::start).transpose();
            let context = ListenerContext {
                hibernation: hibernation.map_err(|error| bind_error(error.to_string()))?,
                max_packet_bytes: tcp.max_packet_bytes,
                so_keep_alive: tcp.so_keep_alive,
                proxy: tcp.proxy,
                tls,
                ws: tcp.ws.clone(),
                ..ListenerContext::new(kind, config, &limits, &tls_permits)
            };
            listeners.push(Listener::new(socket, context, tcp.max_connections));
        }
        Ok(Self { listeners, certificates, reload_period: config.reload_period })
    }

    /// The address of each listener: an IP address with the actual port, or the path of a UNIX
    /// socket.
    pub fn addresses(&self) -> Vec<(ListenerKind, String)> {
        let listeners = self.listeners.iter();
        listeners.map(|listener| (listener.context.kind, listener.socket.address())).collect()
    }

    /// Accepts connections until the returned tasks are aborted.
    pub fn start(self, sessions: &Sessions) -> Vec<JoinHandle<()>> {
        let mut tasks = Vec::new();
        if !self.certificates.is_empty() {
            let reload = tls::reload_periodically(self.certificates, self.reload_period);
            tasks.push(task::spawn("certificate reload", reload));
        }
        for listener in self.listeners {
            if let Some(hibernation) = &listener.context.hibernation {
                // Let the log thread read this listener's sockets (docs/decisions/031).
                sessions.set_append_source(Arc::<Hibernation>::downgrade(hibernation));
            }
            tasks.push(task::spawn_essential("listener", listener.accept_loop(sessions.clone())));
        }
        tasks
    }
}

impl Listener {
    fn new(
        socket: ListeningSocket,
        context: ListenerContext,
        max_connections: Option<usize>,
    ) -> Self {
        let limits = Arc::clone(&context.limits);
        let limit = Arc::new(ListenerLimit::new(context.kind, limits, max_connections));
        Self { socket, limit, context: Arc::new(context) }
    }

    /// Accepts connections, and starts a handshake task for each.
    ///
    /// At the total connection limit, this listener's limit or the handshake limit, the loop
    /// pauses, and new connections wait in the listen backlog. The permits that all listeners share
    /// are taken only after `accept`, so that an idle listener holds none. One accepted connection
    /// may therefore be waiting for them.
    async fn accept_loop(self, sessions: Sessions) {
        loop {
            self.limit.reserve().await;
            let accepted = self.accept().await;
            let (permit, handshake_permit) = self.limit.admit().await;
            let address = match &accepted {
                Accepted::Tcp(_, address) => Some(*address),
                Accepted::Unix(_) => None,
            };
            let pending = PendingConnection::new(&self.context, address, handshake_permit);
            let sessions = sessions.clone();
            match (accepted, self.context.hibernation.clone()) {
                (Accepted::Tcp(stream, _), Some(hibernation)) => {
                    task::spawn(
                        "handshake",
                        pending::serve_tcp(stream, pending, permit, sessions, hibernation),
                    );
                }
                (accepted, _) => {
                    task::spawn(
                        "handshake",
                        pending::serve_other(accepted, pending, permit, sessions),
                    );
                }
            }
        }
    }

    async fn accept(&self) -> Accepted {
        loop {
            match self.socket.accept().await {
                Ok(accepted) => return accepted,
                Err(error) => {
                    metrics::CONNECTION_REFUSED.inc();
                    let listener = self.context.kind.text();
                    tracing::warn!(listener, %error, "cannot accept connections");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

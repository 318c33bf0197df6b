//! Binds the listeners, and accepts their connections.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use sluice_session::Sessions;
use sluice_telemetry::{ListenerId, metrics, task};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::bind::{Accepted, ListeningSocket};
use crate::config::ListenerConfig;
use crate::hibernation::Hibernation;
use crate::limits::{ConnectionLimits, ListenerLimit};
use crate::own_limits::OwnLimits;
use crate::pace::Pace;
use crate::pending::{self, ListenerContext, PendingConnection};
use crate::tls::{self, Certificates};

/// After a failed accept, for example because too many files are open, the listener waits this
/// long.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A listener could not start.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen for MQTT connections on {address} (listener.{listener}): {error}")]
pub struct BindError {
    listener: ListenerId,
    /// An IP address with a port, or the path of a UNIX socket.
    address: String,
    error: String,
}

/// All enabled listeners. They are bound, but do not accept connections yet.
pub struct Listeners {
    listeners: Vec<Listener>,
    limits: Arc<ConnectionLimits>,
    /// Shared by all plain TCP listeners.
    hibernation: Option<Arc<Hibernation>>,
    certificates: Certificates,
    reload_period: Duration,
}

/// A listener, as operators see it.
#[derive(Debug)]
pub struct ListenerState {
    pub id: ListenerId,
    pub address: String,
    pub connections: usize,
    pub max_connections: Option<usize>,
    pub max_packet_bytes: usize,
    pub proxy: bool,
    /// The earliest end of its certificates, in seconds since 1970-01-01 UTC.
    pub certificate_expires_s: Option<u64>,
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
        for unix in &config.unix {
            let socket =
                ListeningSocket::unix(&unix.path, unix.mode).map_err(|error| BindError {
                    listener: unix.id.clone(),
                    address: unix.path.display().to_string(),
                    error: error.to_string(),
                })?;
            let context = ListenerContext {
                max_packet_bytes: unix.max_packet_bytes.into(),
                proxy: unix.proxy,
                ..ListenerContext::new(&unix.id, config, &limits, &tls_permits)
            };
            listeners.push(Listener::new(socket, context, unix.max_connections));
        }
        let mut hibernation = None;
        // Bind `listener.tcp` last, so that once its port is open, all other listeners are open too.
        for tcp in config.tcp.iter().rev() {
            let bind_error = |error: String| BindError {
                listener: tcp.id.clone(),
                address: tcp.bind.to_string(),
                error,
            };
            let io_error = |error: io::Error| bind_error(error.to_string());
            let tls = tcp.tls.as_ref().map(|tls| certificates.load(&tcp.id.key("config"), tls));
            let tls = tls.transpose().map_err(bind_error)?;
            let socket = ListeningSocket::tcp(config, tcp.bind, tcp.ipv6_only).map_err(io_error)?;
            let is_plain_tcp = tls.is_none() && tcp.ws.is_none();
            if is_plain_tcp && hibernation.is_none() {
                hibernation = Some(Hibernation::start().map_err(io_error)?);
            }
            let context = ListenerContext {
                hibernation: hibernation.clone().filter(|_| is_plain_tcp),
                max_packet_bytes: tcp.max_packet_bytes.into(),
                so_keep_alive: tcp.so_keep_alive,
                proxy: tcp.proxy,
                tls,
                ws: tcp.ws.clone(),
                ..ListenerContext::new(&tcp.id, config, &limits, &tls_permits)
            };
            listeners.push(Listener::new(socket, context, tcp.max_connections));
        }
        Ok(Self {
            listeners,
            limits,
            hibernation,
            certificates,
            reload_period: config.reload_period,
        })
    }

    /// The address of each listener: an IP address with the actual port, or the path of a UNIX
    /// socket.
    pub fn addresses(&self) -> Vec<(ListenerId, String)> {
        let listeners = self.listeners.iter();
        listeners.map(|listener| (listener.context.id.clone(), listener.socket.address())).collect()
    }

    pub fn limits(&self) -> Arc<ConnectionLimits> {
        Arc::clone(&self.limits)
    }

    pub fn own_limits(&self) -> Vec<OwnLimits> {
        let of = |listener: &Listener| OwnLimits {
            id: listener.context.id.clone(),
            connections: Arc::clone(&listener.limit),
            max_packet_bytes: listener.context.max_packet_bytes.clone(),
        };
        self.listeners.iter().map(of).collect()
    }

    /// Returns a function that lists each connection limit: its setting, its use and its value.
    pub fn connection_usage(
        &self,
    ) -> impl Fn() -> Vec<(String, usize, usize)> + Send + Sync + use<> {
        let total = self.limits();
        let limits: Vec<_> = self.listeners.iter().map(|one| Arc::clone(&one.limit)).collect();
        move || limits.iter().filter_map(|limit| limit.usage()).chain(total.usage()).collect()
    }

    /// Returns a function that describes each listener.
    pub fn states(&self) -> impl Fn() -> Vec<ListenerState> + Send + Sync + use<> {
        let probe = |listener: &Listener| listener.state(self.certificates.clone());
        let probes: Vec<_> = self.listeners.iter().map(probe).collect();
        move || probes.iter().map(|state| state()).collect()
    }

    /// Accepts connections until the returned tasks are aborted.
    pub fn start(self, sessions: &Sessions) -> Vec<JoinHandle<()>> {
        let mut tasks = Vec::new();
        if !self.certificates.is_empty() {
            let reload = tls::reload_periodically(self.certificates, self.reload_period);
            tasks.push(task::spawn("certificate reload", reload));
        }
        if let Some(hibernation) = &self.hibernation {
            // Let the log thread read the plain TCP sockets (docs/decisions/031).
            sessions.set_append_source(Arc::<Hibernation>::downgrade(hibernation));
        }
        for listener in self.listeners {
            if let Some(tls) = &listener.context.tls {
                tls.observe_trust(sessions.trust_observer(&listener.context.id));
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
        let limit = Arc::new(ListenerLimit::new(&context.id, limits, max_connections));
        Self { socket, limit, context: Arc::new(context) }
    }

    fn state(&self, certificates: Certificates) -> impl Fn() -> ListenerState + use<> {
        let (context, limit) = (Arc::clone(&self.context), Arc::clone(&self.limit));
        let (address, section) = (self.socket.address(), context.id.key("config"));
        move || {
            let own = certificates.list().into_iter().filter(|one| one.section == section);
            ListenerState {
                id: context.id.clone(),
                address: address.clone(),
                connections: limit.open_connections(),
                max_connections: limit.usage().map(|(_, _, limit)| limit),
                max_packet_bytes: context.max_packet_bytes.get(),
                proxy: context.proxy,
                certificate_expires_s: own.map(|one| one.not_after).min(),
            }
        }
    }

    /// Accepts connections, and starts a handshake task for each.
    ///
    /// At the total connection limit, this listener's limit or the handshake limit, the loop
    /// pauses, and new connections wait in the listen backlog. The permits that all listeners share
    /// are taken only after `accept`, so that an idle listener holds none. One accepted connection
    /// may therefore be waiting for them.
    async fn accept_loop(self, sessions: Sessions) {
        let pace = Pace::new();
        loop {
            self.limit.reserve().await;
            let accepted = self.accept().await;
            let (permit, handshake_permit) = self.limit.admit().await;
            let address = match &accepted {
                Accepted::Tcp(_, address) => Some(*address),
                Accepted::Unix(_) => None,
            };
            let port = self.socket.port();
            let pending = PendingConnection::new(&self.context, port, address, handshake_permit);
            let sessions = sessions.clone();
            match (accepted, self.context.hibernation.clone()) {
                (Accepted::Tcp(stream, _), Some(hibernation)) => {
                    let serve = pending::serve_tcp(stream, pending, permit, sessions, hibernation);
                    pace.spawn(serve).await;
                }
                (accepted, _) => {
                    pace.spawn(pending::serve_other(accepted, pending, permit, sessions)).await;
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
                    let listener = self.context.id.name();
                    tracing::warn!(listener, %error, "cannot accept connections");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

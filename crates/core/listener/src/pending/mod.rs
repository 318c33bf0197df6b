//! The steps between accepting a connection and starting its session: PROXY header, TLS handshake
//! and WebSocket upgrade. They share one deadline with the CONNECT that follows.

mod rejection;

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use sluice_limits::{Adjustable, DEFAULT_WRITE_BUFFER_LOW_BYTES, KB};
use sluice_session::{IncomingConnection, PeerInfo, Sessions};
use sluice_telemetry::{ListenerId, RejectReason, task};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use self::rejection::Rejected;
use crate::bind::Accepted;
use crate::hibernation::{Hibernation, TcpConnection};
use crate::limits::{AddressPermit, ConnectionLimits, ConnectionPermit, HandshakePermit};
use crate::networks::Networks;
use crate::tcp_socket::TcpSocket;
use crate::tls::{self, ReloadableTls};
use crate::transport::Transport;
use crate::ws::Ws;
use crate::{ListenerConfig, WsConfig, proxy};

/// `TCP_NOTSENT_LOWAT`: the limit on unsent bytes in the kernel's socket buffer (OUT-1).
const NOTSENT_LOWAT_BYTES: usize = 128 * KB;
const _: () = assert!(NOTSENT_LOWAT_BYTES < DEFAULT_WRITE_BUFFER_LOW_BYTES);

/// The settings of one listener, and the state that its connections share.
pub(crate) struct ListenerContext {
    pub(crate) id: ListenerId,
    pub(crate) limits: Arc<ConnectionLimits>,
    /// The networks of trusted proxies. Only they may report a client's address, in a PROXY header
    /// or an HTTP header such as `X-Forwarded-For`.
    pub(crate) trusted: Networks,
    pub(crate) connect_timeout: Duration,
    pub(crate) max_packet_bytes: Adjustable<usize>,
    pub(crate) so_keep_alive: bool,
    pub(crate) so_send_buffer_bytes: Option<usize>,
    /// Whether each connection starts with a PROXY header.
    pub(crate) proxy: bool,
    pub(crate) tls: Option<Arc<ReloadableTls>>,
    /// Limits how many TLS handshakes use a CPU at the same time, over all listeners.
    pub(crate) tls_permits: Arc<Semaphore>,
    pub(crate) ws: Option<WsConfig>,
    /// Lets idle connections wait without a task. `None` unless the listener uses plain TCP.
    pub(crate) hibernation: Option<Arc<Hibernation>>,
}

impl ListenerContext {
    /// The context of a listener without the PROXY protocol, TLS or WebSocket. The caller must set
    /// `max_packet_bytes`.
    pub(crate) fn new(
        id: &ListenerId,
        config: &ListenerConfig,
        limits: &Arc<ConnectionLimits>,
        tls_permits: &Arc<Semaphore>,
    ) -> Self {
        Self {
            id: id.clone(),
            limits: Arc::clone(limits),
            trusted: config.trusted.clone(),
            connect_timeout: config.connect_timeout,
            max_packet_bytes: Adjustable::default(),
            so_keep_alive: false,
            so_send_buffer_bytes: config.so_send_buffer_bytes,
            proxy: false,
            tls: None,
            tls_permits: Arc::clone(tls_permits),
            ws: None,
            hibernation: None,
        }
    }

    fn set_socket_options(&self, stream: &TcpStream) -> Result<(), Rejected> {
        self.try_set_socket_options(stream)
            .map_err(|error| Rejected::new(RejectReason::Closed, error))
    }

    fn try_set_socket_options(&self, stream: &TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let socket = SockRef::from(stream);
        sluice_platform::limit_unsent_bytes(stream.as_fd(), NOTSENT_LOWAT_BYTES as u32)?;
        if let Some(bytes) = self.so_send_buffer_bytes {
            socket.set_send_buffer_size(bytes)?;
        }
        if self.so_keep_alive {
            socket.set_tcp_keepalive(&TcpKeepalive::new())?;
        }
        Ok(())
    }
}

/// A connection that has no session yet.
pub(crate) struct PendingConnection {
    context: Arc<ListenerContext>,
    peer: PeerInfo,
    /// The deadline for a complete CONNECT.
    connect_by: Instant,
    handshake_permit: HandshakePermit,
}

/// A connection that is ready for MQTT.
struct Established<S> {
    stream: S,
    incoming: Box<IncomingConnection>,
    address_permit: Option<Box<AddressPermit>>,
}

/// Handles the PROXY header and the CONNECT of a plain TCP connection, then passes the connection
/// to `hibernation`. The handshake task then ends, which frees the memory needed for these steps.
pub(crate) async fn serve_tcp(
    stream: TcpStream,
    pending: Box<PendingConnection>,
    permit: ConnectionPermit,
    sessions: Sessions,
    hibernation: Arc<Hibernation>,
) {
    let Some(Established { stream, mut incoming, address_permit }) =
        Box::pin(pending.establish_tcp(stream, &sessions)).await
    else {
        return;
    };
    let Ok(stream) = stream.into_std() else { return };
    let socket = TcpSocket::new(stream, Arc::clone(&hibernation));
    let (read, write) = (socket.half(), socket.half());
    incoming.socket = Some(socket);
    if let Some(client) = Box::pin(sessions.open(read, write, incoming)).await {
        let permits = (address_permit, permit);
        hibernation.hibernate_or_serve(Box::new(TcpConnection { client, permits }));
    }
}

/// Like [`serve_tcp`], for all other transports. They cannot hibernate, so this starts a session
/// task that runs until the connection ends.
pub(crate) async fn serve_other(
    accepted: Accepted,
    pending: Box<PendingConnection>,
    permit: ConnectionPermit,
    sessions: Sessions,
) {
    let Some(Established { stream, incoming, address_permit }) =
        Box::pin(pending.establish_other(accepted, &sessions)).await
    else {
        return;
    };
    let (read, write) = tokio::io::split(stream);
    if let Some(client) = Box::pin(sessions.open(read, write, incoming)).await {
        task::spawn("session", client.serve((address_permit, permit)));
    }
}

impl PendingConnection {
    pub(crate) fn new(
        context: &Arc<ListenerContext>,
        local_port: Option<u16>,
        address: Option<SocketAddr>,
        handshake_permit: HandshakePermit,
    ) -> Box<Self> {
        let address = address.map(canonical);
        let listener = context.id.clone();
        let peer = PeerInfo {
            listener,
            local_port,
            address,
            may_be_remote: false,
            is_foreign_page: false,
            tls: None,
        };
        tracing::trace!(step = 1, %peer, "accepted");
        let connect_by = Instant::now() + context.connect_timeout;
        Box::new(Self { context: Arc::clone(context), peer, connect_by, handshake_permit })
    }

    async fn establish_tcp(
        mut self: Box<Self>,
        mut stream: TcpStream,
        sessions: &Sessions,
    ) -> Option<Established<TcpStream>> {
        let context = Arc::clone(&self.context);
        let socket_address = self.peer.address;
        let mut address = socket_address;
        let establish = async {
            context.set_socket_options(&stream)?;
            address = read_proxy_header(&context, socket_address, &mut stream).await?;
            Ok(context.limits.check_address(address)?)
        };
        let result = self.before_deadline(establish).await;
        self.peer.address = address;
        match result {
            Ok(address_permit) => {
                self.peer.may_be_remote = is_forwarded_from_remote(&context, socket_address);
                Some(Established { stream, incoming: self.into_incoming(), address_permit })
            }
            Err(rejected) => {
                rejected.report(&self.peer, sessions);
                None
            }
        }
    }

    async fn establish_other(
        mut self: Box<Self>,
        accepted: Accepted,
        sessions: &Sessions,
    ) -> Option<Established<Box<dyn Transport>>> {
        let context = Arc::clone(&self.context);
        let mut peer = self.peer.clone();
        let open = open_stream(&context, &mut peer, accepted, &self.handshake_permit);
        let result = self.before_deadline(open).await;
        self.peer = peer;
        match result {
            Ok((stream, address_permit)) => {
                Some(Established { stream, incoming: self.into_incoming(), address_permit })
            }
            Err(rejected) => {
                rejected.report(&self.peer, sessions);
                None
            }
        }
    }

    /// Cancels `establish` at the deadline, or if a newer connection takes the handshake permit.
    async fn before_deadline<T>(
        &self,
        establish: impl Future<Output = Result<T, Rejected>>,
    ) -> Result<T, Rejected> {
        tokio::select! {
            biased;
            () = self.handshake_permit.evicted() => Err(RejectReason::Evicted.into()),
            result = timeout_at(self.connect_by, establish) => match result {
                Ok(result) => result,
                Err(_) => Err(RejectReason::Timeout.into()),
            },
        }
    }

    fn into_incoming(self) -> Box<IncomingConnection> {
        let PendingConnection { context, peer, connect_by, handshake_permit } = self;
        Box::new(IncomingConnection {
            peer,
            max_packet_bytes: context.max_packet_bytes.get() as u32,
            connect_by,
            socket: None,
            evicted: Box::pin(async move { handshake_permit.evicted().await }),
        })
    }
}

/// Whether a proxy on another machine has forwarded the connection. Such a proxy can claim any
/// address, so the client does not count as local.
fn is_forwarded_from_remote(context: &ListenerContext, proxy: Option<SocketAddr>) -> bool {
    context.proxy && proxy.is_some_and(|proxy| !proxy.ip().is_loopback())
}

/// Reads the PROXY header, if the listener expects one. Returns the client's address from the
/// header, or `socket_address` if there is none.
async fn read_proxy_header(
    context: &ListenerContext,
    socket_address: Option<SocketAddr>,
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<Option<SocketAddr>, Rejected> {
    if !context.proxy {
        return Ok(socket_address);
    }
    // Clients of a UNIX socket have no address. The socket file's permissions decide who is
    // trusted.
    if socket_address.is_some_and(|address| !context.trusted.contains(address.ip())) {
        let error = io::Error::other("the proxy is not in listener.proxy_trusted_networks");
        return Err(Rejected::new(RejectReason::Proxy, error));
    }
    match proxy::read(stream).await {
        Ok(address) => Ok(address.map(canonical).or(socket_address)),
        Err(error) => Err(Rejected::new(RejectReason::Proxy, error)),
    }
}

/// Reads the PROXY header, applies the limits per address, and performs the TLS and WebSocket
/// handshakes. Updates `peer` after each step, so that a rejection is logged with what is known.
async fn open_stream(
    context: &ListenerContext,
    peer: &mut PeerInfo,
    accepted: Accepted,
    permit: &HandshakePermit,
) -> Result<(Box<dyn Transport>, Option<Box<AddressPermit>>), Rejected> {
    let mut stream = match accepted {
        Accepted::Unix(mut stream) => {
            peer.address = read_proxy_header(context, None, &mut stream).await?;
            let address_permit = context.limits.check_address(peer.address)?;
            return Ok((Box::new(stream), address_permit));
        }
        Accepted::Tcp(stream, _) => stream,
    };
    context.set_socket_options(&stream)?;
    peer.may_be_remote = is_forwarded_from_remote(context, peer.address);
    peer.address = read_proxy_header(context, peer.address, &mut stream).await?;
    // A trusted HTTP proxy sends the client's address with the upgrade request. In that case, the
    // limits per address can be applied only after the upgrade.
    let is_trusted = peer.address.is_some_and(|address| context.trusted.contains(address.ip()));
    let address_in_upgrade = is_trusted && context.ws.as_ref().is_some_and(|ws| ws.forwarded);
    let mut address_permit = None;
    if !address_in_upgrade {
        address_permit = context.limits.check_address(peer.address)?;
    }
    let stream: Box<dyn Transport> = match (&context.tls, &context.ws) {
        (Some(tls), ws) => {
            let stream = accept_tls(context, tls, peer, stream, permit).await?;
            match ws {
                Some(ws) => Box::new(accept_ws(context, ws, peer, stream).await?),
                None => Box::new(stream),
            }
        }
        (None, Some(ws)) => Box::new(accept_ws(context, ws, peer, stream).await?),
        // This cannot happen: plain TCP connections go to `serve_tcp`.
        (None, None) => return Err(RejectReason::Closed.into()),
    };
    if address_in_upgrade {
        address_permit = context.limits.check_address(peer.address)?;
    }
    Ok((stream, address_permit))
}

async fn accept_tls(
    context: &ListenerContext,
    tls: &ReloadableTls,
    peer: &mut PeerInfo,
    stream: TcpStream,
    permit: &HandshakePermit,
) -> Result<tls::Tls, Rejected> {
    let accepted =
        tls::accept(stream, tls.current(), &context.tls_permits, || permit.extend_grace()).await;
    let tls::CompletedHandshake { stream, peer: tls_peer, resumed } =
        accepted.map_err(|error| Rejected::new(tls::reject_reason(&error), error))?;
    context.id.kind().tls_handshake_completed(resumed);
    peer.tls = Some(Arc::new(tls_peer));
    Ok(stream)
}

async fn accept_ws<S: AsyncRead + AsyncWrite + Unpin>(
    context: &ListenerContext,
    config: &WsConfig,
    peer: &mut PeerInfo,
    stream: S,
) -> Result<Ws<S>, Rejected> {
    let max_packet_bytes = context.max_packet_bytes.get();
    let accepted =
        Ws::accept(stream, config, &context.trusted, peer.address, max_packet_bytes).await;
    let (ws, upgraded) = accepted.map_err(|error| Rejected::new(RejectReason::WebSocket, error))?;
    peer.address = upgraded.address;
    peer.may_be_remote |= upgraded.may_be_remote;
    peer.is_foreign_page = upgraded.is_foreign_page;
    Ok(ws)
}

/// Converts IPv4-mapped IPv6 addresses, which dual-stack sockets return, to IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

//! Limits the number of HTTP connections, and how long a client may take to send a request or to
//! read more of a response. At the connection limit, an older connection is closed to make space
//! for the new one, so that health and metrics are always available.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use parking_lot::Mutex;
use sluice_accounts::Role;
use sluice_limits::{self as limits, source_of};
use sluice_listener::{TlsServer, Transport, http_stream, poll_drain};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep_until};

/// How long an HTTP client may take to send its next request completely. Then the connection is
/// closed.
pub(crate) const ADMIN_REQUEST_MS: u64 = 30_000;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(ADMIN_REQUEST_MS);
/// How long a write may make no progress. A response body is not polled during that time, so an
/// event stream cannot notice that its token has expired. This must not be shorter than
/// [`REQUEST_TIMEOUT`], which is how often a connection checks its deadlines.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Accepts connections, and closes old ones if there are too many.
pub(crate) struct LimitedListener {
    listener: TcpListener,
    tls: Option<TlsServer>,
    connections: Arc<Connections>,
}

impl LimitedListener {
    pub(crate) fn new(listener: TcpListener, tls: Option<TlsServer>) -> LimitedListener {
        LimitedListener { listener, tls, connections: Arc::default() }
    }
}

impl Listener for LimitedListener {
    type Io = HttpConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (HttpConnection, SocketAddr) {
        let (stream, address) = Listener::accept(&mut self.listener).await;
        let proxied = Arc::default();
        let stream = http_stream(stream, self.tls.clone(), Arc::clone(&proxied));
        let (guard, evicted) = Connections::add(&self.connections, address.ip());
        let timer = Box::pin(sleep_until(guard.activity.deadline()));
        let evicted = Some(evicted);
        (HttpConnection { stream, proxied, timer, write_deadline: None, evicted, guard }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

// === limits ===

#[derive(Default)]
struct Connections {
    open: Mutex<Vec<OpenConnection>>,
}

struct OpenConnection {
    /// The remote IPv4 address, or the /64 network of the remote IPv6 address.
    source: IpAddr,
    activity: Arc<Activity>,
    /// The connection closes when this is dropped.
    _evict_on_drop: oneshot::Sender<()>,
}

/// Counts a connection towards the limits until the guard is dropped.
struct ConnectionGuard {
    connections: Arc<Connections>,
    activity: Arc<Activity>,
}

impl Connections {
    /// Adds a connection. If its address is at the limit, another connection from that address is
    /// evicted. Otherwise, if the node is at its limit, one from [`busiest_source`] is evicted.
    ///
    /// Idle connections are evicted first, and then the others in the order of [`Requester`]. Among
    /// equals, the oldest [`ActivityState::since`] goes first. A connection that has sent only part
    /// of a request counts as idle.
    ///
    /// The returned receiver resolves if the new connection is later evicted.
    fn add(connections: &Arc<Self>, address: IpAddr) -> (ConnectionGuard, oneshot::Receiver<()>) {
        let source = source_of(address);
        let (_evict_on_drop, evicted) = oneshot::channel();
        let activity = Arc::new(Activity::default());
        let mut open = connections.open.lock();
        let source_connections =
            open.iter().filter(|connection| connection.source == source).count();
        let source_is_full = source_connections >= limits::ADMIN_CONNECTIONS_PER_ADDRESS;
        if source_is_full || open.len() >= limits::ADMIN_CONNECTIONS {
            let evict_from = if source_is_full { Some(source) } else { busiest_source(&open) };
            let candidates = open
                .iter()
                .enumerate()
                .filter(|(_, connection)| Some(connection.source) == evict_from);
            let to_evict = candidates.min_by_key(|(_, connection)| {
                let state = connection.activity.get();
                (state.requester, state.requests, state.since)
            });
            if let Some((index, _)) = to_evict {
                open.swap_remove(index);
            }
        }
        open.push(OpenConnection { source, activity: Arc::clone(&activity), _evict_on_drop });
        (ConnectionGuard { connections: Arc::clone(connections), activity }, evicted)
    }
}

/// Returns the [`OpenConnection::source`] with the most connections that are idle or are handling
/// an anonymous request. Both kinds count the same, because anybody can keep connections busy with
/// logins. In a tie, returns the source of the connection with the oldest [`ActivityState::since`].
/// If all connections handle authenticated requests, viewers are evicted before administrators.
fn busiest_source(open: &[OpenConnection]) -> Option<IpAddr> {
    let mut counts = BTreeMap::<IpAddr, usize>::new();
    let is_anonymous =
        |connection: &&OpenConnection| connection.activity.get().requester == Requester::Anonymous;
    for connection in open.iter().filter(is_anonymous) {
        *counts.entry(connection.source).or_default() += 1;
    }
    let candidate = open.iter().min_by_key(|connection| {
        let state = connection.activity.get();
        (state.requester, Reverse(counts.get(&connection.source).copied()), state.since)
    });
    candidate.map(|connection| connection.source)
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.connections
            .open
            .lock()
            .retain(|connection| !Arc::ptr_eq(&connection.activity, &self.activity));
    }
}

/// What a connection is doing.
pub(crate) struct Activity(Mutex<ActivityState>);

#[derive(Clone, Copy)]
struct ActivityState {
    /// The number of complete requests that are being handled. A streaming response counts until
    /// it ends.
    requests: u32,
    /// When `requests` last changed.
    since: Instant,
    requester: Requester,
    /// The client may still be sending a body that was refused.
    must_drain: bool,
}

/// Who has sent the current request, in the order in which connections are evicted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Requester {
    /// There is no request, or it has no valid token.
    Anonymous,
    /// A tenant's account or key, in any role.
    Tenant,
    Viewer,
    Administrator,
}

impl Default for Activity {
    fn default() -> Self {
        let since = Instant::now();
        Self(Mutex::new(ActivityState {
            requests: 0,
            since,
            requester: Requester::Anonymous,
            must_drain: false,
        }))
    }
}

impl Activity {
    fn get(&self) -> ActivityState {
        *self.0.lock()
    }

    fn update_requests(&self, update: impl FnOnce(u32) -> u32) {
        let mut state = self.0.lock();
        state.requests = update(state.requests);
        state.since = Instant::now();
        if state.requests == 0 {
            state.requester = Requester::Anonymous;
        }
    }

    /// The time at which an idle connection times out. While a request is being handled, the
    /// connection does not time out, and this returns the time at which to check again.
    fn deadline(&self) -> Instant {
        let ActivityState { requests, since, .. } = self.get();
        if requests > 0 { Instant::now() + REQUEST_TIMEOUT } else { since + REQUEST_TIMEOUT }
    }
}

/// Held while a complete request is being handled.
pub(crate) struct RequestGuard(Arc<Activity>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.update_requests(|requests| requests - 1);
    }
}

/// The connection on which a request arrived, and its remote address.
#[derive(Clone)]
pub(crate) struct ConnectionInfo {
    pub(super) address: SocketAddr,
    proxied: Arc<OnceLock<IpAddr>>,
    activity: Arc<Activity>,
}

impl ConnectionInfo {
    /// Anybody can send such a header.
    pub(super) fn address_in_proxy_header(&self) -> Option<IpAddr> {
        self.proxied.get().copied()
    }

    /// Counts a complete request as being handled, until the guard is dropped.
    pub(crate) fn start_request(&self) -> RequestGuard {
        self.activity.update_requests(|requests| requests + 1);
        RequestGuard(Arc::clone(&self.activity))
    }

    /// Discards the client's remaining input after the response, within [`REQUEST_TIMEOUT`].
    pub(crate) fn drain_before_closing(&self) {
        self.activity.0.lock().must_drain = true;
    }

    /// Marks the current request as authenticated. Until the request ends, a connection from
    /// another address can evict this one only if all connections are marked in this way.
    pub(crate) fn mark_authenticated(&self, role: Role, has_tenant: bool) {
        let mut state = self.activity.0.lock();
        if state.requests > 0 {
            state.requester = match role {
                Role::Viewer | Role::Administrator if has_tenant => Requester::Tenant,
                Role::Viewer => Requester::Viewer,
                Role::Administrator => Requester::Administrator,
            };
        }
    }
}

impl Connected<IncomingStream<'_, LimitedListener>> for ConnectionInfo {
    fn connect_info(stream: IncomingStream<'_, LimitedListener>) -> Self {
        let activity = Arc::clone(&stream.io().guard.activity);
        Self { address: *stream.remote_addr(), proxied: Arc::clone(&stream.io().proxied), activity }
    }
}

// === streams ===

/// A stream that fails if the connection has to be closed for a new one, or if the next complete
/// request does not arrive within [`REQUEST_TIMEOUT`], even if parts of it keep arriving. The time
/// starts when the connection is accepted, and again after each response. The stream also fails if
/// a write makes no progress for [`WRITE_TIMEOUT`].
pub(crate) struct HttpConnection {
    stream: Box<dyn Transport>,
    /// The address in a PROXY header, once `stream` has read it.
    proxied: Arc<OnceLock<IpAddr>>,
    timer: Pin<Box<Sleep>>,
    /// When the pending write times out. `None` if no write is pending.
    write_deadline: Option<Instant>,
    /// Resolves when the connection has to close to make space for a new one. `None` after that.
    evicted: Option<oneshot::Receiver<()>>,
    guard: ConnectionGuard,
}

impl HttpConnection {
    /// Replaces a pending `result` with an error if the connection was evicted or has timed out.
    fn check_limits<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            return result;
        }
        let may_stay_open =
            |evicted: &mut oneshot::Receiver<()>| Pin::new(evicted).poll(cx).is_pending();
        if !self.evicted.as_mut().is_some_and(may_stay_open) {
            self.evicted = None;
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        while self.timer.as_mut().poll(cx).is_ready() {
            let deadline = self.guard.activity.deadline();
            let deadline = self.write_deadline.map_or(deadline, |write| write.min(deadline));
            if deadline <= Instant::now() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.timer.as_mut().reset(deadline);
        }
        Poll::Pending
    }

    /// Like [`Self::check_limits`], for the `result` of a write, flush or shutdown.
    fn check_write<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.write_deadline = None;
        } else if self.write_deadline.is_none() {
            self.write_deadline = Some(Instant::now() + WRITE_TIMEOUT);
        }
        self.check_limits(cx, result)
    }
}

impl AsyncRead for HttpConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.check_limits(cx, result)
    }
}

impl AsyncWrite for HttpConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.check_write(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.check_write(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.check_write(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut result = Pin::new(&mut self.stream).poll_shutdown(cx);
        if result.is_ready() && self.guard.activity.get().must_drain {
            result = poll_drain(&mut self.stream, cx);
        }
        self.check_write(cx, result)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn info(address: SocketAddr, activity: &Arc<Activity>) -> ConnectionInfo {
        ConnectionInfo { address, proxied: Arc::default(), activity: Arc::clone(activity) }
    }

    struct Client {
        info: ConnectionInfo,
        evicted: oneshot::Receiver<()>,
        _guard: ConnectionGuard,
    }

    impl Client {
        /// Connects from 10.0.0.`host`, later than all previous clients.
        async fn connect(connections: &Arc<Connections>, host: usize) -> Client {
            tokio::time::advance(Duration::from_millis(1)).await;
            let address = SocketAddr::from(([10, 0, 0, host as u8], 1));
            let (guard, evicted) = Connections::add(connections, address.ip());
            let info = info(address, &guard.activity);
            Client { info, evicted, _guard: guard }
        }

        fn is_open(&mut self) -> bool {
            self.evicted.try_recv() == Err(TryRecvError::Empty)
        }
    }

    /// Opens `connections` connections, spread over `addresses` addresses. Each has an anonymous
    /// request that never ends, like a login that waits for its password check.
    async fn flood(
        registry: &Arc<Connections>,
        addresses: usize,
        connections: usize,
    ) -> Vec<(RequestGuard, Client)> {
        let mut logins = Vec::new();
        for number in 0..connections {
            let client = Client::connect(registry, 1 + number % addresses).await;
            logins.push((client.info.start_request(), client));
        }
        logins
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_logins_do_not_evict_a_new_connection_of_another_address() {
        const LIMIT: usize = limits::ADMIN_CONNECTIONS;
        // With `LIMIT` addresses, each has one connection, so the oldest connection is evicted. In
        // that case, the second flood must be too short to make the health check the oldest.
        for (addresses, later_logins) in [(16, 2 * LIMIT), (LIMIT, LIMIT / 2)] {
            let connections = Arc::new(Connections::default());
            let _earlier = flood(&connections, addresses, LIMIT).await;
            let mut health_check = Client::connect(&connections, 0).await;
            let _later = flood(&connections, addresses, later_logins).await;
            assert!(health_check.is_open(), "{addresses} addresses");
            assert_eq!(connections.open.lock().len(), LIMIT);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_authenticated_request_is_protected_until_it_ends() {
        const LIMIT: usize = limits::ADMIN_CONNECTIONS;
        for addresses in [1, 16, LIMIT] {
            let connections = Arc::new(Connections::default());
            // A long download. The flood also comes from its address.
            let mut download = Client::connect(&connections, 1).await;
            let request = download.info.start_request();
            download.info.mark_authenticated(Role::Viewer, false);
            let _earlier = flood(&connections, addresses, 2 * LIMIT).await;
            assert!(download.is_open(), "{addresses} addresses");
            drop(request);
            let _later = flood(&connections, addresses, 2 * LIMIT).await;
            assert!(!download.is_open(), "{addresses} addresses");
        }
    }

    /// A stream that nobody reads is not polled, so it cannot notice that its token has expired.
    #[tokio::test(start_paused = true)]
    async fn a_response_fails_if_the_client_stops_reading_but_not_if_it_is_slow() {
        const HOUR: Duration = Duration::from_secs(3600);
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _remote = TcpStream::connect(socket.local_addr().unwrap()).await.unwrap();
        let (mut connection, address) = LimitedListener::new(socket, None).accept().await;
        // Unlike a socket, this stream buffers exactly one byte.
        let (stream, mut client) = tokio::io::duplex(1);
        connection.stream = Box::new(stream);
        let info = info(address, &connection.guard.activity);
        let _request = info.start_request();

        let read_slowly = async {
            for _ in 0..5 {
                tokio::time::sleep(Duration::from_secs(50)).await;
                client.read_u8().await?;
            }
            Ok::<(), io::Error>(())
        };
        tokio::try_join!(connection.write_all(b"12345"), read_slowly).unwrap();

        // A response may pause for any time while it has nothing to send.
        let read = tokio::time::timeout(HOUR, connection.read_u8()).await;
        assert!(read.is_err(), "the connection has failed: {read:?}");

        let written = tokio::time::timeout(HOUR, connection.write_all(b"12345")).await;
        let error = written.expect("the write ends").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_stays_open_until_its_last_request_has_ended() {
        let activity = Arc::new(Activity::default());
        let connection = info(([127, 0, 0, 1], 1).into(), &activity);
        let (request, stream) = (connection.start_request(), connection.start_request());
        drop(request);
        tokio::time::advance(2 * REQUEST_TIMEOUT).await;
        assert_eq!(activity.deadline(), Instant::now() + REQUEST_TIMEOUT);
        drop(stream);
        tokio::time::advance(REQUEST_TIMEOUT).await;
        assert_eq!(activity.deadline(), Instant::now());
    }
}

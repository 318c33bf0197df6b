//! Reuses connections, and closes idle ones on demand.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use sluice_telemetry::task;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::error::RequestError;
use super::route::Route;
use crate::IDLE_TIMEOUT;

/// How long a new connection waits for its response before the older ones are closed, unless the
/// server is known to serve several connections at once.
const HAND_OVER_DELAY: Duration = Duration::from_millis(50);
/// A connection never becomes ready again if the server has not read its whole last request.
const READY_TIMEOUT: Duration = Duration::from_millis(500);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The servers in use, by host and port.
static SERVERS: LazyLock<Mutex<HashMap<String, Weak<Mutex<Server>>>>> =
    LazyLock::new(Mutex::default);

/// The state that all pools for one host and port share.
#[derive(Default)]
struct Server {
    /// The idle connections of each pool, oldest first.
    idle: HashMap<u64, Vec<(Instant, PooledConnection)>>,
    /// The last ID of a pool or a connection. A connection gets its ID with its first response.
    last_id: u64,
    /// Connections up to this ID are not reused.
    last_retired_id: u64,
    last_answered_id: u64,
    /// Whether the server has gone back to a connection after answering another one.
    is_concurrent: bool,
}

pub(super) struct PooledConnection {
    id: u64,
    sender: SendRequest<Full<Bytes>>,
    io_task: JoinHandle<()>,
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        self.io_task.abort();
    }
}

/// The connections of one client to one server.
pub(super) struct Pool {
    id: u64,
    route: Route,
    server: Arc<Mutex<Server>>,
    max_idle: usize,
    request_timeout: Duration,
}

type Answered = (Response<Incoming>, PooledConnection);

impl Pool {
    pub(super) fn new(route: Route, max_idle: usize, request_timeout: Duration) -> Self {
        let mut servers = SERVERS.lock();
        servers.retain(|_, server| server.strong_count() > 0);
        let entry = servers.entry(route.origin().host_and_port()).or_default();
        let server = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&server);
        let id = server.lock().new_id();
        Self { id, route, server, max_idle, request_timeout }
    }

    pub(super) fn route(&self) -> &Route {
        &self.route
    }

    /// Pass the connection to [`Pool::release`] after reading the whole response.
    pub(super) async fn send(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Answered, RequestError> {
        // The server may close an idle connection at any time. If a reused connection fails before
        // the response arrives, send the request again, but only once and on a new connection: the
        // request itself may have caused the failure.
        if let Some(mut connection) = self.take_idle()
            && let Ok(Ok(())) = timeout(READY_TIMEOUT, connection.sender.ready()).await
            && let Ok(response) = connection.sender.send_request(request.clone()).await
        {
            let mut server = self.server.lock();
            server.is_concurrent |= server.last_answered_id != connection.id;
            server.last_answered_id = connection.id;
            return Ok((response, connection));
        }
        tokio::select! {
            biased;
            answered = self.send_on_new_connection(request) => answered,
            never = self.hand_over() => match never {},
        }
    }

    pub(super) fn release(&self, connection: PooledConnection) {
        let mut server = self.server.lock();
        let is_retired = connection.id <= server.last_retired_id;
        let idle = server.idle.entry(self.id).or_default();
        if !is_retired && idle.len() < self.max_idle {
            idle.push((Instant::now(), connection));
        }
    }

    /// Closes the server's idle connections now, and its busy ones after their response.
    pub(super) fn retire_connections(&self) {
        let mut server = self.server.lock();
        server.idle.clear();
        server.last_retired_id = server.last_id;
        server.is_concurrent = false;
    }

    fn take_idle(&self) -> Option<PooledConnection> {
        let mut server = self.server.lock();
        server.close_expired();
        let idle = server.idle.get_mut(&self.id)?;
        std::iter::from_fn(|| idle.pop())
            .map(|(_, open)| open)
            .find(|open| !open.sender.is_closed())
    }

    async fn send_on_new_connection(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Answered, RequestError> {
        let stream = self.route.connect().await?;
        let (sender, io) = http1::handshake(TokioIo::new(stream)).await?;
        let server = Arc::downgrade(&self.server);
        let io_task = task::spawn("HTTP client connection", async move {
            let mut io = std::pin::pin!(io);
            // The sender reports the errors of the connection.
            while timeout(EXPIRY_INTERVAL, &mut io).await.is_err()
                && let Some(server) = server.upgrade()
            {
                server.lock().close_expired();
            }
        });
        let mut connection = PooledConnection { id: 0, sender, io_task };
        let response = connection.sender.send_request(request).await?;
        let mut server = self.server.lock();
        connection.id = server.new_id();
        server.last_answered_id = connection.id;
        Ok((response, connection))
    }

    /// Frees the server's threads for a new connection. The connections that occupy them may belong
    /// to another client of this process.
    async fn hand_over(&self) -> Infallible {
        let started = Instant::now();
        loop {
            sleep(HAND_OVER_DELAY).await;
            // Even a concurrent server can have fewer threads than there are connections.
            let is_concurrent = self.server.lock().is_concurrent;
            if !is_concurrent || started.elapsed() >= self.request_timeout / 4 {
                self.retire_connections();
            }
        }
    }

    #[cfg(test)]
    pub(super) fn assume_concurrent_server(&self) {
        self.server.lock().is_concurrent = true;
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.server.lock().idle.remove(&self.id);
    }
}

impl Server {
    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn close_expired(&mut self) {
        for idle in self.idle.values_mut() {
            let expired = idle.partition_point(|(since, _)| since.elapsed() >= IDLE_TIMEOUT);
            idle.drain(..expired);
        }
    }
}

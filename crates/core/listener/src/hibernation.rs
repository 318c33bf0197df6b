//! Lets idle TCP connections *hibernate*: wait without a session task (docs/decisions/029).
//!
//! One *hibernation task* watches the sockets of all hibernating connections. A connection gets a
//! new session task when its client sends something, or when another task closes the connection or
//! takes over its session. Writing to the client does not need the session task.
//!
//! While messages arrive steadily, the log thread *polls* these sockets instead, just before each
//! sync, and handles most packets itself. Active connections then hibernate too
//! (docs/decisions/031).

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mio::event::Event;
use mio::unix::SourceFd;
use mio::{Events, Token};
use parking_lot::Mutex;
use sluice_session::AcceptedClient;
use sluice_storage::AppendSource;
use sluice_telemetry::{metrics, task};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::limits::{AddressPermit, ConnectionPermit};
use crate::tcp_socket::{Scheduler, TcpHalf};

/// How many connections are resumed before other tasks get a turn.
const EVENTS_PER_POLL: usize = 256;
/// How long the log thread serves connections in one poll. The remaining ones get session tasks.
const POLL_BUDGET: Duration = Duration::from_micros(500);
/// The log thread reads at most this much from a socket. If a read fills the buffer, the connection
/// gets a session task.
const POLLED_READ_BYTES: usize = 4096;
/// If the log does not poll for this long, its disk has stalled, and the hibernation task watches
/// the sockets again. This is longer than the longest `storage.embedded.group-commit-ms`.
const STALL_TIMEOUT: Duration = Duration::from_millis(25);

/// A plain TCP connection after its CONNACK.
pub(crate) struct TcpConnection {
    pub(crate) client: AcceptedClient<TcpHalf<Hibernation>>,
    /// Released when the connection has closed.
    pub(crate) permits: (Option<Box<AddressPermit>>, ConnectionPermit),
}

/// The hibernating connections of one listener.
pub(crate) struct Hibernation {
    /// Indexed by file descriptor.
    connections: Mutex<Vec<Option<Box<TcpConnection>>>>,
    /// The sockets of `connections`. The token of a socket is its file descriptor.
    sockets: mio::Registry,
    /// Locked while events are fetched and handled. Otherwise, the hibernation task could fetch an
    /// event for a connection that the log thread has taken out of `connections`, and lose it.
    poller: Mutex<HibernationPoller>,
    log_is_polling: AtomicBool,
    /// Notified when the log starts or stops polling.
    polling_changed: Notify,
    /// Needed to spawn session and writer tasks from threads outside the runtime.
    runtime: Handle,
}

struct HibernationPoller {
    poll: mio::Poll,
    events: Events,
    /// When the sockets were last polled.
    polled_at: Instant,
    /// Used only by the log thread.
    read_buffer: [u8; POLLED_READ_BYTES],
}

impl HibernationPoller {
    /// Fetches up to [`EVENTS_PER_POLL`] events without waiting. Returns `false` if more may
    /// remain.
    fn fetch_events(&mut self) -> bool {
        self.polled_at = Instant::now();
        // This fails only if a signal interrupts it.
        let polled = self.poll.poll(&mut self.events, Some(Duration::ZERO));
        polled.is_ok() && self.events.iter().count() < EVENTS_PER_POLL
    }
}

impl Hibernation {
    /// Starts the task that watches the sockets. It runs as long as the runtime, because
    /// connections outlive their listener during a shutdown.
    pub(crate) fn start() -> io::Result<Arc<Self>> {
        let poll = mio::Poll::new()?;
        let events = Events::with_capacity(EVENTS_PER_POLL);
        let hibernation = Arc::new(Self {
            connections: Mutex::default(),
            sockets: poll.registry().try_clone()?,
            poller: Mutex::new(HibernationPoller {
                poll,
                events,
                polled_at: Instant::now(),
                read_buffer: [0; POLLED_READ_BYTES],
            }),
            log_is_polling: AtomicBool::new(false),
            polling_changed: Notify::new(),
            runtime: Handle::current(),
        });
        task::spawn_essential("hibernation", Arc::clone(&hibernation).run());
        Ok(hibernation)
    }

    /// Watches the sockets whenever the log does not poll them.
    async fn run(self: Arc<Self>) {
        loop {
            let changed = self.polling_changed.notified();
            if self.log_is_polling.load(Ordering::Relaxed) {
                drop(timeout(STALL_TIMEOUT, changed).await);
                let poller = self.poller.try_lock();
                if poller.is_some_and(|poller| poller.polled_at.elapsed() >= STALL_TIMEOUT) {
                    self.polling_stopped();
                }
                continue;
            }
            tokio::select! {
                () = changed => {}
                Err(error) = self.watch_sockets() => {
                    tracing::debug!(%error, "cannot watch hibernating connections; will retry");
                    self.resume_readable();
                    sleep(STALL_TIMEOUT).await;
                }
            }
        }
    }

    /// Resumes connections when their sockets become readable. Cancel safe: yes.
    async fn watch_sockets(self: &Arc<Self>) -> io::Result<Infallible> {
        let fd = self.sockets.as_raw_fd();
        // SAFETY: `self` keeps the descriptor open, and outlives the registration.
        #[expect(unsafe_code, reason = "Tokio has no safe way to register a descriptor")]
        let sockets = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
        loop {
            let mut readiness = sockets.readable().await?;
            if self.resume_readable() {
                readiness.clear_ready();
            }
            tokio::task::yield_now().await;
        }
    }

    /// Resumes up to [`EVENTS_PER_POLL`] connections. Returns whether no others are readable.
    fn resume_readable(self: &Arc<Self>) -> bool {
        let mut poller = self.poller.lock();
        let is_drained = poller.fetch_events();
        for event in &poller.events {
            self.resume(event.token().0 as RawFd);
        }
        is_drained
    }

    /// Takes the event's connection out of `connections`, if the log thread may read its socket.
    /// Otherwise, resumes the connection.
    fn take_for_polling(self: &Arc<Self>, event: &Event) -> Option<Box<TcpConnection>> {
        let connection = self.take(event.token().0 as RawFd)?;
        // If the client has closed the socket, a single read would return the data but not the EOF,
        // and no further event would follow.
        if event.is_read_closed() || event.is_error() || !connection.client.allows_polled_read() {
            connection.client.prevent_polling();
            self.end_hibernation(connection);
            return None;
        }
        Some(connection)
    }

    /// Reads once from the connection, and handles the packets on this thread, as far as possible.
    fn read_and_serve(
        self: &Arc<Self>,
        mut connection: Box<TcpConnection>,
        buffer: &mut [u8; POLLED_READ_BYTES],
    ) {
        let client = &mut connection.client;
        let result = client.read.try_read(buffer);
        metrics::POLLED_READS.inc();
        let is_drained = !matches!(result, Ok(POLLED_READ_BYTES));
        client.add_received(result.map(|bytes| &buffer[..bytes]));
        if !is_drained {
            client.prevent_polling();
        }
        if is_drained && client.serve_without_task() {
            self.continue_hibernation(connection);
        } else {
            self.end_hibernation(connection);
        }
    }

    /// Puts a polled connection back into the list, or starts a session task if it needs one.
    fn continue_hibernation(self: &Arc<Self>, mut connection: Box<TcpConnection>) {
        let log_is_polling = true;
        let index = connection.client.read.as_fd().as_raw_fd() as usize;
        let waker = connection.client.read.resume_waker();
        // The lock makes `resume` wait until the connection is back in the list.
        let mut connections = self.connections.lock();
        if connection.client.prepare_hibernation(&waker, log_is_polling) {
            connections[index] = Some(connection);
            return;
        }
        drop(connections);
        self.end_hibernation(connection);
    }

    /// Hibernates the connection if possible, and starts a session task for it otherwise.
    pub(crate) fn hibernate_or_serve(self: &Arc<Self>, mut connection: Box<TcpConnection>) {
        let client = &mut connection.client;
        client.read.deregister();
        let fd = client.read.as_fd().as_raw_fd();
        let index = fd as usize;
        let waker = client.read.resume_waker();
        // The lock makes `resume` wait until the connection is in the list.
        let mut connections = self.connections.lock();
        if client.prepare_hibernation(&waker, self.log_is_polling.load(Ordering::Relaxed)) {
            match self.sockets.register(&mut SourceFd(&fd), Token(index), mio::Interest::READABLE) {
                Ok(()) => {
                    if connections.len() <= index {
                        connections.resize_with(index + 1, || None);
                    }
                    connections[index] = Some(connection);
                    return;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot hibernate a connection");
                    client.postpone_hibernation();
                }
            }
        }
        drop(connections);
        self.start_session_task(connection);
    }

    fn take(&self, fd: RawFd) -> Option<Box<TcpConnection>> {
        self.connections.lock().get_mut(fd as usize).and_then(Option::take)
    }

    fn end_hibernation(self: &Arc<Self>, connection: Box<TcpConnection>) {
        let fd = connection.client.read.as_fd().as_raw_fd();
        // This cannot fail, because the socket is open and registered.
        drop(self.sockets.deregister(&mut SourceFd(&fd)));
        self.start_session_task(connection);
    }

    fn start_session_task(self: &Arc<Self>, mut connection: Box<TcpConnection>) {
        let hibernation = Arc::clone(self);
        task::spawn_on(&self.runtime, "session", async move {
            match connection.client.serve_until_hibernation(&hibernation.log_is_polling).await {
                Ok(()) => hibernation.hibernate_or_serve(connection),
                Err(end) => Box::pin(connection.client.finish(end, connection.permits)).await,
            }
        });
    }
}

impl Scheduler for Hibernation {
    fn runtime(&self) -> &Handle {
        &self.runtime
    }

    fn resume(self: &Arc<Self>, fd: RawFd) {
        if let Some(connection) = self.take(fd) {
            self.end_hibernation(connection);
        }
    }
}

impl AppendSource for Hibernation {
    fn poll(self: Arc<Self>) -> bool {
        // Tasks that are spawned from here must not run on the log thread's own runtime.
        let _runtime = self.runtime.enter();
        let mut poller = self.poller.lock();
        if !self.log_is_polling.swap(true, Ordering::Relaxed) {
            self.polling_changed.notify_one();
        }
        if !poller.fetch_events() {
            // Let the hibernation task fetch the rest of the burst.
            self.polling_stopped();
        }
        let deadline = poller.polled_at + POLL_BUDGET;
        let HibernationPoller { events, read_buffer, .. } = &mut *poller;
        for event in events.iter() {
            if Instant::now() > deadline {
                self.resume(event.token().0 as RawFd);
            } else if let Some(connection) = self.take_for_polling(event) {
                task::catch_sync_panic("session", || self.read_and_serve(connection, read_buffer));
            }
        }
        Instant::now() <= deadline
    }

    fn polling_stopped(&self) {
        self.log_is_polling.store(false, Ordering::Relaxed);
        self.polling_changed.notify_one();
    }
}

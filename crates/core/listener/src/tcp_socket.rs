//! The socket of a plain TCP connection, shared by its session task, its writer task, and threads
//! that write to it directly.
//!
//! Unlike Tokio's `TcpStream`, it is registered with the runtime only while a task needs it, so an
//! idle connection without a task (see `hibernation`) uses no memory for the registration.

use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker, ready};

use parking_lot::Mutex;
use sluice_delivery::{self as delivery, Outbox, OutboxOwner, Socket};
use sluice_telemetry::task;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::task::coop;

/// Starts the tasks of a connection that has none. It is a type parameter, because a trait object
/// would enlarge every socket.
pub(crate) trait Scheduler: Send + Sync + 'static {
    /// The runtime for writer tasks, which threads outside the runtime can start.
    fn runtime(&self) -> &Handle;

    /// Starts a session task for the connection, if it is hibernating.
    fn resume(self: &Arc<Self>, fd: RawFd);
}

pub(crate) struct TcpSocket<S: Scheduler> {
    /// A socket can be registered only once, so both halves share the registration.
    registration: Mutex<Option<Arc<AsyncFd<RawFd>>>>,
    stream: TcpStream,
    scheduler: Arc<S>,
}

impl<S: Scheduler> TcpSocket<S> {
    /// `stream` must be non-blocking.
    pub(crate) fn new(stream: TcpStream, scheduler: Arc<S>) -> Arc<Self> {
        Arc::new(Self { registration: Mutex::default(), stream, scheduler })
    }

    /// Returns a handle to use as the read half or as the write half. At most one handle may read,
    /// and at most one may write.
    pub(crate) fn half(self: &Arc<Self>) -> TcpHalf<S> {
        TcpHalf { registration: None, socket: Arc::clone(self) }
    }

    fn register(&self) -> io::Result<Arc<AsyncFd<RawFd>>> {
        let mut shared = self.registration.lock();
        if let Some(registration) = &*shared {
            return Ok(Arc::clone(registration));
        }
        // SAFETY: only this socket and its halves hold the registration. The halves keep `stream`
        // open, and the last of them drops the registration.
        #[expect(unsafe_code, reason = "Tokio has no safe way to register a descriptor")]
        let registration = Arc::new(unsafe { AsyncFd::register(self.stream.as_raw_fd()) }?);
        Ok(Arc::clone(shared.insert(registration)))
    }

    fn try_read(&self, buf: &mut ReadBuf<'_>) -> io::Result<usize> {
        let bytes = (&self.stream).read(buf.initialize_unfilled())?;
        buf.advance(bytes);
        Ok(bytes)
    }
}

impl<S: Scheduler> Socket for TcpSocket<S> {
    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        // `write` calls `send`, which uses 10 % less CPU time than `writev` (docs/performance.md).
        match slices {
            [slice] => (&self.stream).write(slice),
            _ => (&self.stream).write_vectored(slices),
        }
    }

    fn start_writer(self: Arc<Self>, outbox: Arc<Outbox>, owner: Weak<dyn OutboxOwner>) {
        let write = delivery::write(outbox, self.half(), owner);
        task::spawn_on(self.scheduler.runtime(), "writer", write);
    }
}

impl<S: Scheduler> Wake for TcpSocket<S> {
    fn wake(self: Arc<Self>) {
        self.scheduler.resume(self.stream.as_raw_fd());
    }
}

/// The read or write half of a socket. It registers the socket the first time it has to wait.
pub(crate) struct TcpHalf<S: Scheduler> {
    registration: Option<Arc<AsyncFd<RawFd>>>,
    socket: Arc<TcpSocket<S>>,
}

impl<S: Scheduler> TcpHalf<S> {
    /// Deregisters the socket, unless the other half is using the registration.
    pub(crate) fn deregister(&mut self) {
        if self.registration.take().is_some() {
            let mut shared = self.socket.registration.lock();
            drop(shared.take_if(|registration| Arc::strong_count(registration) == 1));
        }
    }

    /// Reads without waiting, and without registering the socket.
    pub(crate) fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&self.socket.stream).read(buffer)
    }

    /// A waker that resumes the connection if it is hibernating. It keeps the socket open.
    pub(crate) fn resume_waker(&self) -> Waker {
        Waker::from(Arc::clone(&self.socket))
    }

    /// Tries an operation on an unregistered socket. If it would block, this registers the socket
    /// and returns `None`.
    fn try_or_register(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(&TcpSocket<S>) -> io::Result<usize>,
    ) -> Poll<io::Result<Option<usize>>> {
        // A socket that never blocks must not keep other tasks from running.
        ready!(coop::poll_proceed(cx)).made_progress();
        match operation(&self.socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                // If registering fails, shut the socket down, so that the task that uses the other
                // half ends, too.
                let shut_down = |_: &io::Error| drop(self.socket.stream.shutdown(Shutdown::Both));
                self.registration = Some(self.socket.register().inspect_err(shut_down)?);
                Poll::Ready(Ok(None))
            }
            result => Poll::Ready(result.map(Some)),
        }
    }
}

impl<S: Scheduler> Drop for TcpHalf<S> {
    fn drop(&mut self) {
        self.deregister();
    }
}

impl<S: Scheduler> AsFd for TcpHalf<S> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.stream.as_fd()
    }
}

impl<S: Scheduler> AsyncRead for TcpHalf<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let Some(registration) = &self.registration else {
                match ready!(self.try_or_register(cx, |socket| socket.try_read(buf)))? {
                    Some(_) => return Poll::Ready(Ok(())),
                    None => continue,
                }
            };
            let mut readiness = ready!(registration.poll_read_ready(cx))?;
            if let Ok(bytes) = readiness.try_io(|_| self.socket.try_read(buf)) {
                // A short read has drained the socket, so the next one would block.
                if bytes? > 0 && buf.remaining() > 0 {
                    readiness.clear_ready();
                }
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: Scheduler> AsyncWrite for TcpHalf<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            let Some(registration) = &self.registration else {
                match ready!(self.try_or_register(cx, |socket| socket.try_write(slices)))? {
                    Some(bytes) => return Poll::Ready(Ok(bytes)),
                    None => continue,
                }
            };
            let mut readiness = ready!(registration.poll_write_ready(cx))?;
            if let Ok(written) = readiness.try_io(|_| self.socket.try_write(slices)) {
                return Poll::Ready(written);
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket.stream.shutdown(Shutdown::Write))
    }
}

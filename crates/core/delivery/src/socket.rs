//! Writes to the socket without a writer task. Most messages fit into the kernel's send buffer, so
//! whoever adds them to the outbox can write them at once. The outbox starts a writer task for the
//! rest, and for other work such as reading the queue or closing the connection.

use std::io::{self, IoSlice};
use std::sync::{Arc, Weak};

use super::Outbox;

/// A connection's write half. Any task can write to it.
pub trait Socket: Send + Sync {
    /// Writes as much as fits without blocking. Returns `WouldBlock` if nothing fits.
    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize>;

    /// Starts a task that runs [`write`](super::write) on this socket. May be called from any
    /// thread.
    fn start_writer(self: Arc<Self>, outbox: Arc<Outbox>, owner: Weak<dyn OutboxOwner>);
}

/// The connection that an outbox belongs to.
pub trait OutboxOwner: Send + Sync {
    /// Called when a closed outbox has written its contents, or has failed to write them.
    fn write_side_ended(&self);
}

/// Decides who writes to the socket: the writer task, or whoever adds bytes to the outbox.
#[derive(Default)]
pub(super) struct WriterState {
    /// Set if the outbox can write to the socket directly, and start writer tasks for it.
    direct: Option<(Arc<dyn Socket>, Weak<dyn OutboxOwner>)>,
    /// The writer task has taken the buffer and is writing it.
    writing: bool,
    /// No writer task is running.
    stopped: bool,
    /// The write side has ended, and no writer task will start again.
    closed: bool,
}

impl WriterState {
    pub(super) fn attach(&mut self, socket: Arc<dyn Socket>, owner: Weak<dyn OutboxOwner>) {
        self.direct = Some((socket, owner));
        self.stopped = true;
    }

    /// The socket, if the caller may write to it directly.
    pub(super) fn idle_socket(&self) -> Option<&dyn Socket> {
        self.direct.as_ref().filter(|_| !self.writing).map(|(socket, _)| &**socket)
    }

    pub(super) fn is_writing(&self) -> bool {
        self.writing
    }

    pub(super) fn set_writing(&mut self, writing: bool) {
        self.writing = writing;
    }

    /// Returns whether the writer task must end. It does so only if another one can be started.
    pub(super) fn stop_if(&mut self, is_idle: bool) -> bool {
        self.stopped = is_idle && self.direct.is_some();
        self.stopped
    }

    /// Starts a writer task if none is running. Returns `false` if the caller must wake one instead.
    pub(super) fn restart(&mut self, outbox: &Weak<Outbox>) -> bool {
        let was_stopped = std::mem::take(&mut self.stopped);
        let Some((socket, owner)) = self.direct.as_ref().filter(|_| was_stopped) else {
            return false;
        };
        if let Some(outbox) = outbox.upgrade() {
            Arc::clone(socket).start_writer(outbox, Weak::clone(owner));
        }
        true
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
        self.direct = None;
    }
}

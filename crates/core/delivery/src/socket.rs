//! Writes to the socket without a writer task. Most messages fit into the kernel's send buffer, so
//! whoever adds them to the outbox can write them at once. The outbox starts a writer task for the
//! rest, and for other work such as reading the queue or closing the connection.

use std::io::{self, IoSlice};
use std::sync::{Arc, Weak};

use sluice_telemetry::metrics;

use super::Outbox;
use super::out_buffer::OutBuffer;
use super::write_state::WriteState;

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

/// A socket that the outbox writes to directly.
pub(super) struct DirectSocket {
    pub(super) socket: Arc<dyn Socket>,
    pub(super) owner: Weak<dyn OutboxOwner>,
}

impl DirectSocket {
    pub(super) fn start_writer(&self, outbox: &Weak<Outbox>) {
        if let Some(outbox) = outbox.upgrade() {
            Arc::clone(&self.socket).start_writer(outbox, Weak::clone(&self.owner));
        }
    }
}

impl WriteState {
    /// Writes as much as the socket accepts at once. The rest, and any error, is left to the writer
    /// task. Returns `true` if tasks waiting for buffer space should be woken.
    pub(super) fn write_now(&mut self) -> bool {
        let mut should_wake = false;
        while let Some((socket, out)) = self.direct_output() {
            let written = if let Some(slice) = out.only_slice() {
                socket.try_write(&[IoSlice::new(slice)])
            } else {
                let (slices, count) = out.slices();
                socket.try_write(&slices[..count])
            };
            let Ok(written @ 1..) = written else {
                self.socket_is_full = true;
                break;
            };
            should_wake |= self.advance_output(written);
        }
        should_wake
    }

    /// The socket and the unsent bytes, if there are any and the caller may write them directly.
    fn direct_output(&self) -> Option<(&dyn Socket, &OutBuffer)> {
        if self.writing || self.closing {
            return None;
        }
        let out = self.out.as_deref().filter(|out| !out.is_empty())?;
        Some((&*self.socket.as_ref()?.socket, out))
    }

    /// Removes bytes that were written without a writer task. Returns `true` if tasks waiting for
    /// buffer space should be woken.
    fn advance_output(&mut self, written: usize) -> bool {
        let Some(out) = &mut self.out else { return false };
        let released = out.advance(written);
        let client = &self.settings().client_id;
        // `step` refers to "Steps of a PUBLISH" in the crate documentation.
        tracing::trace!(step = 11, %client, bytes = written, "writing at once");
        self.metrics.count_written(released.sent);
        self.bytes_released(released.memory) || self.watermark.buffered() == 0
    }

    /// Recycles the output buffer if it has been written in full.
    pub(super) fn recycle_output(&mut self) {
        if let Some(out) = self.out.take_if(|out| out.is_empty()) {
            out.observe(&metrics::DELIVERY);
            out.recycle();
        }
    }
}

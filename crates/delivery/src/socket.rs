//! Writes to the socket without a writer task. Most messages fit into the kernel's send buffer, so
//! whoever adds them to the outbox can write them at once. The outbox starts a writer task for the
//! rest, and for other work such as reading the queue or closing the connection.

use std::io::{self, IoSlice};
use std::sync::{Arc, Weak};

use sluice_telemetry::metrics;

use super::Outbox;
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
        if self.writing || self.closing {
            return false;
        }
        let Some(mut out) = self.out.take() else { return false };
        let mut should_wake = false;
        while !out.is_empty()
            && let Some(direct) = &self.socket
        {
            let written = if let Some(slice) = out.only_slice() {
                direct.socket.try_write(&[IoSlice::new(slice)])
            } else {
                let (slices, count) = out.slices();
                direct.socket.try_write(&slices[..count])
            };
            let Ok(written @ 1..) = written else { break };
            let client = &self.settings().client_id;
            // `step` refers to "All steps of a PUBLISH" in ARCHITECTURE.md.
            tracing::trace!(step = 11, %client, bytes = written, "writing at once");
            let released = out.advance(written);
            metrics::SENT_BYTES.add(released.sent as u64);
            should_wake |= self.bytes_released(released.memory) || self.watermark.buffered() == 0;
        }
        if out.is_empty() {
            out.observe(&metrics::DELIVERY);
            out.recycle();
        } else {
            self.out = Some(out);
        }
        should_wake
    }
}

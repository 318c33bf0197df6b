//! Ends a connection whose handshake has panicked.

use std::sync::Arc;

use super::transitions::Lifecycle;
use crate::client::conn::Conn;

/// A guard that ends a connection if its handshake panics.
pub(crate) struct EndOnPanic {
    lifecycle: Arc<Lifecycle>,
    conn: Arc<Conn>,
}

impl EndOnPanic {
    pub(crate) fn new(lifecycle: &Arc<Lifecycle>, conn: &Arc<Conn>) -> Self {
        Self { lifecycle: Arc::clone(lifecycle), conn: Arc::clone(conn) }
    }
}

impl Drop for EndOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.lifecycle.end_after_panic(&self.conn, None, self.lifecycle.tracker_token());
        }
    }
}

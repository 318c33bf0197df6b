//! The keys that encrypt the session tickets of a listener.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::crypto::ring::Ticketer;
use rustls::server::ProducesTickets;

/// The default ticket keys of rustls, which can also be replaced while they are in use.
#[derive(Debug)]
pub(super) struct TicketKeys(RwLock<Arc<dyn ProducesTickets>>);

impl TicketKeys {
    pub(super) fn new() -> Result<Self, rustls::Error> {
        Ok(Self(RwLock::new(Ticketer::new()?)))
    }

    /// Invalidates all tickets, so that the next handshake of each client is a full one.
    pub(super) fn replace(&self) {
        match Ticketer::new() {
            Ok(keys) => *self.0.write() = keys,
            Err(error) => tracing::warn!(%error, "cannot replace the keys for TLS session tickets"),
        }
    }
}

impl ProducesTickets for TicketKeys {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.0.read().lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.0.read().encrypt(plain)
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        self.0.read().decrypt(cipher)
    }
}

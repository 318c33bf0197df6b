//! Stores TLS sessions, so that later connections can resume them. All connections go to the same
//! broker and share one store. The default store of rustls is not enough, because it keeps only
//! eight tickets per server.

use std::collections::VecDeque;

use parking_lot::Mutex;
use rustls::NamedGroup;
use rustls::client::{ClientSessionStore, Tls12ClientSessionValue, Tls13ClientSessionValue};
use rustls::pki_types::ServerName;

/// If there are more tickets, the oldest is removed.
const TICKETS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct SessionTickets(Mutex<TicketCache>);

#[derive(Debug, Default)]
struct TicketCache {
    key_exchange_group: Option<NamedGroup>,
    tls12: Option<Tls12ClientSessionValue>,
    /// Each ticket can be used only once.
    tls13: VecDeque<Tls13ClientSessionValue>,
}

impl ClientSessionStore for SessionTickets {
    fn set_kx_hint(&self, _: ServerName<'static>, group: NamedGroup) {
        self.0.lock().key_exchange_group = Some(group);
    }

    fn kx_hint(&self, _: &ServerName<'_>) -> Option<NamedGroup> {
        self.0.lock().key_exchange_group
    }

    fn set_tls12_session(&self, _: ServerName<'static>, value: Tls12ClientSessionValue) {
        self.0.lock().tls12 = Some(value);
    }

    fn tls12_session(&self, _: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        self.0.lock().tls12.clone()
    }

    fn remove_tls12_session(&self, _: &ServerName<'static>) {
        self.0.lock().tls12 = None;
    }

    fn insert_tls13_ticket(&self, _: ServerName<'static>, value: Tls13ClientSessionValue) {
        let mut stored = self.0.lock();
        if stored.tls13.len() == TICKETS_MAX {
            stored.tls13.pop_front();
        }
        stored.tls13.push_back(value);
    }

    fn take_tls13_ticket(&self, _: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.0.lock().tls13.pop_back()
    }
}

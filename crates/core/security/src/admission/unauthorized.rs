//! Records refused clients for the administrator. Each node keeps the latest attempt of each client
//! for three days. The list is lost when the node stops.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_telemetry::metrics;

use crate::credentials::identity::ConnectAttempt;

/// Entries in the list of refused clients, which the REST API calls *unauthorized clients*. Above
/// this, the oldest entry is removed.
const UNAUTHORIZED_CLIENTS: usize = 10_000;
/// How long a refused client stays in the list, as in TBMQ.
const UNAUTHORIZED_RETENTION_MS: u64 = 3 * 24 * 3600 * 1000;

/// Longer strings from clients are truncated, because anybody can fill this list.
const MAX_TEXT_BYTES: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnauthorizedClient {
    pub client_id: String,
    pub address: String,
    /// The time of the attempt, as Unix time in milliseconds.
    pub at_ms: u64,
    pub username: Option<String>,
    pub has_password: bool,
    /// Whether the connection was encrypted.
    pub secure: bool,
    pub reason: String,
}

/// The list of refused clients. When it is full, the client with the oldest attempt is removed.
#[derive(Debug, Default)]
pub struct UnauthorizedClients {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The latest attempt of each client, with its key in `order`.
    by_client: HashMap<String, (u64, Arc<UnauthorizedClient>), ahash::RandomState>,
    /// Client IDs in the order of their attempts.
    order: BTreeMap<u64, String>,
    next_position: u64,
}

impl Inner {
    fn remove(&mut self, client_id: &str) -> bool {
        let removed = self.by_client.remove(client_id);
        if let Some((position, _)) = &removed {
            self.order.remove(position);
        }
        removed.is_some()
    }

    fn remove_oldest(&mut self) {
        if let Some((_, client_id)) = self.order.pop_first() {
            self.by_client.remove(&client_id);
        }
    }
}

impl UnauthorizedClients {
    pub(crate) fn record(&self, attempt: &ConnectAttempt<'_>, reason: &str, now_ms: u64) {
        let client = UnauthorizedClient {
            client_id: truncated(attempt.client_id),
            address: attempt.peer.address.map_or_else(String::new, |ip| ip.to_string()),
            at_ms: now_ms,
            username: attempt.username.map(truncated),
            has_password: attempt.password.is_some(),
            secure: attempt.peer.secure,
            reason: truncated(reason),
        };
        let mut inner = self.inner.lock();
        inner.remove(&client.client_id);
        if inner.by_client.len() >= UNAUTHORIZED_CLIENTS {
            inner.remove_oldest();
        }
        let position = inner.next_position;
        inner.next_position += 1;
        inner.order.insert(position, client.client_id.clone());
        inner.by_client.insert(client.client_id.clone(), (position, Arc::new(client)));
        metrics::UNAUTHORIZED_CLIENTS.set(inner.by_client.len() as i64);
    }

    /// Removes the attempts that have expired.
    pub(crate) fn purge(&self, now_ms: u64) {
        let mut inner = self.inner.lock();
        while let Some((_, client_id)) = inner.order.first_key_value() {
            let at_ms = inner.by_client.get(client_id).map_or(0, |(_, client)| client.at_ms);
            if at_ms.saturating_add(UNAUTHORIZED_RETENTION_MS) > now_ms {
                break;
            }
            inner.remove_oldest();
        }
        metrics::UNAUTHORIZED_CLIENTS.set(inner.by_client.len() as i64);
    }

    pub fn all(&self) -> Vec<Arc<UnauthorizedClient>> {
        self.inner.lock().by_client.values().map(|(_, client)| Arc::clone(client)).collect()
    }

    pub fn get(&self, client_id: &str) -> Option<Arc<UnauthorizedClient>> {
        self.inner.lock().by_client.get(client_id).map(|(_, client)| Arc::clone(client))
    }

    pub fn remove(&self, client_id: &str) -> bool {
        let mut inner = self.inner.lock();
        let removed = inner.remove(client_id);
        metrics::UNAUTHORIZED_CLIENTS.set(inner.by_client.len() as i64);
        removed
    }

    pub fn clear(&self) {
        let mut inner = self.inner.lock();
        inner.by_client.clear();
        inner.order.clear();
        metrics::UNAUTHORIZED_CLIENTS.set(0);
    }
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PeerIdentity;

    #[test]
    fn the_list_is_limited_and_expires() {
        let list = UnauthorizedClients::default();
        let peer = PeerIdentity::default();
        let record = |client_id: &str, at_ms| {
            let (username, password) = (Some("u"), Some(&b"secret"[..]));
            let attempt =
                ConnectAttempt { client_id, username, password, peer: &peer, tenant: None };
            list.record(&attempt, "no", at_ms);
        };
        for number in 0..UNAUTHORIZED_CLIENTS + 5 {
            record(&number.to_string(), number as u64);
            record("again", number as u64);
        }
        assert_eq!(list.all().len(), UNAUTHORIZED_CLIENTS);
        assert!(list.get("5").is_none() && list.get("6").is_some() && list.get("again").is_some());
        record(&"ü".repeat(1000), 1);
        assert!(list.all().iter().all(|client| client.client_id.len() <= MAX_TEXT_BYTES));
        assert!(list.remove("9") && !list.remove("9"));
        list.purge(UNAUTHORIZED_RETENTION_MS + UNAUTHORIZED_CLIENTS as u64 * 2);
        assert!(list.all().is_empty());
    }
}

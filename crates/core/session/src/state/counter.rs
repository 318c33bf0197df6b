//! Counts sessions and their memory. The session limit is exact even if many clients connect at
//! once (QTA-5).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sluice_limits::Shares;
use sluice_mqtt::{ClientId, ReasonCode};
use sluice_telemetry::metrics;

/// The estimated memory of a session, which counts towards `mqtt.sessions-max-bytes`. It includes
/// up to [`SESSION_TEXT_BYTES`] for the client ID and the Will.
const SESSION_BYTES: u64 = 1024;
/// The bytes of client ID and Will that [`SESSION_BYTES`] includes. Every further byte counts
/// twice, because it is stored twice.
const SESSION_TEXT_BYTES: usize = 512;

/// Estimates the memory of a session whose client ID and Will have `text_bytes` bytes. Bytes beyond
/// [`SESSION_TEXT_BYTES`] count twice, because they are stored twice.
pub(crate) fn session_bytes(text_bytes: usize) -> u64 {
    SESSION_BYTES + 2 * text_bytes.saturating_sub(SESSION_TEXT_BYTES) as u64
}

/// A limit on the number of sessions: of all clients, or of APPLICATION clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionLimit {
    Sessions,
    Applications,
}

impl SessionLimit {
    /// Counts a rejected client in the metrics, and returns the reason code for its CONNACK.
    pub(crate) fn reject(self) -> ReasonCode {
        match self {
            SessionLimit::Sessions => metrics::LIMITED_SESSIONS.inc(),
            SessionLimit::Applications => metrics::LIMITED_APPLICATIONS.inc(),
        }
        ReasonCode::QuotaExceeded
    }
}

/// Counts sessions for `mqtt.sessions-limit` or `mqtt.application-clients-limit`.
#[derive(Clone, Debug, Default)]
pub(crate) struct SessionCounter(Arc<SessionUsage>);

#[derive(Debug, Default)]
struct SessionUsage {
    sessions: AtomicU64,
    bytes: AtomicU64,
    /// The tenants' parts of the number of sessions, and of their memory.
    shares: Option<[Arc<Shares>; 2]>,
}

/// Counts one session for as long as this permit exists.
#[derive(Debug)]
pub(crate) struct SessionPermit {
    usage: Arc<SessionUsage>,
    client_id: ClientId,
    /// The session's estimated memory, which is part of `usage.bytes`.
    bytes: AtomicU64,
}

impl SessionCounter {
    /// A counter that also reports to the tenants' shares. In a cluster, the directory does that,
    /// because it has the sessions of all nodes.
    pub(crate) fn with_shares(count: &Arc<Shares>, memory: &Arc<Shares>) -> Self {
        let shares = Some([count, memory].map(Arc::clone));
        Self(Arc::new(SessionUsage { shares, ..SessionUsage::default() }))
    }

    /// Returns `None` if the limit is reached.
    pub(crate) fn try_acquire(
        &self,
        client_id: &ClientId,
        limit: Option<u64>,
    ) -> Option<SessionPermit> {
        let limit = limit.unwrap_or(u64::MAX);
        let one_more = |count: u64| (count < limit).then_some(count + 1);
        self.0.sessions.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;
        Some(self.permit(client_id))
    }

    /// Counts a session without checking the limit. Use this for sessions that already exist.
    pub(crate) fn acquire(&self, client_id: &ClientId) -> SessionPermit {
        self.0.sessions.fetch_add(1, Ordering::Relaxed);
        self.permit(client_id)
    }

    fn permit(&self, client_id: &ClientId) -> SessionPermit {
        if let Some([count, _]) = &self.0.shares {
            count.add(client_id, 1);
        }
        let (usage, client_id) = (Arc::clone(&self.0), client_id.clone());
        SessionPermit { usage, client_id, bytes: AtomicU64::new(0) }
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.sessions.load(Ordering::Relaxed)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.bytes.load(Ordering::Relaxed)
    }
}

impl SessionPermit {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_bytes(&self, bytes: u64) {
        // Add before subtracting, so that the total cannot underflow.
        self.usage.bytes.fetch_add(bytes, Ordering::Relaxed);
        let before = self.bytes.swap(bytes, Ordering::Relaxed);
        self.usage.bytes.fetch_sub(before, Ordering::Relaxed);
        if let Some([_, memory]) = &self.usage.shares {
            memory.replace(&self.client_id, before, bytes);
        }
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        self.usage.sessions.fetch_sub(1, Ordering::Relaxed);
        self.set_bytes(0);
        if let Some([count, _]) = &self.usage.shares {
            count.remove(&self.client_id, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// QTA-5: the limit is never exceeded, and sessions that have ended are no longer counted.
    #[test]
    fn the_session_limit_is_exact_with_concurrent_clients() {
        let counter = SessionCounter::default();
        let take = || counter.try_acquire(&ClientId::new("c"), Some(50));
        let held: Vec<SessionPermit> = std::thread::scope(|scope| {
            let take_permits = || (0..100).filter_map(|_| take()).collect::<Vec<SessionPermit>>();
            let threads = [(); 8].map(|()| scope.spawn(take_permits));
            threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
        });
        assert_eq!((held.len(), counter.count()), (50, 50));
        held.iter().for_each(|permit| permit.set_bytes(7));
        held[0].set_bytes(5);
        assert_eq!(counter.bytes(), 49 * 7 + 5);
        drop(held);
        assert!(take().is_some() && counter.count() == 0);
        assert_eq!(counter.bytes(), 0);
    }
}

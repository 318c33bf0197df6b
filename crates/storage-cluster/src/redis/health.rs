//! The health of Redis: which masters are unavailable, and when a master was last replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_storage::StorageError;
use sluice_telemetry::metrics;
use tokio::time::Instant;

use super::connection::MasterTerm;

#[derive(Debug)]
pub(super) struct RedisHealth {
    /// The period after a write during which Redis may still lose it.
    replica_lag: Duration,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Unavailable masters, each with the start of its outage and the reason.
    unavailable: BTreeMap<String, (Instant, String)>,
    /// All terms that this node has seen. A term is the period during which one server process is a
    /// master (see [`super::connection`]).
    terms: Vec<MasterTerm>,
    /// Set once this node has connected to all masters. From then on, a new term indicates a
    /// failover, a restart or an added master.
    is_started: bool,
    last_master_change: Option<Instant>,
}

impl RedisHealth {
    pub(super) fn new(replica_lag: Duration) -> Self {
        Self { replica_lag, inner: Mutex::default() }
    }

    pub(super) fn master_unavailable(&self, master: &str, error: &StorageError) {
        let mut inner = self.inner.lock();
        if inner.unavailable.contains_key(master) {
            return;
        }
        // During startup, the code that waits for Redis logs its own message.
        if inner.is_started {
            tracing::warn!(
                master, %error,
                "a Redis master is unavailable: holding messages for its queues, and rejecting \
                 clients that need one of them"
            );
        }
        inner.unavailable.insert(master.to_owned(), (Instant::now(), error.to_string()));
        metrics::REDIS_MASTERS_UNAVAILABLE.set(inner.unavailable.len() as i64);
    }

    pub(super) fn master_available(&self, master: &str) {
        let mut inner = self.inner.lock();
        if let Some((since, _)) = inner.unavailable.remove(master) {
            let seconds = since.elapsed().as_secs_f64();
            if inner.is_started {
                tracing::info!(master, seconds, "a Redis master is available again");
            }
            metrics::REDIS_MASTERS_UNAVAILABLE.set(inner.unavailable.len() as i64);
        }
    }

    /// Forgets the outages of servers that are not among `masters`.
    pub(super) fn retain(&self, masters: &[String]) {
        let mut inner = self.inner.lock();
        inner.unavailable.retain(|master, _| masters.contains(master));
        metrics::REDIS_MASTERS_UNAVAILABLE.set(inner.unavailable.len() as i64);
    }

    /// Describes an unavailable master, if there is one.
    pub(super) fn problem(&self) -> Option<String> {
        let inner = self.inner.lock();
        let (master, (since, error)) = inner.unavailable.iter().next()?;
        let seconds = since.elapsed().as_secs();
        let others = match inner.unavailable.len() - 1 {
            0 => String::new(),
            count => format!(" (other unavailable masters: {count})"),
        };
        Some(format!("Redis {master} has been unavailable for {seconds} s{others}: {error}"))
    }

    pub(super) fn set_started(&self) {
        self.inner.lock().is_started = true;
    }

    /// Records the term of a master that has answered.
    pub(super) fn saw_term(&self, term: MasterTerm) {
        let mut inner = self.inner.lock();
        if inner.terms.contains(&term) {
            return;
        }
        inner.terms.push(term);
        if !inner.is_started {
            return;
        }
        inner.last_master_change = Some(Instant::now());
        metrics::REDIS_MASTER_CHANGES.inc();
        tracing::warn!("Redis has a new master; replaying recent writes that it may have lost");
    }

    /// The number of terms that this node has seen.
    pub(super) fn master_term_count(&self) -> usize {
        self.inner.lock().terms.len()
    }

    /// Whether another node may still have to replay its writes after a failover.
    pub(super) fn is_recovering(&self) -> bool {
        let last_change = self.inner.lock().last_master_change;
        last_change.is_some_and(|time| time.elapsed() < self.replica_lag)
    }
}

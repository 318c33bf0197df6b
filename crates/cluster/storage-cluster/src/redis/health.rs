//! The health of Redis: which masters are unavailable.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use sluice_storage::StorageError;
use sluice_telemetry::metrics;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(super) struct RedisHealth {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Unavailable masters, each with the start of its outage and the reason.
    unavailable: BTreeMap<String, (Instant, String)>,
    /// The `run_id` of each master's process.
    processes: BTreeMap<String, String>,
    /// Set once this node has connected to all masters. From then on, a new process indicates a
    /// failover, a restart or an added master.
    is_started: bool,
}

impl RedisHealth {
    pub(super) fn master_unavailable(&self, master: &str, error: &StorageError) {
        let mut inner = self.inner.lock();
        if inner.unavailable.contains_key(master) {
            return;
        }
        // During startup, the code that waits for Redis logs its own message.
        if inner.is_started {
            tracing::warn!(
                master, %error,
                "a Redis master is unavailable; reading queued messages from Kafka, more slowly"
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
        inner.processes.retain(|master, _| masters.contains(master));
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

    pub(super) fn saw_process(&self, master: &str, run_id: &str) {
        let mut inner = self.inner.lock();
        let previous = inner.processes.insert(master.to_owned(), run_id.to_owned());
        if inner.is_started && previous.as_deref() != Some(run_id) {
            metrics::REDIS_MASTER_CHANGES.inc();
            tracing::warn!(master, "Redis has a new master");
        }
    }
}

//! A connection limit at which new connections wait. Unlike a semaphore's, the limit can fall below
//! the number of permits in use.

use std::sync::atomic::{AtomicUsize, Ordering};

use sluice_telemetry::Throttle;
use tokio::sync::{Mutex, Notify};

const NO_LIMIT: usize = usize::MAX;

#[derive(Debug)]
pub(crate) struct Permits {
    used: AtomicUsize,
    limit: AtomicUsize,
    /// Held while acquiring, so that listeners get permits in the order in which they asked.
    turn: Mutex<()>,
    /// Wakes the holder of `turn`.
    changed: Notify,
    /// The setting that determines `limit`.
    setting: String,
    warning: Throttle,
}

impl Permits {
    pub(crate) fn new(limit: Option<usize>, setting: String) -> Self {
        Self {
            used: AtomicUsize::new(0),
            limit: AtomicUsize::new(limit.unwrap_or(NO_LIMIT)),
            turn: Mutex::new(()),
            changed: Notify::new(),
            setting,
            warning: Throttle::per_minute(),
        }
    }

    pub(crate) fn set_limit(&self, limit: Option<usize>) {
        self.limit.store(limit.unwrap_or(NO_LIMIT), Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// The setting, the permits in use, and the limit. `None`: there is no limit.
    pub(crate) fn usage(&self) -> Option<(String, usize, usize)> {
        let limit = self.limit.load(Ordering::Relaxed);
        (limit != NO_LIMIT).then(|| (self.setting.clone(), self.used(), limit))
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(crate) fn available(&self) -> usize {
        self.limit.load(Ordering::Relaxed).saturating_sub(self.used.load(Ordering::Relaxed))
    }

    /// Takes a permit, which the caller has to [release](Self::release).
    pub(crate) async fn acquire(&self) {
        let _turn = self.turn.lock().await;
        if self.available() == 0
            && let Some(suppressed) = self.warning.ready()
        {
            tracing::warn!(
                limit = self.limit.load(Ordering::Relaxed),
                setting = self.setting,
                suppressed,
                "connection limit reached; new clients wait until another connection ends"
            );
        }
        while self.available() == 0 {
            self.changed.notified().await;
        }
        self.used.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn release(&self) {
        self.used.fetch_sub(1, Ordering::Relaxed);
        self.changed.notify_one();
    }
}

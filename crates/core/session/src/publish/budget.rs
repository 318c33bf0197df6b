//! Limits the memory that a node uses for messages that are not in the log yet (IN-4). Connections
//! get memory in the order in which they request it.

use sluice_telemetry::metrics;
use tokio::sync::Semaphore;

/// Bytes per permit. With one permit per byte, a large budget would exceed the semaphore's maximum
/// on 32-bit platforms.
const PERMIT_BYTES: usize = 64;

/// The bytes that all connections share. If they are used up, connections stop reading and wait; no
/// message is dropped.
#[derive(Debug)]
pub(crate) struct Budget {
    semaphore: Semaphore,
    total_permits: usize,
}

impl Budget {
    pub(crate) fn new(bytes: usize) -> Self {
        let total_permits = permits_for(bytes).min(Semaphore::MAX_PERMITS);
        Self { semaphore: Semaphore::new(total_permits), total_permits }
    }

    /// Takes `bytes` if they are available.
    pub(crate) fn try_take(&self, bytes: usize) -> bool {
        match self.semaphore.try_acquire_many(self.capped_permits(bytes)) {
            Ok(permit) => {
                permit.forget();
                true
            }
            Err(_) => false,
        }
    }

    /// Takes `bytes`, and waits for them if necessary. Cancel safe: yes.
    pub(crate) async fn take(&self, bytes: usize) {
        // The semaphore is never closed.
        if let Ok(permit) = self.semaphore.acquire_many(self.capped_permits(bytes)).await {
            permit.forget();
        }
    }

    /// The number of permits for `bytes`. It is capped, so that a batch larger than the whole
    /// budget does not wait forever.
    fn capped_permits(&self, bytes: usize) -> u32 {
        permits_for(bytes).min(self.total_permits) as u32
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.semaphore.add_permits(self.capped_permits(bytes) as usize);
    }

    /// Reports the bytes in use as the metric `INBOUND_BUDGET_USED`.
    pub(crate) fn update_metric(&self) {
        let used = self.total_permits.saturating_sub(self.semaphore.available_permits());
        metrics::INBOUND_BUDGET_USED.set((used * PERMIT_BYTES) as i64);
    }
}

fn permits_for(bytes: usize) -> usize {
    bytes.div_ceil(PERMIT_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// IN-4: all bytes are returned, and a batch larger than the budget does not wait forever.
    #[tokio::test]
    async fn all_bytes_are_returned_to_the_budget() {
        let budget = Budget::new(1024);
        assert!(budget.try_take(1000));
        assert!(!budget.try_take(100));
        budget.release(1000);
        budget.take(1 << 30).await;
        budget.release(1 << 30);
        assert!(budget.try_take(1024));
    }
}

//! Waits in asynchronous tests.

use std::time::{Duration, Instant};

use sluice_storage::StorageError;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);

/// Repeats a call while Redis is unavailable.
pub(crate) async fn retry<T>(
    description: &str,
    mut call: impl AsyncFnMut() -> Result<T, StorageError>,
) -> T {
    let start = Instant::now();
    loop {
        match call().await {
            Ok(found) => return found,
            Err(error) => assert!(start.elapsed() < TIMEOUT, "{description}: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits for a condition.
pub(crate) async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

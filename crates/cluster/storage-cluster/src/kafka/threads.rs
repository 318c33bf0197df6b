//! Runs the blocking calls of librdkafka outside of Tokio's worker threads.

use std::thread::JoinHandle;

use sluice_storage::StorageError;
use sluice_telemetry::task::ExitOnPanic;

/// Starts a thread that the node cannot work without.
pub(super) fn spawn_thread(
    name: &str,
    run: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, StorageError> {
    let thread_name = name.to_owned();
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || {
            let _essential = ExitOnPanic(&thread_name);
            run();
        })
        .map_err(|error| StorageError::Unavailable(format!("cannot start thread {name}: {error}")))
}

/// The call continues if the future is dropped, so it must have a time limit.
pub(super) async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let failed = |error| StorageError::Unavailable(format!("a call to Kafka failed: {error}"));
    tokio::task::spawn_blocking(call).await.map_err(failed)?
}

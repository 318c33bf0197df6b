//! Runs the blocking calls of librdkafka outside of Tokio's worker threads.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{JoinHandle, Thread};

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

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks this thread until one of librdkafka's threads completes the future.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(answer) => return answer,
            Poll::Pending => std::thread::park(),
        }
    }
}

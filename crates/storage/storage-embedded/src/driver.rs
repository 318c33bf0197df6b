//! Runs the engine's background loops and its blocking reads.
//!
//! The broker gives each loop a thread of its own. Simulations run the same loops as tasks, with
//! the Tokio clock paused, so that events happen in the same order every time.

use std::future::Future;

use parking_lot::Mutex;
use sluice_storage::StorageError;

/// How the loops and the blocking reads are run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Driver {
    /// Loops run on named threads, blocking reads on Tokio's blocking threads.
    Thread,
    /// Loops run as tasks of the current runtime, blocking reads on the caller's thread.
    #[cfg(any(test, feature = "test-util"))]
    Task,
}

impl Driver {
    pub(super) fn spawn(
        self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> Result<LoopHandle, StorageError> {
        match self {
            Driver::Thread => {
                let run = move || {
                    let mut builder = tokio::runtime::Builder::new_current_thread();
                    let runtime = builder.enable_time().build();
                    let runtime = runtime.expect("a runtime without I/O always starts");
                    // The loop has no other tasks to yield to, so it needs no cooperative budget.
                    runtime.block_on(tokio::task::unconstrained(work));
                };
                let spawned = std::thread::Builder::new().name(format!("sluice-{name}")).spawn(run);
                let failed = |error| {
                    StorageError::Unavailable(format!("cannot start the {name} thread: {error}"))
                };
                Ok(LoopHandle::Thread(Mutex::new(Some(spawned.map_err(failed)?))))
            }
            #[cfg(any(test, feature = "test-util"))]
            Driver::Task => Ok(LoopHandle::Task(sluice_telemetry::task::spawn(name, work))),
        }
    }

    /// Runs blocking I/O without stalling the runtime. Simulations run it directly.
    pub(super) async fn run_blocking<T: Send + 'static>(
        self,
        work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        match self {
            Driver::Thread => tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| {
                Err(StorageError::Unavailable(format!("a storage read was aborted: {error}")))
            }),
            #[cfg(any(test, feature = "test-util"))]
            Driver::Task => work(),
        }
    }
}

/// A running loop. Dropping the handle does not end the loop.
#[derive(Debug)]
pub(super) enum LoopHandle {
    Thread(Mutex<Option<std::thread::JoinHandle<()>>>),
    #[cfg(any(test, feature = "test-util"))]
    Task(tokio::task::JoinHandle<()>),
}

impl LoopHandle {
    /// Waits until a loop that was told to stop has ended. A task is aborted instead, because the
    /// caller blocks the thread that would run it.
    pub(super) fn join(&self) {
        match self {
            LoopHandle::Thread(thread) => {
                // Hold the lock throughout: a second call returns only when the first one is done.
                let mut thread = thread.lock();
                let current = std::thread::current().id();
                // A thread cannot join itself. This function runs on the loop's own thread if the
                // loop drops the last `Wal` handle.
                if let Some(thread) = thread.take().filter(|thread| thread.thread().id() != current)
                {
                    // If the thread has panicked, the panic hook has already reported it.
                    drop(thread.join());
                }
            }
            #[cfg(any(test, feature = "test-util"))]
            LoopHandle::Task(task) => task.abort(),
        }
    }
}

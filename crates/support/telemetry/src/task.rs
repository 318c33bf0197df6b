//! Named tasks. A panic is logged with the task's name and counted. A panic of an essential
//! task or thread ends the process.

use std::any::Any;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::logging::panic_text;
use super::metrics;

/// Starts a task on the current runtime. If the handle is dropped, the task continues.
pub fn spawn<T: Send + 'static>(
    name: &'static str,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    spawn_on(&Handle::current(), name, future)
}

/// Like [`spawn`], for threads outside the runtime.
pub fn spawn_on<T: Send + 'static>(
    runtime: &Handle,
    name: &'static str,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    #[allow(clippy::disallowed_methods, reason = "all other code must call this function")]
    runtime.spawn(NamedFuture { name, future: Box::pin(future) })
}

/// Like [`spawn`], for a task that the node cannot work without. See [`ExitOnPanic`].
pub fn spawn_essential<T: Send + 'static>(
    name: &'static str,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    spawn(name, async move {
        let _essential = ExitOnPanic(name);
        future.await
    })
}

static EXIT_ON_ESSENTIAL_PANIC: AtomicBool = AtomicBool::new(false);

/// Sets whether [`ExitOnPanic`] ends the process. By default it does not, because many tests share
/// one process.
pub fn set_exit_on_essential_panic(exit: bool) {
    EXIT_ON_ESSENTIAL_PANIC.store(exit, Ordering::Relaxed);
}

/// A guard that ends the process with exit code 1 if the named task or thread panics.
///
/// This skips the normal shutdown, which would store state that the panic may have left
/// inconsistent. The next start recovers as after a crash.
pub struct ExitOnPanic<'a>(pub &'a str);

impl Drop for ExitOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() && EXIT_ON_ESSENTIAL_PANIC.load(Ordering::Relaxed) {
            tracing::error!(task = self.0, "exiting because an essential task has panicked");
            std::process::exit(1);
        }
    }
}

/// Runs `future` in the current task. If it panics, reports the panic and returns `None`.
pub async fn catch_panic<T>(name: &'static str, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    poll_fn(|cx| match catch_sync_panic(name, || future.as_mut().poll(cx)) {
        Some(poll) => poll.map(Some),
        None => Poll::Ready(None),
    })
    .await
}

/// Like [`catch_panic`], for a function.
pub fn catch_sync_panic<T>(name: &'static str, work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| report_panic(name, &*payload)).ok()
}

fn report_panic(name: &str, payload: &(dyn Any + Send)) {
    metrics::TASK_PANICS.inc();
    tracing::error!(task = name, "task panicked: {}", panic_text(payload));
}

/// Wraps a future to report its panic. The future is boxed, so that Tokio's task code is compiled
/// once per output type instead of once per future.
struct NamedFuture<T> {
    name: &'static str,
    future: Pin<Box<dyn Future<Output = T> + Send>>,
}

impl<T> Future for NamedFuture<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // `resume_unwind` makes Tokio drop the future, so it is never polled after a panic.
        match catch_unwind(AssertUnwindSafe(|| self.future.as_mut().poll(cx))) {
            Ok(poll) => poll,
            Err(payload) => {
                report_panic(self.name, &*payload);
                resume_unwind(payload)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_handle_returns_the_result() {
        assert_eq!(spawn("answer", async { 42 }).await.unwrap(), 42);
    }

    /// QTA-6.
    #[tokio::test]
    async fn a_panic_is_counted_and_does_not_affect_other_tasks() {
        let before = metrics::TASK_PANICS.get();
        let bad = spawn("bad", async { panic!("on purpose") });
        assert!(bad.await.unwrap_err().is_panic());
        assert_eq!(spawn("good", async { 1 }).await.unwrap(), 1);
        assert!(metrics::TASK_PANICS.get() > before);
    }
}

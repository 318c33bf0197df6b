//! Guards that keep an [`UpDownCounter`] correct even if a task is aborted.

use super::metrics::UpDownCounter;

/// Increments a counter, and decrements it when the guard is dropped.
#[derive(Debug)]
pub struct CountGuard(&'static UpDownCounter);

impl CountGuard {
    pub fn new(counter: &'static UpDownCounter) -> Self {
        counter.inc();
        Self(counter)
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::super::metrics::PAUSED_READERS;
    use super::*;

    /// MET-1: a gauge stays correct if a task is aborted.
    #[tokio::test]
    async fn an_aborted_task_is_no_longer_counted() {
        let before = PAUSED_READERS.get();
        let task = super::super::task::spawn("test", async {
            let _guard = CountGuard::new(&PAUSED_READERS);
            std::future::pending::<()>().await;
        });
        tokio::task::yield_now().await;
        assert_eq!(PAUSED_READERS.get(), before + 1);
        task.abort();
        assert!(task.await.unwrap_err().is_cancelled());
        assert_eq!(PAUSED_READERS.get(), before);
    }
}

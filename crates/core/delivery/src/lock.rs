//! The lock of a connection's write side. The tests in `interleave.rs` can switch to another
//! thread just before the lock is taken, to provoke races.

use parking_lot::{Mutex, MutexGuard};

/// Must only be held for a short time, and never across an `.await` or a blocking call.
#[derive(Debug)]
pub(super) struct Lock<T>(Mutex<T>);

impl<T> Lock<T> {
    pub(super) fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, T> {
        #[cfg(test)]
        super::interleave::maybe_switch_thread();
        self.0.lock()
    }
}

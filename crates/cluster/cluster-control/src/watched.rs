//! A value that tasks can wait for.

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Unlike Tokio's `watch`, this wakes tasks in a fixed order, so that a simulation can be repeated.
#[derive(Debug, Default)]
pub struct Watched<T> {
    value: Mutex<T>,
    changed: Notify,
}

impl<T> Watched<T> {
    pub fn new(value: T) -> Self {
        Self { value: Mutex::new(value), changed: Notify::new() }
    }

    /// A change through this guard wakes nobody.
    pub fn borrow(&self) -> MutexGuard<'_, T> {
        self.value.lock()
    }

    pub fn change<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let result = change(&mut self.value.lock());
        self.changed.notify_waiters();
        result
    }

    /// Like [`Self::change`], but hands the lock to a thread that waits for it. Otherwise, a loop
    /// could take the lock again before that thread has woken up.
    pub fn change_fairly<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let mut value = self.value.lock();
        let result = change(&mut value);
        MutexGuard::unlock_fair(value);
        self.changed.notify_waiters();
        result
    }

    /// Waits until `find` returns something. Cancel safe: yes.
    pub async fn wait_for<R>(&self, find: impl Fn(&T) -> Option<R>) -> R {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = find(&self.value.lock()) {
                return found;
            }
            changed.await;
        }
    }
}

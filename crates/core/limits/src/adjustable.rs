//! A setting that can change while the broker runs.

use std::sync::Arc;

use parking_lot::Mutex;

/// A value that a reload of the configuration can replace. All clones share it, so read it at each
/// use. Reading takes a lock, which is too slow for the path of each message.
#[derive(Clone, Debug, Default)]
pub struct Adjustable<T>(Arc<Mutex<T>>);

impl<T: Copy> Adjustable<T> {
    pub fn get(&self) -> T {
        *self.0.lock()
    }

    pub fn set(&self, value: T) {
        *self.0.lock() = value;
    }
}

impl<T> From<T> for Adjustable<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(Mutex::new(value)))
    }
}

impl<T: Copy + PartialEq> PartialEq for Adjustable<T> {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get()
    }
}

impl<T: Copy + Eq> Eq for Adjustable<T> {}

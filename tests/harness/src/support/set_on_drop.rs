//! Stops the threads of a test even if the test panics. `std::thread::scope` waits for its threads,
//! so the test would otherwise hang instead of failing.

use std::sync::atomic::{AtomicBool, Ordering};

/// Sets a flag when it is dropped, even during a panic.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

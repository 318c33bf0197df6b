//! The global allocator for the broker and the benchmarks.

use std::ffi::{c_int, c_long};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// With this much memory or more, the allocator keeps its defaults, which favour speed.
const AMPLE_MEMORY_BYTES: u64 = 512 << 20;
/// `mi_option_purge_delay` in `mimalloc.h`: how long free memory is kept, in milliseconds.
const PURGE_DELAY: c_int = 15;

#[expect(unsafe_code, reason = "the mimalloc crate has no way to set options")]
// SAFETY: This is the signature in `mimalloc.h`, and the function checks that the option exists.
unsafe extern "C" {
    /// Has no effect if an environment variable sets the option.
    safe fn mi_option_set_default(option: c_int, value: c_long);
}

/// Adapts the allocator to a process that may use `bytes` of memory. Call this before starting
/// threads.
///
/// By default, mimalloc returns free memory to the system only after a second. Under load, it has
/// reused that memory by then, often as a page of 4 MiB for a few blocks. All of that page then
/// stays resident.
pub fn fit_memory(bytes: u64) {
    if bytes < AMPLE_MEMORY_BYTES {
        mi_option_set_default(PURGE_DELAY, 0);
    }
}

//! The global allocator for the broker and the benchmarks.

use std::ffi::{c_int, c_long};
use std::time::Duration;
use std::{io, thread};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// With this much memory or more, the allocator keeps its defaults, which favour speed.
const AMPLE_MEMORY_BYTES: u64 = 512 << 20;
/// `mi_option_purge_delay` in `mimalloc.h`: how long free memory is kept, in milliseconds.
const PURGE_DELAY: c_int = 15;
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

#[expect(unsafe_code, reason = "the mimalloc crate has no way to set options or to purge")]
// SAFETY: These are the signatures in `mimalloc.h`. Any thread may call them with any argument.
unsafe extern "C" {
    /// Has no effect if an environment variable sets the option.
    safe fn mi_option_set_default(option: c_int, value: c_long);
    safe fn mi_collect(force: bool);
}

/// Adapts the allocator to a process that may use `bytes` of memory. Call this before starting
/// threads.
///
/// By default, mimalloc returns free memory to the system only after a delay. Under load, it has
/// reused that memory by then, often as a page of 4 MiB for a few blocks. All of that page then
/// stays resident.
pub fn fit_memory(bytes: u64) {
    if bytes < AMPLE_MEMORY_BYTES {
        mi_option_set_default(PURGE_DELAY, 0);
    }
}

/// Starts a thread that returns free memory to the system once its delay has passed.
///
/// mimalloc itself does so only after thousands of further allocations. A quiet process would
/// therefore keep the memory of its last burst.
pub fn start_purging() -> io::Result<()> {
    let purge = || {
        loop {
            thread::sleep(PURGE_INTERVAL);
            mi_collect(false);
        }
    };
    thread::Builder::new().name("sluice-purge".into()).spawn(purge).map(drop)
}

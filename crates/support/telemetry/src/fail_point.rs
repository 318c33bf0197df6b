//! Named points in the code at which a test can kill or stop the process, or cause a panic. In
//! release builds, they do nothing.
//!
//! With `SLUICE_FAIL_POINT=queue.appended:200:FILE`, the process aborts when it reaches the fail
//! point `queue.appended` for the 200th time or later, provided that `FILE` exists. If `FILE`
//! contains exactly `stop`, the process instead deletes the file and stops (SIGSTOP) until it gets
//! SIGCONT. If `FILE` contains exactly `panic`, the task or thread panics.

#[cfg(debug_assertions)]
mod enabled {
    use std::path::{Path, PathBuf};
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    struct FailPoint {
        name: String,
        /// The fail point triggers only when `hits` has reached this number.
        min_hits: u64,
        /// The fail point triggers only while this file exists.
        trigger: PathBuf,
        /// How often the fail point has been reached.
        hits: AtomicU64,
    }

    fn configured() -> Option<&'static FailPoint> {
        static FAIL_POINT: OnceLock<Option<FailPoint>> = OnceLock::new();
        let read = || {
            let text = std::env::var("SLUICE_FAIL_POINT").ok()?;
            let mut parts = text.splitn(3, ':');
            let name = parts.next()?;
            let min_hits = parts.next()?;
            let trigger = parts.next()?;
            Some(FailPoint {
                name: name.to_owned(),
                min_hits: min_hits.parse().ok()?,
                trigger: PathBuf::from(trigger),
                hits: AtomicU64::new(0),
            })
        };
        FAIL_POINT.get_or_init(read).as_ref()
    }

    pub(super) fn hit(name: &'static str) {
        let Some(fail_point) = configured().filter(|fail_point| fail_point.name == name) else {
            return;
        };
        let hits = fail_point.hits.fetch_add(1, Ordering::Relaxed) + 1;
        if hits < fail_point.min_hits {
            return;
        }
        match std::fs::read_to_string(&fail_point.trigger) {
            Ok(text) if text == "stop" => stop_process(&fail_point.trigger),
            Ok(text) if text == "panic" => panic!("fail point {name}"),
            Ok(_) => std::process::abort(),
            Err(_) => {}
        }
    }

    fn stop_process(trigger: &Path) {
        use rustix::process::{Signal, getpid, kill_process};
        let stopped =
            std::fs::remove_file(trigger).is_ok() && kill_process(getpid(), Signal::STOP).is_ok();
        // SIGSTOP may take effect a little later. Keep this thread at the fail point until it does.
        std::thread::sleep(Duration::from_millis(500));
        tracing::warn!(stopped, "stopped at a fail point");
    }
}

/// Marks this place in the code as the fail point `name`.
#[inline]
pub fn hit(name: &'static str) {
    #[cfg(debug_assertions)]
    enabled::hit(name);
    #[cfg(not(debug_assertions))]
    let _ = name;
}

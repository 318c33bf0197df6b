//! Everything that differs between Linux and macOS. Both modules have the same items, which `linux`
//! documents. No other crate asks which system it runs on.
//!
//! Syncs need no function here. On macOS, `fsync` leaves the data in the drive's cache, but
//! `File::sync_all` and `File::sync_data` use `F_FULLFSYNC`. `clippy.toml` forbids other syncs.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
mod restart;
mod usage;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;
pub use restart::{has_restarted, restart};
pub use usage::ProcessUsage;

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("Sluice runs on Linux and macOS. On Windows, use WSL or Docker.");

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_an_existing_process_has_a_usage() {
        let usage = process_usage(std::process::id()).unwrap();
        assert!((1 << 16..memory_bytes().unwrap()).contains(&usage.resident_bytes), "{usage:?}");
        assert!(usage.threads > 0 && usage.age < Duration::from_hours(1), "{usage:?}");
        assert_eq!(process_usage(u32::MAX), None);
    }
}

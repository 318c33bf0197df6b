//! What the system knows about a process.

use std::time::Duration;

/// On Linux, the times are accurate to a hundredth of a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessUsage {
    /// In user and system mode.
    pub cpu: Duration,
    /// The time since the process started.
    pub age: Duration,
    pub resident_bytes: u64,
    pub threads: u64,
}

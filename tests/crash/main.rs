//! Crash tests. The broker is killed with SIGKILL at random moments under load, on a disk that
//! loses unsynced data. Then the tests check everything that it has acknowledged. The IDs in doc
//! comments (such as STO-1) refer to docs/requirements.md.
//!
//! `SLUICE_CRASH_KILLS=100` runs the long version. `SLUICE_CRASH_SEED=…` repeats a run with the
//! printed seed. The scheduling of threads differs, so the runs are similar but not identical.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]
#![allow(clippy::print_stderr, reason = "seeds, and the log of a failed broker")]
#![allow(clippy::disallowed_types, reason = "these tests run beside the broker, in real time")]

mod disk_faults;
mod journal;
mod kills;
mod lost_writes;
mod order_of_syncs;
mod polling;
mod shared_syncs;
mod state_checker;

//! The metrics that the checks for problems measure.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::problems::{ProblemKind, Severity};

static PROBLEMS: Mutex<Vec<(ProblemKind, Severity)>> = Mutex::new(Vec::new());
static CERTIFICATES: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());
static DISK_FREE_BYTES: Mutex<Option<u64>> = Mutex::new(None);

/// Takes one entry for each problem that is not silenced.
pub fn set_problems(problems: Vec<(ProblemKind, Severity)>) {
    *PROBLEMS.lock() = problems;
}

/// Takes the expiry time for each listener, in seconds since the Unix epoch.
pub fn set_certificate_expiry(by_listener: BTreeMap<String, u64>) {
    *CERTIFICATES.lock() = by_listener;
}

pub fn set_disk_free_bytes(bytes: Option<u64>) {
    *DISK_FREE_BYTES.lock() = bytes;
}

pub(super) fn problems(kind: ProblemKind, severity: Severity) -> usize {
    PROBLEMS.lock().iter().filter(|problem| **problem == (kind, severity)).count()
}

pub(super) fn certificate_expiry() -> BTreeMap<String, u64> {
    CERTIFICATES.lock().clone()
}

pub(super) fn disk_free_bytes() -> Option<u64> {
    *DISK_FREE_BYTES.lock()
}

//! The newest version of something, and older ones to fall back on.

use serde::{Deserialize, Serialize};

/// Kafka confirms records before they are on its disks, so a power cut can take the newest
/// checkpoint. Logs are therefore deleted only up to a *settled* version, which is older than the
/// time between two calls of [`Self::settle`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generations<T> {
    newest: T,
    settling: T,
    settled: T,
}

impl<T: Clone> Generations<T> {
    pub(crate) fn new(first: T) -> Self {
        Self { newest: first.clone(), settling: first.clone(), settled: first }
    }

    pub(crate) fn newest(&self) -> &T {
        &self.newest
    }

    pub(crate) fn settled(&self) -> &T {
        &self.settled
    }

    pub(crate) fn newest_first(&self) -> [&T; 3] {
        [&self.newest, &self.settling, &self.settled]
    }

    pub(super) fn set(&mut self, newest: T) {
        self.newest = newest;
    }

    pub(super) fn settle(&mut self) {
        self.settled = std::mem::replace(&mut self.settling, self.newest.clone());
    }
}

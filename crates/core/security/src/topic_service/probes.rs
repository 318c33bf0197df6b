//! Questions that tell the service from a proxy that responds in its place.
//!
//! Services deny with statuses such as 403 and 404, and so does a proxy during a deployment. But the
//! proxy refuses everything, including a *probe*: a question that the service has answered in a way
//! that no proxy would.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use super::answers::Key;
use crate::credentials::database_login::Login;
use crate::rules::question::Question;

/// The service may have changed its mind about some of them.
const MAX_PROBES: usize = 16;

pub(super) struct Probe {
    pub(super) key: Key,
    pub(super) login: Login,
    pub(super) question: Question,
}

/// The most promising one comes first.
#[derive(Default)]
pub(super) struct Probes(Mutex<VecDeque<Arc<Probe>>>);

impl Probes {
    pub(super) fn add(&self, probe: Probe) {
        let probe = Arc::new(probe);
        let mut probes = self.0.lock();
        probes.retain(|other| other.key != probe.key);
        probes.truncate(MAX_PROBES - 1);
        probes.push_front(probe);
    }

    pub(super) fn first(&self) -> Option<Arc<Probe>> {
        self.0.lock().front().cloned()
    }

    /// Keeps the probe for later, because the proxy may have refused it.
    pub(super) fn failed(&self, probe: &Probe) {
        let mut probes = self.0.lock();
        if probes.front().is_some_and(|first| first.key == probe.key) {
            probes.rotate_left(1);
        }
    }
}

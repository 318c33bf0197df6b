//! The change of rewrite rules that this node takes part in (`admin::rewrites`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_rules::RewriteChange;
use tokio::time::Instant;

/// A node forgets a change if its coordinator is silent for this long.
const LEASE: Duration = Duration::from_mins(1);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransitionId {
    pub(crate) coordinator: String,
    pub(crate) began_ms: u64,
}

struct State {
    id: TransitionId,
    rules: Arc<RewriteChange>,
    /// No node stores messages under the old rules any more.
    is_settled: bool,
    expires: Instant,
}

#[derive(Default)]
pub(crate) struct Transition(Mutex<Option<State>>);

impl Transition {
    fn with<T>(&self, access: impl FnOnce(&mut Option<State>) -> T) -> T {
        let mut state = self.0.lock();
        state.take_if(|state| state.expires <= Instant::now());
        access(&mut state)
    }

    /// Returns `false` during another node's change. A node coordinates one change at a time, so
    /// its own earlier one has ended.
    pub(crate) fn begin(&self, id: TransitionId, rules: Arc<RewriteChange>) -> bool {
        self.with(|state| {
            let is_free = state.as_ref().is_none_or(|it| it.id.coordinator == id.coordinator);
            if is_free {
                *state =
                    Some(State { id, rules, is_settled: false, expires: Instant::now() + LEASE });
            }
            is_free
        })
    }

    /// Returns `None` unless this node has taken part from the beginning.
    pub(crate) fn renew(&self, id: &TransitionId, is_settled: bool) -> Option<Arc<RewriteChange>> {
        self.with(|state| {
            let state = state.as_mut().filter(|state| state.id == *id)?;
            state.expires = Instant::now() + LEASE;
            state.is_settled |= is_settled;
            Some(Arc::clone(&state.rules))
        })
    }

    pub(crate) fn end(&self, id: &TransitionId) {
        self.0.lock().take_if(|state| state.id == *id);
    }

    /// Returns the change while messages can follow either list of rules.
    pub(super) fn unsettled(&self) -> Option<Arc<RewriteChange>> {
        self.with(|state| {
            state.as_ref().filter(|it| !it.is_settled).map(|it| Arc::clone(&it.rules))
        })
    }
}

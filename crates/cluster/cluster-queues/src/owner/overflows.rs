//! Decides how far each queue may exceed its limit. This type does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::OwnLimits;
use sluice_storage::burst::{ACK_TIMEOUT, FIRST_ACK_TIMEOUT, allowance};

use crate::burst::{Activity, Cut, Level, Limited};
use crate::partition::Partition;
use crate::settings::Settings;

struct Reader {
    activity: Activity,
    /// The time left for an acknowledgement. At zero, the queue keeps its limit.
    patience: Duration,
}

impl Reader {
    fn update(&mut self, level: &Level, elapsed: Duration) {
        let is_active = std::mem::replace(&mut self.activity, level.activity) < level.activity;
        if is_active && level.activity.taken > 0 {
            self.patience = ACK_TIMEOUT;
        } else if is_active && self.patience.is_zero() {
            self.patience = FIRST_ACK_TIMEOUT;
        } else {
            self.patience = self.patience.saturating_sub(elapsed);
        }
    }
}

/// The queues of a partition that have overflowed, and are still full.
pub(super) struct Overflows {
    limit: u64,
    /// Dispatchers do not know these, so only cuts enforce them.
    own_limits: Arc<OwnLimits>,
    budget: u64,
    readers: BTreeMap<Limited, Reader>,
}

impl Overflows {
    pub(super) fn new(settings: &Settings, own_limits: &Arc<OwnLimits>) -> Self {
        // A command has no budget, but must not end the bursts that it finds.
        let own_limits = if settings.is_command { Arc::default() } else { Arc::clone(own_limits) };
        let mut overflows = Self { limit: 0, own_limits, budget: 0, readers: BTreeMap::new() };
        overflows.set_limits(settings);
        overflows
    }

    pub(super) fn set_limits(&mut self, settings: &Settings) {
        self.limit = settings.limits.messages;
        // No client can acknowledge while a command runs.
        self.budget = if settings.is_command { 0 } else { settings.burst_bytes };
    }

    /// `None` if this owner leaves the limit to the dispatchers.
    pub(super) fn limit(&self) -> Option<u64> {
        (self.budget > 0).then_some(self.limit)
    }

    pub(super) fn own_limits(&self) -> Option<&Arc<OwnLimits>> {
        self.own_limits.is_used().then_some(&self.own_limits)
    }

    /// Only the previous owner knew the readers, so all of them get time to return.
    pub(super) fn take_over(&mut self, state: &Partition) {
        let lowest = if self.own_limits.is_used() { Some(0) } else { self.limit() };
        for queue in lowest.into_iter().flat_map(|limit| state.longer_than(limit)) {
            if self.limit().is_some() || self.limit_of(&queue) < self.limit {
                self.add(queue, state, |_| ACK_TIMEOUT);
            }
        }
    }

    /// Call this when a queue may have overflowed.
    pub(super) fn watch(&mut self, queue: Limited, state: &Partition) {
        self.add(queue, state, |level| match level.has_reader {
            true => FIRST_ACK_TIMEOUT,
            false => Duration::ZERO,
        });
    }

    fn limit_of(&self, queue: &Limited) -> u64 {
        self.own_limits.of(queue.name(), self.limit)
    }

    fn add(&mut self, queue: Limited, state: &Partition, patience: fn(&Level) -> Duration) {
        if !self.readers.contains_key(&queue)
            && let Some(level) = state.level(&queue, self.limit_of(&queue)).filter(Level::overflows)
        {
            let reader = Reader { activity: level.activity, patience: patience(&level) };
            self.readers.insert(queue, reader);
        }
    }

    /// Returns the cuts that are due, or `None` if no queue exceeds its limit.
    pub(super) fn check(&mut self, state: &Partition, elapsed: Duration) -> Option<Vec<Cut>> {
        let (mut cuts, mut bursts) = (Vec::new(), Vec::new());
        self.readers.retain(|queue, reader| {
            let limit = self.own_limits.of(queue.name(), self.limit);
            let Some(level) = state.level(queue, limit) else { return false };
            reader.update(&level, elapsed);
            if !level.overflows() {
                // A new burst has a new timeout, so a stalled reader must not begin one.
                return level.has_reader && level.messages == level.limit;
            }
            let (queue, idle_since) = (queue.clone(), Some(level.activity));
            match reader.patience.is_zero() {
                true => cuts.push(Cut { queue, messages: level.limit, idle_since }),
                false => bursts.push((queue, level)),
            }
            true
        });
        let count = bursts.len();
        let used: u64 = bursts.iter().map(|(_, level)| level.burst_bytes()).sum();
        for (queue, level) in bursts {
            let allowed = allowance(self.budget, used - level.burst_bytes(), count);
            if level.burst_bytes() > allowed {
                cuts.push(Cut { queue, messages: level.capacity(allowed), idle_since: None });
            }
        }
        (count + cuts.len() > 0).then_some(cuts)
    }
}

//! Reports what tenants store, and shortens their queues. It does so with [`Cut`]s, which name the
//! queue and its new length, so an owner needs to know nothing about tenants to apply them.

use std::collections::BTreeMap;

use sluice_storage::give_way::{QueueSizeLimits, shorten};
use sluice_storage::{Shortage, StorageError, TenantStorage};

use super::shared::{Owner, Owners};
use crate::burst::Cut;
use crate::effects::Size;
use crate::index_sizes::ClusterIndex;
use crate::partition::{Partition, Upkeep};
use crate::tenant_sizes::{Report, TenantSizes, TenantTotals};

/// A small change is reported when it has lasted for this many ticks, or else after the second
/// number. Messages that only pass through thus cause few rows.
const SETTLED_TICKS: u32 = 3;
const MAX_OUTDATED_TICKS: u32 = 60;
/// The pause between two rows grows by one tick for this many tenants.
const TENANTS_PER_TICK: usize = 200;
/// After this many ticks, the reports show the effect of a cut.
const CUT_TICKS: u32 = 6;
/// Further queues are shortened in the next step.
const MAX_CUTS: usize = 10_000;

impl Owners {
    /// Each node calls this regularly, even if it owns no partition.
    pub(crate) fn sum_up_tenants(&self) -> Result<(), StorageError> {
        let (control, tenants) = (self.requests.control(), self.requests.tenants());
        if !tenants.has_tenants() {
            tenants.set_shortage(None);
            self.quota_limits.lock().clear();
            return Ok(());
        }
        let index = self.cluster_index()?;
        let TenantTotals { sizes, is_current, .. } = TenantTotals::read(control, &index, None)?;
        let (used, limit) = index.usage();
        tenants.set_shortage(Shortage::of(&sizes.messages, used, limit));
        *self.quota_limits.lock() = tenants.report(sizes.bytes, is_current);
        Ok(())
    }
}

pub(super) fn measure(tenants: &TenantStorage, state: &Partition) -> TenantSizes {
    let mut sizes = TenantSizes::default();
    for (queue, size) in state.cuttable().filter(|(_, size)| *size != Size::default()) {
        sizes.add_queue(tenants.tenant_of_queue(queue.name()), size);
    }
    for (queue, messages) in state.handed_out().filter(|(_, messages)| *messages > 0) {
        sizes.add_handed_out(tenants.tenant_of_queue(queue), messages);
    }
    sizes.keep_largest();
    sizes
}

/// Keeps the partition's [`Report`] up to date, and applies the quotas.
#[derive(Default)]
pub(super) struct TenantUpkeep {
    sizes: Option<TenantSizes>,
    unchanged_ticks: u32,
    ticks_since_row: u32,
    ticks_until_cut: u32,
}

impl TenantUpkeep {
    /// `None` if there is nothing to report.
    pub(super) fn set_sizes(&mut self, sizes: Option<TenantSizes>) {
        if self.sizes != sizes {
            (self.sizes, self.unchanged_ticks) = (sizes, 0);
        }
    }

    pub(super) fn tick(&mut self, owner: &Owner, index: &ClusterIndex) -> Result<(), StorageError> {
        let Some(sizes) = &self.sizes else { return Ok(()) };
        self.unchanged_ticks = self.unchanged_ticks.saturating_add(1);
        self.ticks_since_row = self.ticks_since_row.saturating_add(1);
        self.ticks_until_cut = self.ticks_until_cut.saturating_sub(1);
        let limits = owner.node.quota_limits.lock().clone();
        if !limits.is_empty() && self.ticks_until_cut == 0 {
            let note = |queue: &str| owner.node.requests.tenants().note_shortened(queue);
            cut(owner, &limits, Unit::Bytes, note);
            self.ticks_until_cut = CUT_TICKS;
        }
        let (control, partition) = (owner.control(), owner.log.partition);
        let (old, address) = (Report::read(control, partition)?, Some(control.address()));
        let is_urgent =
            self.ticks_until_cut > 0 || index.is_full() || old.sizes.differs_much(sizes);
        let is_late =
            self.unchanged_ticks >= SETTLED_TICKS || self.ticks_since_row >= MAX_OUTDATED_TICKS;
        let is_due = old.owner != address || old.sizes != *sizes && (is_urgent || is_late);
        if is_due && self.ticks_since_row as usize > sizes.bytes.len() / TENANTS_PER_TICK {
            let index_bytes = owner.core.borrow().state.payloads().index_bytes();
            Report { owner: address, index_bytes, sizes: sizes.clone() }.write(control, partition);
            self.ticks_since_row = 0;
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Messages,
    Bytes,
}

impl Unit {
    fn of(self, size: Size) -> u64 {
        match self {
            Self::Messages => size.messages,
            Self::Bytes => size.bytes,
        }
    }
}

/// Applies the limits to the owner's partition, and passes the name of each shortened queue to `note`.
pub(super) fn cut(owner: &Owner, limits: &QueueSizeLimits, unit: Unit, note: impl Fn(&str)) {
    let (mut cuts, core) = (Vec::new(), owner.core.borrow());
    let mut large: BTreeMap<&String, Vec<_>> = BTreeMap::new();
    for (queue, size) in core.state.cuttable() {
        let tenant = owner.node.requests.tenants().tenant_of_queue(queue.name());
        if let Some((tenant, _)) = limits.get_key_value(tenant).filter(|it| unit.of(size) > *it.1) {
            large.entry(tenant).or_default().push(((queue, size), unit.of(size)));
        }
    }
    for (tenant, queues) in large {
        let limit = limits[tenant];
        shorten(queues, limit, |(queue, size)| {
            let mut dropped = Size::default();
            for bytes in core.state.droppable(queue) {
                if unit.of(dropped) >= unit.of(size) - limit {
                    break;
                }
                dropped = Size { messages: dropped.messages + 1, bytes: dropped.bytes + bytes };
            }
            if dropped.messages > 0 && cuts.len() < MAX_CUTS {
                let messages = size.messages.saturating_sub(dropped.messages);
                cuts.push(Cut { queue: queue.into(), messages, idle_since: None });
            }
            unit.of(dropped)
        });
    }
    drop(core);
    for cut in cuts {
        note(cut.queue.name());
        owner.decide(&Upkeep::Cut(cut));
    }
}

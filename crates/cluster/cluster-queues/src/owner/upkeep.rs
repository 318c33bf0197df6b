//! The owner's regular work. Whatever it decides takes effect through the queue log.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use sluice_cluster_control::{Assignment, Progress};
use sluice_storage::{NearlyFull, StorageError, without_part};
use sluice_telemetry::{FullQueue, running_time};
use tokio::time::{sleep, timeout};

use super::memory::SizeReporter;
use super::notices;
use super::room::UsageReporter;
use super::shared::{Applied, Core, MemoryUse, Owner, TICK};
use crate::application::Forwarder;
use crate::device::Change;
use crate::effects::Size;
use crate::group::Sweep;
use crate::partition::{Partition, Upkeep};
use crate::settings::Settings;

/// The shortest time between two records that count drops.
const COUNT_PAUSE: Duration = Duration::from_millis(50);
/// A partition with more queues looks for its largest one less often.
const MEASURED_PER_TICK: usize = 16_384;

/// Reports to dispatchers and to the cluster, makes up for lost notices, and watches the memory.
pub(super) async fn tick(
    owner: &Owner,
    assignment: &Assignment,
    forwarder: &Forwarder,
) -> Result<Infallible, StorageError> {
    let (mut usage, mut reporter) = (UsageReporter::default(), SizeReporter::default());
    let (mut largest, mut budget) = (Size::default(), usize::MAX);
    loop {
        let index = owner.node.cluster_index()?;
        let (applied, stored_bytes) = owner.core.change(|core| {
            core.links.find_ended(core.state.writers());
            notices::announce(core);
            core.links.hold_back(forwarder.is_behind());
            core.links.flush_all();
            budget = budget.saturating_add(MEASURED_PER_TICK);
            if budget >= core.state.devices().len() {
                (largest, budget) = (core.state.largest(), 0);
                report_nearly_full(owner, &core.state, largest);
                if !core.is_replaying && !owner.node.settings.is_command {
                    usage.count(&owner.node, &index, &core.state);
                }
            }
            let used = MemoryUse {
                reserved_bytes: 0,
                index_bytes: core.state.payloads().index_bytes(),
                unsaved_bytes: core.store.unsaved_bytes(),
            };
            core.peak_index_bytes = core.peak_index_bytes.max(used.index_bytes);
            owner.node.report_memory(owner.log.partition, used);
            (core.applied, core.state.payloads().bytes())
        });
        assignment.report(Progress {
            stored_bytes,
            largest_queue_bytes: largest.bytes,
            ..lag(applied, owner.node.requests.settings().get().limits.record_time_ms())
        });
        reporter.tick(owner, &index, largest.messages);
        usage.tick(owner, &index)?;
        sleep(TICK).await;
    }
}

/// Visits the queues again only if the largest one is half full.
fn report_nearly_full(owner: &Owner, state: &Partition, largest: Size) {
    let Settings { limits, burst_bytes, .. } = owner.node.requests.settings().get();
    let limit = Size { messages: limits.messages, bytes: limits.bytes };
    let found = match largest.exceeds(Size { messages: limit.messages / 2, bytes: limit.bytes / 2 })
    {
        true => state.nearly_full(limit, burst_bytes),
        false => NearlyFull::default(),
    };
    owner.node.nearly_full.lock().insert(owner.log.partition, found);
}

fn lag(applied: Applied, now_ms: u64) -> Progress {
    let Applied { lag_records, bytes, records, written_ms, .. } = applied;
    let lag_ms = if lag_records > 0 { now_ms.saturating_sub(written_ms) } else { 0 };
    let lag_bytes = lag_records * (bytes / records.max(1));
    Progress { lag_records, lag_bytes, lag_ms, ..Progress::default() }
}

/// Compares the queues with the tables, because a crashed node closes and removes nothing.
pub(super) async fn sweep(owner: &Owner) -> Infallible {
    let (mut cursor, mut groups) = (String::new(), Sweep::new(ttl_ms(owner)));
    loop {
        sleep(TICK).await;
        if sweep_once(owner, &mut cursor, &mut groups) {
            owner.barrier().await;
        }
    }
}

fn ttl_ms(owner: &Owner) -> u64 {
    owner.node.requests.settings().get().limits.ttl_ms
}

/// Returns whether it has requested anything.
fn sweep_once(owner: &Owner, cursor: &mut String, groups: &mut Sweep) -> bool {
    let (node, as_of, core) = (&owner.node, owner.control().position(), owner.core.borrow());
    let state = &core.state;
    let expiry_ms = running_time::expiry_ms(ttl_ms(owner));
    let devices = state.devices().sweep(cursor, &node.sessions, expiry_ms);
    let roster = node.groups.roster();
    let groups = roster.map_or(Vec::new(), |roster| groups.run(state.groups(), &*roster, as_of));
    let is_unsure = Cell::new(false);
    let mut applications = state.applications().sweep(state.groups(), as_of, &|client_id| {
        let session = node.sessions.get(client_id).inspect_err(|_| is_unsure.set(true));
        Some(session.ok()??.incarnation)
    });
    if is_unsure.get() {
        applications.clear();
    }
    let partition = owner.log.partition;
    for request in &devices {
        if matches!(request.change, Change::Expire) {
            node.requests.send_as_of(partition, request, expiry_ms);
        } else {
            node.requests.send(partition, request);
        }
    }
    groups.iter().for_each(|change| node.requests.send(partition, change));
    applications.iter().for_each(|change| node.requests.send(partition, change));
    devices.len() + groups.len() + applications.len() > 0
}

/// Shortens the queues that exceed their limit by more than a burst allows. Returns when the owner
/// must stop, and has applied all its cuts.
pub(super) async fn cut_until_stopped(owner: &Owner, assignment: &Assignment) {
    while timeout(TICK, assignment.stopped()).await.is_err() {
        let due = {
            let Core { overflows, state, .. } = &mut *owner.core.borrow();
            overflows.set_limits(&owner.node.requests.settings().get());
            overflows.check(state, TICK)
        };
        let Some(cuts) = due else { continue };
        for cut in cuts {
            if cut.idle_since.is_none() && owner.core.borrow().overflows.limit().is_some() {
                FullQueue::DeviceBurst.warn(without_part(cut.queue.name()));
            }
            owner.decide(&Upkeep::Cut(cut));
        }
        // This also stops the readers' time while acknowledgements cannot pass through Kafka.
        owner.barrier().await;
    }
}

/// Claims the drops for this node's metrics. Returns when the owner must stop, but not while a
/// claim is on its way, because no other node would count those drops.
pub(super) async fn count_drops_until_stopped(owner: &Owner, assignment: &Assignment) {
    loop {
        let is_due = async {
            owner.until(|core| !core.is_replaying && !core.state.drops().is_empty()).await;
            timeout(TICK, owner.until(|core| core.state.drops().has_drops())).await.ok();
        };
        tokio::select! {
            biased;
            () = assignment.stopped() => return,
            () = is_due => {}
        }
        let before = owner.core.borrow().applied.drop_counts;
        owner.decide(&Upkeep::CountDrops);
        owner.until(|core| core.applied.drop_counts > before).await;
        timeout(COUNT_PAUSE, assignment.stopped()).await.ok();
    }
}

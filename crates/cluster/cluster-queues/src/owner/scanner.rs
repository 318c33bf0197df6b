//! Reads the payload log: to refill the cache, to serve loads that the cache cannot, and to find
//! garbage and lost payloads.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use sluice_cluster_services::RecordNumber;
use sluice_storage::StorageError;
use sluice_storage::record::BATCH_VERSION;
use sluice_telemetry::Throttle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::shared::{Core, Owner, TICK};
use super::store::BATCH_KEYS;
use crate::codec::decode_message;
use crate::partition::Upkeep;
use crate::payload_log::PayloadScan;
use crate::payloads::PayloadId;

/// Garbage is mostly left by the previous owner, so the first search for it is early.
const FIRST_CLEANING: Duration = Duration::from_mins(10);
const CLEANING_INTERVAL: Duration = Duration::from_hours(24);
const MIN_PAUSE: Duration = Duration::from_millis(100);

static FAILURE_LOG: Throttle = Throttle::per_minute();

fn is_needed(core: &Core) -> bool {
    core.store.has_wanted() || core.cache.accepts_payloads() && !core.store.missing().is_empty()
}

/// Whether the cache takes payloads as fast as they arrive.
fn keeps_up(core: &Core) -> bool {
    core.cache.accepts_payloads() && core.store.has_room_for_refill()
}

/// Returns if loads still wait after a tick, while the cache is behind.
async fn until_loads_are_late(owner: &Owner) {
    loop {
        owner.until(|core| core.store.has_wanted()).await;
        let served = timeout(TICK, owner.until(|core| !core.store.has_wanted())).await;
        if served.is_err() && !keeps_up(&owner.core.borrow()) {
            return;
        }
    }
}

pub(super) async fn scan_when_needed(owner: &Owner) -> Infallible {
    let (mut cleaning_at, mut last_searched) = (Instant::now() + FIRST_CLEANING, None);
    loop {
        timeout_at(cleaning_at, owner.until(is_needed)).await.ok();
        // A refill serves all loads on its way.
        let next = Some(owner.core.borrow())
            .filter(|core| !keeps_up(core))
            .and_then(|core| core.store.next_search(last_searched));
        if let Some((id, from)) = next {
            last_searched = Some(id);
            if search(owner, id, from).await.is_ok() && !owner.core.borrow().store.is_wanted(id) {
                continue;
            }
            owner.core.borrow().store.forget_landmarks();
        }
        let started = Instant::now();
        let is_cleaning = cleaning_at <= started;
        let is_refill = !is_cleaning && owner.core.borrow().cache.accepts_payloads();
        let can_search = is_refill && owner.core.borrow().store.refill_start().is_some();
        let scanned = tokio::select! {
            biased;
            // A search finds the wanted payloads sooner.
            () = owner.until(|core| core.cache.is_full), if is_refill => continue,
            () = until_loads_are_late(owner), if can_search => continue,
            scanned = scan(owner, is_cleaning) => scanned,
        };
        match scanned {
            Ok(()) if is_cleaning => cleaning_at = started + CLEANING_INTERVAL,
            Ok(()) => {}
            Err(error) => {
                if FAILURE_LOG.ready().is_some() {
                    let log = owner.payload_log();
                    tracing::warn!(%log, %error, "cannot read queued messages");
                }
            }
        }
        // Leave Kafka time for its other work.
        sleep(started.elapsed().clamp(MIN_PAUSE, 4 * TICK)).await;
    }
}

/// Reads from a landmark until it has passed the payload.
async fn search(owner: &Owner, wanted: PayloadId, from: RecordNumber) -> Result<(), StorageError> {
    let mut scan = PayloadScan::open(owner.logs(), owner.payload_log()).await?;
    scan.skip_to(from);
    let mark = |id, number| owner.core.borrow().store.add_landmark(id, number);
    while owner.core.borrow().store.is_wanted(wanted) {
        let Some(records) = scan.next_marked(mark).await? else { break };
        for (id, value) in records.iter().filter(|(_, value)| !value.is_empty()) {
            offer(owner, *id, value)?;
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Passes a record on if it is needed. Returns `false` if it turns out to be damaged. A record of a
/// later release is an error instead, because it must not count as lost.
fn offer(owner: &Owner, id: PayloadId, value: &[u8]) -> Result<bool, StorageError> {
    if owner.core.borrow().store.needs(id) {
        match decode_message(value) {
            Ok(message) => owner.core.change(|core| core.store.found(id, message)),
            Err(_) if value.first() == Some(&BATCH_VERSION) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

async fn scan(owner: &Owner, is_cleaning: bool) -> Result<(), StorageError> {
    // These were saved before the scan begins, so it must find them.
    let mut unseen = owner.core.borrow().store.missing().clone();
    let mut garbage = BTreeSet::new();
    let mut scan = PayloadScan::open(owner.logs(), owner.payload_log()).await?;
    let start = owner.core.borrow().store.refill_start().filter(|_| !is_cleaning);
    scan.skip_to(start.unwrap_or_default());
    let mark = |id, number| owner.core.borrow().store.add_landmark(id, number);
    while let Some(records) = scan.next_marked(mark).await? {
        for (id, value) in records {
            if value.is_empty() {
                garbage.remove(&id);
                continue;
            }
            if owner.core.borrow().is_garbage(id) {
                garbage.insert(id);
            } else if offer(owner, id, &value)? {
                unseen.remove(&id);
                // A load never waits for the cache. What does not fit is left to a later refill.
                let may_continue = |Core { store, cache, .. }: &Core| {
                    store.has_room_for_refill() || store.has_wanted() || !cache.accepts_payloads()
                };
                owner.until(may_continue).await;
            }
        }
        if !is_cleaning && !is_needed(&owner.core.borrow()) {
            return Ok(());
        }
        tokio::task::yield_now().await;
    }
    let lost: Vec<_> = owner.core.change(|core| {
        garbage.into_iter().for_each(|id| core.store.free(id));
        unseen.intersection(core.store.missing()).copied().collect()
    });
    if start.is_some() {
        // Only a scan of the whole log proves a loss.
        if !lost.is_empty() {
            owner.core.borrow().store.forget_landmarks();
        }
        return Ok(());
    }
    for ids in lost.chunks(BATCH_KEYS) {
        owner.decide(&Upkeep::Lost(ids.iter().copied().collect()));
        owner.barrier().await;
    }
    Ok(())
}

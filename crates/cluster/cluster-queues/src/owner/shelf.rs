//! Keeps the partition's shelf in the cache equal to its saved payloads, as far as they fit.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use sluice_storage::{LogIncarnation, StorageError};
use tokio::time::{Instant, sleep, timeout_at};

use super::shared::{Core, Owner, TICK};
use super::store::BATCH_KEYS;
use crate::codec::encode_message;
use crate::payloads::PayloadId;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For a partition without payloads, whose shelf can only have garbage.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Payloads leave the rest of the cache's memory to its other users.
const FULL_PERCENT: u64 = 85;
/// The owners write at the same time, each before it sees the others' writes. Together, these may
/// take this much.
const WRITES_PERCENT: u64 = 5;
/// From here on, each check removes a fraction of the shelf, because other data needs the memory.
const EVICT_PERCENT: u64 = 95;
const EVICT_FRACTION: u64 = 16;

pub(crate) fn shelf_name(incarnation: LogIncarnation, partition: u32) -> String {
    format!("payloads:{:x}:{partition}", incarnation.get())
}

pub(super) async fn keep_shelf(owner: &Owner) -> Infallible {
    loop {
        let Err(error) = serve(owner).await;
        // The cache reports its own outage in the log and the health check.
        tracing::debug!(log = %owner.log, %error, "cannot use the cache for payloads");
        owner.core.change(|core| (core.cache.is_away, core.cache.memory) = (true, None));
        sleep(TICK).await;
    }
}

async fn serve(owner: &Owner) -> Result<Infallible, StorageError> {
    let has_work = |core: &Core| {
        core.store.has_stale_keys() || core.store.has_uncached() && !core.cache.is_full
    };
    loop {
        check(owner).await?;
        let checked = Instant::now();
        let is_in_use = |core: &Core| has_work(core) || core.state.payloads().len() > 0;
        timeout_at(checked + IDLE_CHECK_INTERVAL, owner.until(is_in_use)).await.ok();
        let due = checked + CHECK_INTERVAL;
        while Instant::now() < due && timeout_at(due, owner.until(has_work)).await.is_ok() {
            remove_stale(owner).await?;
            put_next(owner).await;
        }
    }
}

/// After an error, the next check finds the keys that remain.
async fn remove_stale(owner: &Owner) -> Result<(), StorageError> {
    let stale = owner.core.borrow().store.take_stale_keys();
    for ids in stale.chunks(BATCH_KEYS) {
        owner.cache().remove(&owner.shelf, ids.iter().map(|id| id.key()).collect()).await?;
    }
    Ok(())
}

async fn put_next(owner: &Owner) {
    let partitions = u64::from(owner.control().layout().queue);
    let max_bytes = owner.core.borrow().cache.part(WRITES_PERCENT) / partitions;
    let batch = owner.core.borrow().store.next_to_cache(max_bytes as usize);
    if batch.is_empty() || owner.core.borrow().cache.is_full {
        return;
    }
    let entries = batch.iter().map(|(id, message)| (id.key(), encode_message(message))).collect();
    if owner.cache().put(&owner.shelf, entries).await.is_err() {
        // A cache that refuses writes may still answer reads. The next check tells.
        owner.core.change(|core| core.cache.is_full = true);
        return;
    }
    let has_more = owner.core.change(|core| {
        batch.iter().for_each(|(id, _)| core.store.cached(*id));
        core.store.has_uncached() || core.store.must_hurry()
    });
    // A flood can fill the cache between two checks.
    if has_more {
        measure(owner).await;
    }
}

async fn measure(owner: &Owner) {
    // A server need not allow this call. If it is away, the next call fails too.
    let memory = owner.cache().memory(&owner.shelf).await.ok();
    owner.core.change(|core| {
        core.cache.memory = memory;
        core.cache.is_full = core.cache.is_above(FULL_PERCENT);
    });
}

async fn check(owner: &Owner) -> Result<(), StorageError> {
    let expected = {
        let core = owner.core.borrow();
        core.store.expected_keys(core.state.payloads().len())
    };
    let count = owner.cache().count(&owner.shelf).await?;
    measure(owner).await;
    let is_suspect = owner.core.change(|core| {
        // The loads are repeated. The cache is faster, and may have a payload that Kafka has lost.
        if std::mem::take(&mut core.cache.is_away) {
            core.store.cancel_searches();
        }
        std::mem::take(&mut core.cache.is_suspect)
    });
    if is_suspect || !expected.contains(&(count as usize)) {
        compare(owner).await?;
    }
    if owner.core.borrow().cache.is_above(EVICT_PERCENT) {
        evict(owner, count.div_ceil(EVICT_FRACTION) as usize).await?;
    }
    Ok(())
}

/// Removes the newest payloads, which readers need last. The payload log has them all.
async fn evict(owner: &Owner, count: usize) -> Result<(), StorageError> {
    let mut newest: Vec<_> = {
        let Core { state, store, .. } = &*owner.core.borrow();
        state.payloads().ids().rev().filter(|id| store.is_cached(*id)).take(count).collect()
    };
    if newest.len() < count {
        // An earlier owner has cached payloads that this one has read from the log again.
        newest = list(owner).await?.into_iter().rev().take(count).collect();
    }
    for ids in newest.chunks(BATCH_KEYS) {
        owner.cache().remove(&owner.shelf, ids.iter().map(|id| id.key()).collect()).await?;
        let Core { state, store, .. } = &mut *owner.core.borrow();
        let used = ids.iter().filter(|id| state.payloads().contains(**id));
        used.for_each(|id| store.mark_missing(*id));
    }
    Ok(())
}

async fn list(owner: &Owner) -> Result<BTreeSet<PayloadId>, StorageError> {
    let (mut present, mut cursor) = (BTreeSet::new(), 0);
    loop {
        let (keys, next) = owner.cache().keys(&owner.shelf, cursor).await?;
        present.extend(keys.iter().filter_map(|key| PayloadId::from_key(key)));
        cursor = next;
        if cursor == 0 {
            return Ok(present);
        }
    }
}

/// Finds missing payloads and garbage.
async fn compare(owner: &Owner) -> Result<(), StorageError> {
    let mut present = list(owner).await?;
    owner.core.change(|core| {
        for id in core.state.payloads().ids().filter(|id| !present.remove(id)) {
            core.store.mark_missing(id);
        }
        present.retain(|id| core.is_garbage(*id));
        present.into_iter().for_each(|id| core.store.free(id));
    });
    Ok(())
}

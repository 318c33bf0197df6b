//! Adds the payloads to notices, and sends them.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use sluice_storage::MessageRef;
use tokio::task::coop::unconstrained;
use tokio::time::{sleep, timeout};

use super::shared::{Core, Owner};
use super::waiting::Pending;
use crate::codec::decode_message;
use crate::effects::{Notice, Output};
use crate::payloads::PayloadId;

/// After this time, a load turns from the cache to the payload log.
const CACHE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a busy downlink is checked while notices wait for it.
const BUSY_PAUSE: Duration = Duration::from_millis(5);

/// Sends the notice with the next flush if it can, and lets it wait otherwise.
pub(super) fn dispatch(core: &mut Core, notice: Notice) {
    let node = notice.node;
    if core.links.has_ended(node) {
        return;
    }
    let messages = notice.payloads.iter().map(|id| core.store.in_memory(*id)).collect();
    let pending = Pending { notice, messages };
    let has_room = || !core.links.is_busy(node) && !core.waiting.has_complete_for(node);
    if pending.messages.is_empty() || pending.is_complete() && has_room() {
        core.links.add(&pending.notice, pending.messages.into_iter().flatten());
    } else if !core.waiting.push(pending) {
        core.links.mark_lost(node);
    }
}

/// Makes up for lost notices.
pub(super) fn announce(core: &mut Core) {
    let nodes = core.links.announce(|node| core.waiting.is_crowded(node));
    if nodes.is_empty() {
        return;
    }
    let mut output = Output::default();
    core.state.announce(&mut output);
    for notice in output.notices.into_iter().filter(|notice| nodes.contains(&notice.node)) {
        dispatch(core, notice);
    }
}

/// Sends the waiting notices that have all their payloads, or those that have not.
pub(super) async fn send_waiting(owner: &Owner, complete: bool) -> Infallible {
    loop {
        owner.until(|core| core.waiting.has(complete)).await;
        let batch = {
            let Core { waiting, state, links, .. } = &mut *owner.core.borrow();
            waiting.take(complete, state.payloads(), |node| links.is_busy(node))
        };
        if batch.is_empty() {
            sleep(BUSY_PAUSE).await;
            continue;
        }
        let mut absent = BTreeSet::new();
        for Pending { notice, messages } in &batch {
            let pairs = notice.payloads.iter().zip(messages);
            absent.extend(pairs.filter_map(|(id, message)| message.is_none().then_some(*id)));
        }
        let loaded = load(owner, absent).await;
        let core = &mut *owner.core.borrow();
        for Pending { notice, messages } in batch {
            core.waiting.finish(&notice);
            let pairs = notice.payloads.iter().zip(messages);
            let messages = pairs.map(|(id, message)| message.or_else(|| loaded.get(id).cloned()));
            match messages.collect::<Option<Vec<_>>>() {
                Some(messages) => core.links.add(&notice, messages.into_iter()),
                None => core.links.mark_lost(notice.node),
            }
        }
        core.links.flush();
    }
}

/// Looks in memory, in the cache, and in the payload log. If the result is incomplete, the caller
/// must look at the state again, because a payload may have been freed.
pub(super) async fn load(
    owner: &Owner,
    ids: BTreeSet<PayloadId>,
) -> BTreeMap<PayloadId, MessageRef> {
    let (mut found, mut absent) = (BTreeMap::new(), Vec::new());
    for id in ids {
        match owner.core.borrow().store.in_memory(id) {
            Some(message) => drop(found.insert(id, message)),
            None => absent.push(id),
        }
    }
    if absent.is_empty() {
        return found;
    }
    // A refill can add these during the request, which is no reason to compare the whole shelf.
    let mut known_missing = BTreeSet::from_iter(absent.iter().copied());
    known_missing.retain(|id| owner.core.borrow().store.missing().contains(id));
    let cached = from_cache(owner, &absent).await;
    let has_answered = cached.is_some();
    found.extend(cached.unwrap_or_default());
    let mut searches = Vec::new();
    owner.core.change(|core| {
        absent.retain(|id| !found.contains_key(id) && core.state.payloads().contains(*id));
        for id in absent {
            if has_answered {
                core.cache.is_suspect |= core.store.is_cached(id) && !known_missing.contains(&id);
                core.store.mark_missing(id);
            }
            searches.push((id, core.store.want(id)));
        }
    });
    for (id, search) in searches {
        // Thousands of results would use up the budget of the owner's task again and again.
        found.extend(unconstrained(search).await.map(|message| (id, message)));
    }
    found
}

/// `None` if the cache does not answer.
async fn from_cache(owner: &Owner, ids: &[PayloadId]) -> Option<Vec<(PayloadId, MessageRef)>> {
    if owner.core.borrow().cache.is_away {
        return None;
    }
    let get = owner.cache().get(&owner.shelf, ids.iter().map(|id| id.key()).collect());
    let Ok(Ok(values)) = timeout(CACHE_TIMEOUT, get).await else {
        owner.core.change(|core| core.cache.is_away = true);
        return None;
    };
    let pairs = ids.iter().zip(values);
    Some(pairs.filter_map(|(id, value)| Some((*id, decode_message(&value?).ok()?))).collect())
}

//! The DEVICE queues whose sessions have a limit of their own. The rows of the sessions store these
//! limits, so an engine keeps them only in memory.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use sluice_mqtt::ClientId;

/// The drops of further queues are only counted.
const MAX_OVERFLOWED: usize = 10_000;

#[derive(Debug, Default)]
pub struct OwnLimits {
    /// Saves most brokers the lock.
    is_used: AtomicBool,
    limits: RwLock<HashMap<ClientId, NonZeroU32>>,
    overflowed: Mutex<BTreeSet<ClientId>>,
}

impl OwnLimits {
    #[inline]
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    pub fn set(&self, client: &ClientId, limit: Option<NonZeroU32>) {
        if let Some(limit) = limit {
            self.limits.write().insert(client.clone(), limit);
            self.is_used.store(true, Ordering::Release);
        } else if self.is_used() {
            self.limits.write().remove(client);
        }
    }

    /// The client's limit in messages. It never exceeds `common`, the limit of all queues.
    #[inline]
    pub fn of(&self, client: &str, common: u64) -> u64 {
        let own = if self.is_used() { self.limits.read().get(client).copied() } else { None };
        own.map_or(common, |own| common.min(own.get().into()))
    }

    /// Call this when a full queue drops messages. Returns whether its own limit is the cause.
    pub fn note_overflow(&self, client: &str, common: u64) -> bool {
        if self.of(client, common) == common {
            return false;
        }
        let mut overflowed = self.overflowed.lock();
        if overflowed.len() < MAX_OVERFLOWED && !overflowed.contains(client) {
            overflowed.insert(ClientId::new(client));
        }
        true
    }

    /// The clients whose own limits have dropped messages since the last call.
    pub fn take_overflowed(&self) -> BTreeSet<ClientId> {
        std::mem::take(&mut self.overflowed.lock())
    }
}

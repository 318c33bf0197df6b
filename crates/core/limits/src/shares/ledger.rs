//! Counts what each tenant has of one resource, and applies the reserve to it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ahash::AHashMap;
use parking_lot::{Mutex, MutexGuard};
use sluice_mqtt::ClientId;
use sluice_mqtt::mount::tenant_of_client;
use tokio::time::Instant;

use super::reserve::{Growth, Reserve};
use super::resource::{SharedResource, Sharing};

/// Freed room stays with its tenant for between one and two such periods.
pub(super) const RETURN_PERIOD: Duration = Duration::from_mins(1);

/// The tenants' parts of one resource. The resource's owner reports every change, and enforces the
/// limit itself. Without tenants, this refuses nothing.
///
/// A call takes constant time, apart from one pass over the tenants in each [`RETURN_PERIOD`], and
/// after the limit or their number has changed. It takes no other lock, so the caller may hold any.
pub struct Shares {
    ends_with_connection: bool,
    count_tenants: OnceLock<Box<dyn Fn() -> usize + Send + Sync>>,
    state: Mutex<State>,
}

/// The clients outside tenants have the empty name.
#[derive(Default)]
struct State {
    /// Only those that hold something.
    tenants: AHashMap<Box<str>, Part>,
    /// Counts [`Part::held`].
    reserve: Reserve,
    /// The amounts of [`PendingShare`]s that are not stored yet. [`Part::used`] includes them.
    pending: AHashMap<ClientId, u64>,
    /// `None` if freed room is not kept.
    period_end: Option<Instant>,
    /// The latest refusal of each tenant.
    refusals: BTreeMap<Box<str>, Instant>,
}

#[derive(Clone, Copy, Default)]
struct Part {
    used: u64,
    /// The highest use in the current and in the previous period.
    peaks: [u64; 2],
}

impl Part {
    /// What the tenant uses, and the room that is kept for it.
    fn held(self) -> u64 {
        self.used.max(self.peaks[0]).max(self.peaks[1])
    }
}

fn tenant_of(client: &ClientId) -> &str {
    tenant_of_client(client.as_str()).unwrap_or_default()
}

impl State {
    fn change(&mut self, client: &ClientId, removed: u64, added: u64) {
        let name = tenant_of(client);
        let (name, mut part) =
            self.tenants.remove_entry(name).unwrap_or_else(|| (name.into(), Part::default()));
        let held = part.held();
        if self.period_end.is_some() {
            part.peaks[0] = part.peaks[0].max(part.used);
        }
        part.used = (part.used + added).saturating_sub(removed);
        self.reserve.replace(held, part.held());
        if part.held() > 0 {
            self.tenants.insert(name, part);
        }
    }

    fn begin_period(&mut self, end: Option<Instant>, forgets_all: bool) {
        self.period_end = end;
        self.tenants.retain(|_, part| {
            let held = part.held();
            part.peaks = [0, if forgets_all { 0 } else { part.peaks[0] }];
            self.reserve.replace(held, part.held());
            part.held() > 0
        });
    }

    fn admits(&mut self, client: &ClientId, request: Request, tenants: usize) -> bool {
        let name = tenant_of(client);
        let part = self.tenants.get(name).copied().unwrap_or_default();
        let own = part.used + request.amount;
        self.reserve.adapt(request.limit, tenants, self.tenants.values().map(|part| part.held()));
        let fits = tenants == 0
            || own <= part.held()
            || self.reserve.allows(part.held(), own, request.growth);
        if !fits {
            self.refusals.insert(name.into(), Instant::now());
        }
        fits
    }
}

#[derive(Clone, Copy)]
struct Request {
    amount: u64,
    limit: u64,
    growth: Growth,
}

impl Shares {
    pub fn new(resource: SharedResource) -> Arc<Self> {
        let ends_with_connection =
            matches!(resource.sharing(), Sharing::Reserve { ends_with_connection: true, .. });
        let (count_tenants, state) = Default::default();
        Arc::new(Self { ends_with_connection, count_tenants, state })
    }

    /// `count` returns how many tenants exist, including those that use nothing yet. It must not
    /// take a lock. Only the first call has an effect.
    pub fn set_tenants(&self, count: impl Fn() -> usize + Send + Sync + 'static) {
        self.count_tenants.get_or_init(|| Box::new(count));
    }

    /// Records that the client now has `new` in place of `old`. Growth is taken from the client's
    /// [`PendingShare`] first, so that it never counts twice.
    pub fn replace(&self, client: &ClientId, old: u64, new: u64) {
        if old == new {
            return;
        }
        let mut state = self.lock();
        let mut counted = 0;
        if let Some(pending) = state.pending.get_mut(client) {
            counted = new.saturating_sub(old).min(*pending);
            *pending -= counted;
        }
        state.change(client, old + counted, new);
    }

    pub fn add(&self, client: &ClientId, amount: u64) {
        self.replace(client, 0, amount);
    }

    pub fn remove(&self, client: &ClientId, amount: u64) {
        self.replace(client, amount, 0);
    }

    /// Whether the client may add `amount`. Hold the owner's lock until that amount is added.
    pub fn admits(&self, client: &ClientId, amount: u64, limit: u64, growth: Growth) -> bool {
        let tenants = self.tenants();
        tenants == 0 || self.lock().admits(client, Request { amount, limit, growth }, tenants)
    }

    /// Like [`Self::admits`] and [`Self::add`] in one step, for an owner without a lock.
    pub fn try_add(&self, client: &ClientId, amount: u64, limit: u64) -> bool {
        let (mut state, request) = (self.lock(), Request { amount, limit, growth: Growth::New });
        let fits = state.admits(client, request, self.tenants());
        if fits {
            state.change(client, 0, amount);
        }
        fits
    }

    /// Begins a write whose amounts the owner adds once they are stored. A client has one such
    /// write at a time.
    pub fn begin(self: &Arc<Self>, client: &ClientId) -> PendingShare {
        PendingShare((self.tenants() > 0).then(|| (Arc::clone(self), client.clone())))
    }

    /// The tenants that were refused within `window`. `None` stands for the clients outside tenants.
    pub fn refused(&self, window: Duration) -> Vec<Option<Box<str>>> {
        let mut state = self.state.lock();
        state.refusals.retain(|_, at| at.elapsed() < window);
        state.refusals.keys().map(|name| (!name.is_empty()).then(|| name.clone())).collect()
    }

    fn tenants(&self) -> usize {
        self.count_tenants.get().map_or(0, |count| count())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let now = (self.ends_with_connection && self.tenants() > 0).then(Instant::now);
        let next_end = now.map(|now| now + RETURN_PERIOD);
        match (now, state.period_end) {
            (None, None) => {}
            (Some(now), Some(end)) if now < end => {}
            (Some(now), Some(end)) if now < end + RETURN_PERIOD => {
                state.begin_period(Some(end + RETURN_PERIOD), false);
            }
            (Some(_), _) | (None, Some(_)) => state.begin_period(next_end, true),
        }
        state
    }
}

impl fmt::Debug for Shares {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shares").finish_non_exhaustive()
    }
}

/// Keeps room for one write of a client, so that a tenant cannot pass the reserve with many clients
/// at once. Drop it when the outcome of the write is known.
pub struct PendingShare(Option<(Arc<Shares>, ClientId)>);

impl PendingShare {
    /// Returns `false` if the rest of `limit` is reserved for other tenants.
    pub fn try_add(&mut self, amount: u64, limit: Option<u64>, growth: Growth) -> bool {
        let (Some((shares, client)), Some(limit)) = (&self.0, limit) else { return true };
        let mut state = shares.lock();
        let fits = state.admits(client, Request { amount, limit, growth }, shares.tenants());
        if fits {
            state.change(client, 0, amount);
            *state.pending.entry(client.clone()).or_default() += amount;
        }
        fits
    }

    /// Frees the room that the write has not used. Another write can follow.
    pub fn release(&mut self) {
        let Some((shares, client)) = &self.0 else { return };
        let mut state = shares.lock();
        if let Some(unused) = state.pending.remove(client).filter(|unused| *unused > 0) {
            state.change(client, unused, 0);
        }
    }
}

impl Drop for PendingShare {
    fn drop(&mut self) {
        self.release();
    }
}

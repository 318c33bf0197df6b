//! Admits only as many CONNECTs at once as this node can finish (docs/decisions/048).

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::mount::TenantName;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The limit rises while CONNECTs are quicker than this, and falls while they are slower.
pub(super) const TARGET: Duration = Duration::from_secs(1);
/// Each CONNECT moves the limit by this much, so one round of them by at most half.
const STEP: f64 = 0.5;
pub(crate) const MIN_LIMIT: f64 = 128.0;
const MAX_LIMIT: f64 = 16_384.0;

/// A waiting client's tenant, and a number that rises with each client.
type Place = (Option<TenantName>, u64);

pub(super) struct Admission(Mutex<State>);

struct State {
    limit: f64,
    running: usize,
    /// `listener.max_connections` limits their number.
    waiting: BTreeMap<Place, oneshot::Sender<()>>,
    arrivals: u64,
    last_tenant: Option<TenantName>,
}

/// Counts a CONNECT as running until this is dropped.
pub(super) struct Permit {
    admission: Arc<Admission>,
    /// Set if the client had to wait. It may still do so.
    place: Option<Place>,
    since: Instant,
}

impl Admission {
    pub(super) fn new() -> Arc<Self> {
        let (running, waiting, arrivals, last_tenant) = Default::default();
        let state = State { limit: MIN_LIMIT, running, waiting, arrivals, last_tenant };
        Arc::new(Self(Mutex::new(state)))
    }

    pub(super) fn try_enter(self: &Arc<Self>) -> Option<Permit> {
        let mut state = self.0.lock();
        state.has_room().then(|| {
            state.running += 1;
            self.permit(None)
        })
    }

    /// Cancel safe: yes.
    pub(super) async fn enter(self: &Arc<Self>, tenant: Option<TenantName>) -> Permit {
        let (admit, admitted) = oneshot::channel();
        let mut permit = {
            let mut state = self.0.lock();
            state.arrivals += 1;
            let place = (tenant, state.arrivals);
            state.waiting.insert(place.clone(), admit);
            state.admit_waiting();
            self.permit(Some(place))
        };
        // Dropping the sender is the signal.
        admitted.await.ok();
        permit.since = Instant::now();
        permit
    }

    fn permit(self: &Arc<Self>, place: Option<Place>) -> Permit {
        Permit { admission: Arc::clone(self), place, since: Instant::now() }
    }
}

impl State {
    fn has_room(&self) -> bool {
        self.running < self.limit as usize
    }

    fn admit_waiting(&mut self) {
        while self.has_room()
            && let Some(place) = self.next()
        {
            self.waiting.remove(&place);
            self.running += 1;
            self.last_tenant = place.0;
        }
    }

    /// Tenants take turns. Their newest client comes first, because it will not give up soon.
    fn next(&self) -> Option<Place> {
        let after_last = (Excluded((self.last_tenant.clone(), u64::MAX)), Unbounded);
        let next = self.waiting.range(after_last).next().or(self.waiting.first_key_value());
        let ((tenant, _), _) = next?;
        self.waiting.range(..=(tenant.clone(), u64::MAX)).next_back().map(|(it, _)| it.clone())
    }
}

impl Permit {
    /// Adapts the limit to the time that this CONNECT has taken.
    pub(super) fn finish(self) {
        let mut state = self.admission.0.lock();
        if self.since.elapsed() > TARGET {
            state.limit = (state.limit - STEP).max(MIN_LIMIT);
        } else if !state.waiting.is_empty() {
            state.limit = (state.limit + STEP).min(MAX_LIMIT);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.admission.0.lock();
        if self.place.as_ref().is_none_or(|place| state.waiting.remove(place).is_none()) {
            state.running -= 1;
            state.admit_waiting();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tenants_take_turns_with_their_newest_client() {
        let admission = Admission::new();
        let mut running: Vec<_> = std::iter::from_fn(|| admission.try_enter()).collect();
        assert!(admission.enter(None).now_or_never().is_none(), "this client gives up");
        let order = Mutex::new(Vec::new());
        let connect = async |name: &'static str| {
            let _permit = admission.enter(TenantName::new(&name[..1]).ok()).await;
            order.lock().push(name);
        };
        let clients = join_all(["a1", "b1", "a2", "a3", "a4", "b2"].map(connect));
        tokio::join!(biased; clients, async { drop(running.pop()) });
        assert_eq!(*order.lock(), ["a4", "b2", "a3", "b1", "a2", "a1"]);
        drop(running);
        assert_eq!(admission.0.lock().running, 0);
    }

    /// The node finishes a fixed number of CONNECTs a second, after a round trip to its storage.
    #[tokio::test(start_paused = true)]
    async fn a_storm_keeps_the_rate_and_no_connect_takes_long() {
        for (per_second, round_trip_ms) in [(200, 10), (2000, 10), (2000, 600)] {
            let (admission, began) = (Admission::new(), Instant::now());
            let busy_until = Arc::new(Mutex::new(began));
            let connect = |_| {
                let (admission, busy_until) = (Arc::clone(&admission), Arc::clone(&busy_until));
                sluice_telemetry::task::spawn("client", async move {
                    let permit = admission.enter(None).await;
                    let now = Instant::now();
                    let done = now.max(*busy_until.lock()) + Duration::from_secs(1) / per_second;
                    *busy_until.lock() = done;
                    sleep(done - now + Duration::from_millis(round_trip_ms)).await;
                    permit.finish();
                    now.elapsed()
                })
            };
            let times = join_all((0..20 * per_second).map(connect)).await;
            let longest = times.into_iter().map(Result::unwrap).max().unwrap();
            assert!(longest < 2 * TARGET, "{longest:?}");
            assert!(began.elapsed() < Duration::from_secs(26), "{:?}", began.elapsed());
        }
    }
}

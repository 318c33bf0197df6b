//! The metrics of tenants. The first tenants that use this node get series of their own, and all
//! later ones share a label. A tenant keeps its label, so that no counter ever falls.

use std::collections::BTreeMap;

use parking_lot::Mutex;

const MAX_LABELS: usize = 100;
/// No tenant can have this name.
const OTHERS: &str = "(other)";

static BY_LABEL: Mutex<BTreeMap<String, TenantMetrics>> = Mutex::new(BTreeMap::new());

/// The pairs are inbound and outbound.
#[derive(Clone, Copy, Debug, Default)]
pub struct TenantMetrics {
    pub messages: [u64; 2],
    pub bytes: [u64; 2],
    pub refusals: u64,
    pub connections: u64,
    pub stored_bytes: u64,
}

/// Takes each active tenant's current connections and stored bytes, and its other numbers since the
/// last call.
pub fn update_tenants(active: &[(&str, TenantMetrics)], exists: impl Fn(&str) -> bool) {
    let mut all = BY_LABEL.lock();
    all.retain(|label, _| label == OTHERS || exists(label));
    all.values_mut().for_each(|metrics| (metrics.connections, metrics.stored_bytes) = (0, 0));
    for &(name, new) in active {
        let label = if all.len() < MAX_LABELS || all.contains_key(name) { name } else { OTHERS };
        let sum = all.entry(label.into()).or_default();
        for direction in 0..2 {
            sum.messages[direction] += new.messages[direction];
            sum.bytes[direction] += new.bytes[direction];
        }
        sum.refusals += new.refusals;
        sum.connections += new.connections;
        sum.stored_bytes += new.stored_bytes;
    }
}

pub(super) fn series<T>(of: impl Fn(&str, &TenantMetrics) -> T) -> Vec<T> {
    BY_LABEL.lock().iter().map(|(label, metrics)| of(label, metrics)).collect()
}

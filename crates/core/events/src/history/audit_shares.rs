//! Divides half of a list of the audit log among the tenants. A tenant may use as much as it leaves
//! free, so the first one gets a quarter of the list, and there is room for the next.

use std::collections::HashMap;

/// The typical size of a stored event. A single node limits its logs by size.
pub const EVENT_BYTES: usize = 250;

/// All amounts are in events of the typical size.
#[derive(Debug, Default)]
pub(super) struct Shares {
    used: HashMap<String, usize>,
    free: usize,
    /// No tenant has asked for room since the list was counted.
    pub(super) is_current: bool,
}

impl Shares {
    pub(super) fn new(capacity: usize) -> Self {
        Self { used: HashMap::new(), free: capacity / 2, is_current: true }
    }

    pub(super) fn add(&mut self, tenant: &str, bytes: usize) {
        let amount = bytes.div_ceil(EVENT_BYTES);
        *self.used.entry(tenant.to_owned()).or_default() += amount;
        self.free = self.free.saturating_sub(amount);
    }

    pub(super) fn try_add(&mut self, tenant: &str, bytes: usize) -> bool {
        self.is_current = false;
        let fits = self.used.get(tenant).unwrap_or(&0) + bytes.div_ceil(EVENT_BYTES) <= self.free;
        if fits {
            self.add(tenant, bytes);
        }
        fits
    }
}

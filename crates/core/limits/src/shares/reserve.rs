//! Decides who may use the last quarter of a shared limit.
//!
//! | the tenants with more than | may together have |
//! |---|---|
//! | an equal share | 3/4 of the limit |
//! | an eighth of an equal share | 7/8 |
//!
//! The last eighth holds an eighth of an equal share for all tenants at once. So each tenant gets
//! that much, even if it comes last and all others are hostile.
//!
//! The rule does not depend on who came first. So after an outage or a restart, all tenants get
//! back what they had, in whatever order their devices return.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    New,
    /// Something that the tenant has becomes larger, such as a retained message. A working device
    /// does this, so it counts as within an equal share.
    OfExisting,
}

/// What each tenant can get of `limit`, whatever the others do. `tenants` excludes the clients
/// outside tenants. It is rounded up, so if there are more tenants than the last eighth has units,
/// those that come first get one each.
pub fn guaranteed_share(limit: u64, tenants: usize) -> u64 {
    equal_share(limit, tenants).div_ceil(8)
}

fn equal_share(limit: u64, tenants: usize) -> u64 {
    limit.div_ceil(tenants as u64 + 1)
}

/// What the tenants of each row have together.
#[derive(Clone, Copy, Default)]
pub(super) struct Reserve {
    limit: u64,
    tenants: usize,
    above_equal: u64,
    above_guaranteed: u64,
}

impl Reserve {
    /// `parts` has the amount of each tenant. It is read only if the limit or the number of tenants
    /// has changed.
    pub(super) fn adapt(&mut self, limit: u64, tenants: usize, parts: impl Iterator<Item = u64>) {
        if (self.limit, self.tenants) != (limit, tenants) {
            *self = Self { limit, tenants, ..Self::default() };
            parts.for_each(|part| self.replace(0, part));
        }
    }

    /// Records that a tenant now has `new` in place of `old`.
    pub(super) fn replace(&mut self, old: u64, new: u64) {
        for (sum, share) in [
            (&mut self.above_equal, equal_share(self.limit, self.tenants)),
            (&mut self.above_guaranteed, guaranteed_share(self.limit, self.tenants)),
        ] {
            let counted = |part| if part > share { part } else { 0 };
            *sum = *sum - counted(old) + counted(new);
        }
    }

    /// Whether a tenant may have `new` in place of `old`.
    pub(super) fn allows(mut self, old: u64, new: u64, growth: Growth) -> bool {
        self.replace(old, new);
        let Self { limit, tenants, above_equal, above_guaranteed } = self;
        let is_modest = new <= equal_share(limit, tenants) || growth == Growth::OfExisting;
        new <= guaranteed_share(limit, tenants)
            || above_guaranteed <= limit - limit.div_ceil(8)
                && (is_modest || above_equal <= limit - limit.div_ceil(4))
    }
}

//! Decides who may use the last quarter of a shared limit.
//!
//! | the tenant would have | it may fill the limit to |
//! |---|---|
//! | more than an equal share | 3/4 |
//! | up to an equal share | 7/8 |
//! | up to an eighth of an equal share | the end |
//!
//! The last eighth holds the third row of all tenants at once. So each tenant gets that much, even
//! if it comes last and all others are hostile.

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

/// Whether a tenant may have `own`, if all together then have `total`.
pub(super) fn allows(limit: u64, tenants: usize, own: u64, total: u64, growth: Growth) -> bool {
    let is_modest = own <= equal_share(limit, tenants) || growth == Growth::OfExisting;
    let reserve = limit.div_ceil(if is_modest { 8 } else { 4 });
    own <= guaranteed_share(limit, tenants) || total <= limit - reserve
}

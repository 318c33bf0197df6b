//! Divides the resources that tenants share: whoever uses the most gives way
//! (docs/decisions/046-fair-shares.md). Clients outside tenants count as one tenant.
//!
//! * `resource`: all shared resources, and how the rule applies to each
//! * `reserve`: who may use the last part of a limit
//! * `ledger`: what each tenant has of one resource

mod ledger;
mod reserve;
mod resource;
#[cfg(test)]
mod tests;

pub use ledger::{PendingShare, Shares};
pub use reserve::{Growth, guaranteed_share};
pub use resource::{SharedResource, Sharing};

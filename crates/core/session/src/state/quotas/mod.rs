//! The quotas and the usage of tenants (docs/tenant-quotas.md).
//!
//! * `notices`: names a reached quota in timelines and problems
//! * `stored`: tells the engine about tenants, and warns when their queues run out of space
//! * `room`: finds the closed queues that a message would enlarge
//! * `meter`: measures and stores usage
//! * `checks`: connects the quotas to the tables that count for them

pub(crate) mod checks;
mod meter;
mod notices;
mod room;
pub(crate) mod shares;
mod stored;

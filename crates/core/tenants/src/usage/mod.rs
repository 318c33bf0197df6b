//! What a tenant uses.
//!
//! * `totals`: the numbers of a day, or of a part of it
//! * `pace`: applies the two rate quotas, and divides them among the nodes
//! * `requests`: applies the quota for connects and changes of subscriptions
//! * `live`: the state of one tenant on this node
//! * `days`: the stored totals of all tenants and nodes

mod days;
mod live;
mod pace;
mod requests;
mod totals;

pub use days::{DAY_MS, DailyUsage, KEPT_DAYS};
pub use live::Usage;
pub use pace::Demand;
pub use requests::Requests;
pub use totals::Totals;

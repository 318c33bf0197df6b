//! Moves the subscriptions of one session to new rewrite rules. `admin::rewrites` directs the steps.
//!
//! * `impact`: who is affected
//! * `plan`: which subscriptions move, and which must stay
//! * `steps`: adds the new filters, and removes the old ones

pub(crate) mod impact;
mod plan;
pub(crate) mod steps;

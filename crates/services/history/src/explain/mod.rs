//! Explains what happened to past messages (docs/decisions/037).
//!
//! A missing record proves something only if the records are complete for that time. Otherwise the
//! answer names a [`Doubt`]. This module finds the answer, and `crates/services/admin` puts it into words.
//!
//! Each module uses only those above it:
//!
//! | module | contents |
//! |---|---|
//! | `near_miss` | why a filter almost matches a topic |
//! | `away` | why a client had no connection |
//! | `answer` | the result |
//! | `own_names` | the result in a tenant's names |
//! | `moments` | a table at the time of each of many messages |
//! | `tables` | sessions and subscriptions around the time of the message |
//! | `records` | what the journals say about the message, and where they have holes |
//! | `journals` | collects these records for many messages |
//! | `fate` | the outcome for one copy |
//! | `copies` | the copies that the subscriptions called for |
//! | `absence` | why a client had no matching subscription |
//! | `retained` | whether a later SUBSCRIBE may have brought the message |
//! | `search` | finds messages, and refused PUBLISH packets |
//! | `missing` | similar topics, and publishers that were turned away |
//! | `denials` | the subscriptions that a client was denied |
//! | `cases` | explains one message, or many at once |
//! | `period`, `deliveries` | the messages of a period, and their sum for one client |
//! | `explainer` | [`Explainer`], which connects these |

mod absence;
mod answer;
mod away;
mod cases;
mod copies;
mod deliveries;
mod denials;
mod explainer;
mod fate;
mod journals;
mod missing;
mod moments;
mod near_miss;
mod own_names;
mod period;
mod records;
mod retained;
mod search;
mod tables;
#[cfg(test)]
mod tests;

pub use answer::{Absence, Cause, Change, Doubt, Ending, Explanation, Outcome, Recipient};
pub use away::{Away, WhyAway};
pub use deliveries::{Counts, Deliveries, DeliveryGap, Finding, Status};
pub use denials::{Denial, Denials};
pub use explainer::Explainer;
pub use near_miss::NearMiss;
pub use period::Period;
pub use search::{Found, Wanted};

//! Explains what happened to a past message (docs/decisions/037).
//!
//! A missing record proves something only if the records are complete for that time. Otherwise the
//! answer names a [`Doubt`]. This module finds the answer, and `crates/services/admin` puts it into words.
//!
//! Each module uses only those above it:
//!
//! | module | contents |
//! |---|---|
//! | `near_miss` | why a filter almost matches a topic |
//! | `answer` | the result |
//! | `tables` | sessions and subscriptions around the time of the message |
//! | `records` | what the journals say about the message, and where they have holes |
//! | `fate` | the outcome for one copy |
//! | `copies` | the copies that the subscriptions called for |
//! | `absence` | why a client had no matching subscription |
//! | `search` | finds messages, and refused PUBLISH packets |
//! | `explainer` | [`Explainer`], which connects these |

mod absence;
mod answer;
mod copies;
mod explainer;
mod fate;
mod near_miss;
mod records;
mod search;
mod tables;
#[cfg(test)]
mod tests;

pub use answer::{Absence, Cause, Change, Doubt, Ending, Explanation, Outcome, Recipient};
pub use explainer::Explainer;
pub use near_miss::NearMiss;
pub use search::{Found, Wanted};

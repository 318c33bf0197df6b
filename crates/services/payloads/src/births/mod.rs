//! Finds the birth that preceded a Sparkplug message. A new birth can give every alias another
//! meaning, so a source counts only if it would also show any birth in between:
//!
//! 1. The *certificate* is the retained copy of the newest birth. It answers for most messages.
//! 2. The history has all births since some time (`past`).
//! 3. The queue of an integration has the births that match its filters (`queued`).
//!
//! The birth of a node also ends the earlier births of its devices.

mod finder;
mod moment;
mod past;
mod queued;

pub use finder::Births;
pub(crate) use moment::Question;
pub use moment::Subject;
pub use queued::QueuedBirths;

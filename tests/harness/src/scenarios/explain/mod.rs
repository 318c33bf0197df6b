//! Explanations of where a past message went.

pub mod outcomes;
pub mod stage;

//! Explanations of where a past message went.

pub mod causes;
pub mod deliveries;
pub mod outcomes;
pub mod stage;

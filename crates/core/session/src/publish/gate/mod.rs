//! Limits the work that is stored but not routed yet, and decides whose turn it is
//! (docs/decisions/034). Both engines use it.
//!
//! * `cost`: the work that messages cause, counted in copies
//! * `speed`, `pace`: how much work a lane admits
//! * `turns`: the order of the waiting tenants and clients
//! * `lane`: hands out permits up to a limit
//! * `brake`: keeps heavy publishers below Kafka's quota
//! * `slowed`: the publishers that have had to wait
//! * `lanes`: the lanes of a node
//! * `admission`: one publisher's access to the lanes
//! * `append`: returns a permit when its batch is routed

mod admission;
mod append;
mod brake;
mod cost;
mod lane;
mod lanes;
mod pace;
mod slowed;
mod speed;
#[cfg(test)]
mod tests;
mod turns;

pub(crate) use admission::{Admission, Ticket, Turn};
pub(super) use append::{GatedAppend, Unrouted};
pub(super) use brake::Brake;
pub(crate) use cost::Load;
pub(super) use lanes::Gate;
pub(super) use pace::Pace;
pub use slowed::SlowedPublisher;

//! The first pass over the tail. A later record can refuse or move the copy of an earlier message,
//! so no copy is stored until the whole tail has been read.

mod decisions;
mod exchanges;
mod replay;
mod subscriptions;
mod tables;
#[cfg(test)]
mod tests;

pub(crate) use replay::{Destination, History};
pub(crate) use tables::Tables;

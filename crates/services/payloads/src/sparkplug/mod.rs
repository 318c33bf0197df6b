//! Sparkplug B. A *birth* lists the metrics of an edge node or a device. Later messages can omit the
//! type of a metric, and replace its name with a number, the *alias*.

mod compression;
mod definitions;
mod topic;
mod values;

pub(crate) use compression::expand;
pub use definitions::Definitions;
pub(crate) use definitions::needs_birth;
pub(crate) use topic::Topic;
pub(crate) use values::{Completion, payload_type};

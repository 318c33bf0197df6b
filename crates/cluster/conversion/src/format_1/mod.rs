//! Decodes data format 1, and the unnumbered format before it, which is a subset.

mod addressed;
pub(crate) mod commit;
pub(crate) mod entry;
mod fields;
#[cfg(any(test, feature = "test-util"))]
pub(crate) mod fuzzing;
pub(crate) mod keys;
pub(crate) mod members;
pub(crate) mod queue;
pub(crate) mod record;
#[cfg(test)]
mod tests;

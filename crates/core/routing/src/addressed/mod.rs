//! The log records that routing itself writes: copies that are addressed to one queue. `append`
//! writes them, and `decisions` remembers them, so that a repeated record has no effect.

pub(crate) mod append;
pub(crate) mod decisions;
mod recent_moves;

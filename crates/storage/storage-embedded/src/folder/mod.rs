//! Decides whether the engine may open a data folder: `format_file` checks its format,
//! `unfinished_repair` looks for an interrupted repair, and `check` looks for damage.

pub(crate) mod check;
pub(crate) mod format_file;
pub(crate) mod unfinished_repair;

//! Delayed messages: those published to `$delayed/<seconds>/<topic>` (docs/decisions/040).

pub(crate) mod table;
pub(crate) mod topic;

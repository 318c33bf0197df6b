//! `sluice ctl export`, `diff` and `apply` (docs/configuration-in-git.md).

mod changes;
mod mistakes;
mod round_trip;
mod team;

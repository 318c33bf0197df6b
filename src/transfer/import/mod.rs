//! Imports the data and the settings that `sluice_migration` reads from a `source`. `store`
//! writes the data, and `config_file` the settings. The `command` runs both, and prints a `report`
//! and the `next_steps`.

mod bridges;
mod command;
mod config_file;
mod next_steps;
mod progress;
mod report;
mod source;
mod store;

pub use command::{ImportArgs, run};

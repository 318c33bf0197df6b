//! Sluice, a clustered MQTT broker: acknowledged messages survive a crash, and a slow client never
//! affects the others.
//!
//! The crate `sluice_listener` accepts connections, and `sluice_session` reads the packets of each
//! client and writes its messages to the log. Then `sluice_routing` finds the recipients of each
//! message, and `sluice_delivery` sends it to them. The modules of this crate combine those crates
//! into a program. Each uses only those listed before it:
//!
//! * `error` defines the error type of startup and of the commands
//! * [`plan`] verifies the signed license that limits the throughput and the sessions of a cluster
//! * [`config`] combines the settings into the configuration of each module
//! * [`broker`] opens storage, starts all tasks and stops them in order
//! * [`transfer`] makes and restores backups, and imports the data of another broker
//! * [`repair`] repairs a damaged data folder on the command line
//!
//! ARCHITECTURE.md describes all crates and modules, and how they may depend on each other.

pub mod broker;
pub mod config;
mod error;
pub mod plan;
pub mod repair;
pub mod transfer;

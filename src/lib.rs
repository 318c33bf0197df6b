//! Sluice, a clustered MQTT broker: acknowledged messages survive a crash, and a slow client never
//! affects the others.
//!
//! The crate `sluice_server` accepts connections, reads the packets of each client and writes its
//! messages to the log. Then `sluice_routing` finds the recipients of each message, and
//! `sluice_delivery` sends it to them. The modules of this crate combine those crates into a
//! program:
//!
//! * [`plan`] verifies the signed license that limits the throughput and the sessions of a cluster
//! * [`admin`] serves health, metrics and the REST API over HTTP
//! * [`config`] combines the settings into the configuration of each module
//! * [`broker`] opens storage, starts all tasks and stops them in order
//! * [`backup`] makes and restores backups on the command line
//! * [`repair`] repairs a damaged data folder on the command line
//! * [`cluster_backup`] writes the tables and queues of a running cluster into a backup
//! * [`import`] imports the data of another broker
//!
//! ARCHITECTURE.md describes all crates and modules, and how they may depend on each other.

pub mod import;

pub mod plan;

pub mod admin;

pub mod config;

pub mod broker;

pub mod backup;

pub mod repair;

pub mod cluster_backup;

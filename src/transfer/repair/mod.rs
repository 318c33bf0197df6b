//! `sluice repair` on a stopped cluster: writes everything readable into a backup
//! (docs/decisions/028).
//!
//! The command joins a private view of the cluster, in which the ordinary dispatchers route the
//! messages that are left. It runs no queue owner, so nothing expires or overflows.
//!
//! | module | contents |
//! |---|---|
//! | `checks` | which records can be decoded |
//! | `logs` | the readable records of Kafka, followed by those of this process |
//! | `read_only` | the tables and the cache of that view |
//! | `report` | what the operator must know |
//! | `command` | the steps |
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | local appends | 1 | completes the appends of this process |

mod checks;
mod command;
mod logs;
mod read_only;
mod report;

pub(crate) use command::run;

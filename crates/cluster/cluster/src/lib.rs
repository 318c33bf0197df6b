//! Starts and stops the parts of a cluster node: the control log, the dispatchers, the queue owners
//! and the history. The broker runs them on Kafka and Redis, and the simulation in memory.
//!
//! | module | contents |
//! |---|---|
//! | `sessions` | what the parts need to know about sessions |
//! | `tables` | all tables behind one [`TableStore`](sluice_storage::TableStore) |
//! | `calls` | carries administrators' questions between nodes |
//! | `idle_logs` | lets Kafka free the space of logs without traffic |
//! | `spreads` | spreads shared groups over queue partitions |
//! | `node` | [`Cluster`], and the order in which its parts start and stop |
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | calls | 1 | sends questions and answers to other nodes |
//! | idle logs | 1 | on the table writer, appends fillers |
//! | spreads, group parts | 1 each | follow the definitions of shared groups; let members read their parts |
//! | quota | 1 per token bucket | leases tokens of the quota for this node |

mod calls;
mod idle_logs;
mod node;
mod sessions;
mod spreads;
mod tables;

pub use node::{Cluster, Settings};
pub use sluice_cluster_queues::Limits as QueueLimits;
pub use sluice_cluster_queues::application::Topics;
pub use sluice_cluster_services::{Layout, Services};

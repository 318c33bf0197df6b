//! The control log of a cluster: members, tables, workers and checkpoints.
//!
//! Every node reads the whole control log, and applies it to the same state: which runs are alive,
//! which run works on each partition, where the checkpoints are, and the rows of the tables. Kafka
//! orders the records, so the nodes need no other agreement. A *run* is one process of a node.
//!
//! Each module uses only those above it:
//!
//! | module | contents |
//! |---|---|
//! | `watched` | [`Watched`], a value that tasks can wait for |
//! | `record` | the records of the control log |
//! | `state` | the state of the cluster as a function of these records, and the placement of workers |
//! | `tables` | the current rows, those that are not in the table topics yet, and their past |
//! | `settings` | [`Settings`] |
//! | `appender` | writes this run's records, and waits until they are read back |
//! | `run` | what the tasks of a run share |
//! | `losses` | notices and reports records that Kafka has lost |
//! | `liveness` | heartbeats, and failure detection |
//! | `reach` | finds out whether this node alone cannot reach one of Kafka's brokers |
//! | `witness` | compares this node's position with that of the others, through the cache |
//! | `row_batches` | applies rows, those of different clients in parallel |
//! | `reader` | applies the control log |
//! | `checkpoint` | saves and loads the states of workers |
//! | `workers` | starts and stops the workers of this node |
//! | `downlink` | [`Downlink`]: messages to one run |
//! | `table_writer` | copies rows to the table topics |
//! | `trimming` | deletes old records of all logs |
//! | `first_state` | [`FirstState`], for a cluster that starts with data |
//! | [`salvage`] | the saved state and the checkpoints of a damaged cluster |
//! | `startup` | loads the saved state, and joins the cluster |
//! | `growth` | [`Growth`], for a cluster that gets more partitions |
//! | `control` | [`Control`], the handle to all this |
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | control reader | 1 | applies records, and reports silent nodes |
//! | heartbeat | 1 | writes two heartbeats per second, unless the main runtime hangs |
//! | witness, reach | 1 each | find out whether this node alone has lost Kafka, or a part of it |
//! | seen records | 1 | notes how far this node's workers have read |
//! | downlink | 1 | passes messages to their handlers |
//! | worker | 1 per partition | runs the partition's worker while it is placed on this node |
//! | table writer, trimming | 1 each | work only on the first node by name |

mod appender;
mod checkpoint;
mod control;
mod downlink;
mod first_state;
mod growth;
mod liveness;
mod losses;
mod reach;
mod reader;
mod record;
mod row_batches;
mod run;
pub mod salvage;
mod settings;
mod startup;
mod state;
mod table_writer;
mod tables;
#[cfg(test)]
mod tests;
mod trimming;
mod watched;
mod witness;
mod workers;

pub use checkpoint::Checkpoint;
pub use control::Control;
pub use downlink::{Channel, Downlink, DownlinkSender};
pub use first_state::FirstState;
pub use growth::Growth;
pub use record::{Progress, Spread, StoredCheckpoint, describe_record, messages_record};
pub use settings::Settings;
pub use state::{Address, PastLayout, Spreads};
pub use tables::changes::{Change, Values};
pub use tables::{Feed, Resolve, RetainedRows, RetainedTopic, Rows, accept_all};
pub use trimming::Keeper;
pub use watched::Watched;
pub use workers::Assignment;

//! What a cluster needs from Kafka and Redis.
//!
//! The cluster's crates use only these traits, and the documentation of each trait is its complete
//! contract. `sluice-storage-cluster` implements them on the real services. `memory` implements
//! them with injected faults, so that the simulation runs the same code as a real node.
//!
//! | module | contents |
//! |---|---|
//! | `position` | positions that are never used twice, even if Kafka loses records |
//! | `layout` | the logs of a cluster, and the partition of each client and queue |
//! | `logs` | [`Logs`]: ordered, durable records |
//! | `table_topics` | [`TableTopics`]: the tables, as of one position of the control log |
//! | `damage` | the error for a record that no node can get past |
//! | `cache` | [`Cache`]: values that can be lost at any time |

mod cache;
mod damage;
mod layout;
mod logs;
#[cfg(any(test, feature = "test-util"))]
pub mod memory;
mod position;
mod services;
mod table_topics;

pub use cache::{Cache, CacheMemory};
pub use damage::{REPAIR_ADVICE, damaged};
pub use layout::{Layout, LogId, Topic};
pub use logs::{
    Bounds, LogReader, LogWriter, Logs, NewRecord, OnWritten, Read, ReadFrom, Record, WriteError,
    Written, write, write_all,
};
pub use position::RecordNumber;
pub use services::Services;
pub use table_topics::{SavedRow, SavedTables, TableTopics, TableWriter};

//! The publish log and the tables of a cluster, stored in Apache Kafka.
//!
//! Messages and table rows share one partition of the log topic (`tbmq.msg.all`), so every node
//! applies them in the same order (docs/decisions/005). A message is identified by the position of
//! its batch in the log and its index in that batch. A subscription applies to the messages that
//! follow its row in the log.
//!
//! Each table has a compacted topic of its own, to which the checkpointer copies rows from the log.
//! The state topic (`tbmq.sys.state`) contains the commit of each node: the position up to which
//! its dispatcher has routed the log, and the dispatcher's state. When a node starts, it reads the
//! table topics, picks the oldest among the commits of all cluster members, and reads the log from
//! that commit's position.
//!
//! ```text
//! append, put ─▶ LogWriter ─▶ log topic ─▶ LogReader ─┬─▶ ConsumerQueue ─▶ dispatcher
//!                                                     └─▶ KafkaTableStore ─▶ observers
//! dispatcher commits, table rows ─▶ KafkaCheckpointer ─▶ state topic, table topics
//! ```
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | kafka sender | 1 thread | sends records |
//! | kafka reports | 1 thread | handles delivery reports, which say whether Kafka has stored a record, and completes appends of messages |
//! | kafka reader | 1 thread | reads the log, and completes this node's appends that are still pending when it reads their records, such as those of table rows |
//! | kafka checkpointer | 1 thread | writes the dispatcher's commits and the table rows to their Kafka topics |
//! | kafka heartbeat | 1 thread | writes this node's heartbeats and its requests to pause publishers (docs/decisions/034) to the log, and declares silent nodes failed |

mod accumulator;
mod admin;
mod application;
mod blocking_writer;
mod check;
mod checkpointer;
mod consumer_queue;
#[cfg(test)]
mod damaged_batch;
mod duties;
mod export;
mod flush;
mod format;
mod health;
mod heartbeat;
mod log;
mod native_admin;
mod needs;
mod open;
mod pending_appends;
mod reader;
mod scan;
mod settings;
#[cfg(test)]
mod stored_records;
mod tables;
mod topic_spec;
mod writer;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use sluice_storage::{
    ClusterExport, LogOffset, Peers, Position, PublishLog, StorageError, TableStore,
};

use self::heartbeat::Heartbeat;
use self::log::KafkaLog;
use crate::Redis;

pub use application::ApplicationLogs;
pub use needs::{KafkaNeeds, Prepared, inspect, prepare};
pub use settings::KafkaSettings;

// The phases of the Kafka storage's lifecycle. The phase never decreases.
const RUNNING: u8 = 0;
/// The threads exit, but the checkpointer first writes the last commit and the remaining rows.
const STOPPING: u8 = 1;
/// The threads exit without writing a checkpoint.
const STOPPED: u8 = 2;

/// The running Kafka storage. If it is dropped without [`Kafka::stop`], the next start recovers as
/// after a crash.
pub struct Kafka {
    log: Arc<KafkaLog>,
    phase: Arc<AtomicU8>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    settings: Arc<KafkaSettings>,
    peers: Arc<Peers>,
    heartbeat: Arc<Heartbeat>,
}

impl fmt::Debug for Kafka {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Kafka")
    }
}

/// The log offset of the record at Kafka offset 0.
const FIRST_OFFSET: LogOffset = LogOffset::new(1);

/// The position of the record at a Kafka offset.
fn position(offset: u64) -> Position {
    Position { partition: 0, offset: FIRST_OFFSET + offset }
}

impl Kafka {
    /// Creates missing topics, recovers the state of earlier runs and joins the cluster. Blocks.
    /// Call [`prepare`] first, to find out whether Kafka is safe to use.
    pub fn open(settings: KafkaSettings) -> Result<Self, StorageError> {
        open::open(settings)
    }

    pub fn log(&self) -> Arc<dyn PublishLog> {
        Arc::<KafkaLog>::clone(&self.log)
    }

    pub fn tables(&self) -> Arc<dyn TableStore> {
        Arc::<tables::KafkaTableStore>::clone(&self.log.tables)
    }

    /// Access to the log and all queues, for backups. Call it inside a Tokio runtime.
    pub fn export(&self, applications: &ApplicationLogs, redis: &Redis) -> Arc<dyn ClusterExport> {
        Arc::new(export::Export {
            log: Arc::clone(&self.log),
            applications: applications.export(),
            devices: redis.export(),
            runtime: tokio::runtime::Handle::current(),
        })
    }

    pub fn needs(&self) -> KafkaNeeds {
        KafkaNeeds::new(Arc::clone(&self.settings), Arc::clone(&self.log.checkpointer.duties))
    }

    /// The nodes that share this log.
    pub fn peers(&self) -> Arc<Peers> {
        Arc::clone(&self.peers)
    }

    /// Waits until the outcomes of all appends are known, writes the last commit and leaves the
    /// cluster. Blocks. If this fails, the next start recovers from the log, as after a crash.
    pub fn stop(&self) -> Result<(), StorageError> {
        let timeout = self.settings.config.command_timeout;
        let is_drained = self.log.writer.drain(timeout);
        self.stop_threads(STOPPING);
        // Leave even after a failure, so that the other nodes need not wait for missed heartbeats.
        let left = self.heartbeat.leave(timeout);
        let problem = if !is_drained {
            "Kafka did not confirm all records before shutdown".to_owned()
        } else if let Err(error) = left {
            format!("cannot tell the other nodes that this node has left ({error})")
        } else {
            return Ok(());
        };
        Err(StorageError::Unavailable(problem))
    }

    fn stop_threads(&self, phase: u8) {
        self.phase.fetch_max(phase, Ordering::AcqRel);
        self.log.queue.close();
        self.log.checkpointer.wake();
        self.log.writer.stop_sending();
        for thread in self.threads.lock().drain(..) {
            // If the thread panicked, that has already been logged.
            drop(thread.join());
        }
    }
}

impl Drop for Kafka {
    fn drop(&mut self) {
        self.stop_threads(STOPPED);
        self.log.writer.abort();
    }
}

#[cfg(test)]
mod tests;

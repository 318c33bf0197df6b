//! The logs and the table topics of a cluster, in Apache Kafka.
//!
//! | module | contents |
//! |---|---|
//! | `open` | [`Kafka`], which connects the other parts |
//! | `logs` | the control log and the partitioned logs |
//! | `tables`, `state`, `format`, `deletions` | the table topics and the state topic |
//! | `application` | the topics of APPLICATION clients and integrations |
//! | `readable`, `salvage` | [`DamagedKafka`], which reads past damage for a repair |
//! | `earlier` | the records of data format 1, for the conversion |
//! | `partitions`, `topic_spec` | which topics a cluster has, and their settings |
//! | `segment_limits`, `segments` | the settings with which Kafka frees its disk soon |
//! | `hosts`, `syncs` | which topics Kafka must sync to survive a power cut |
//! | `needs`, `duties` | whether Kafka provides what Sluice needs |
//! | `settings`, `check`, `health` | the configuration and the errors of librdkafka's clients |
//! | `admin`, `creation`, `native_admin`, `scan`, `blocking_writer`, `flush`, `threads` | calls that block |
//!
//! # Tasks
//!
//! Each thread exists once for the control log, and once for all other logs.
//!
//! | name | number | job |
//! |---|---|---|
//! | kafka sender | 2 threads | sends records, and completes appends |
//! | kafka reports | 2 threads, if librdkafka writes the logs | completes appends |
//! | kafka reader | 2 threads, and more if a log has several readers | fetches records |

mod admin;
mod application;
mod blocking_writer;
mod check;
mod creation;
#[cfg(test)]
mod damaged_batch;
mod deletions;
mod duties;
mod earlier;
mod flush;
mod format;
mod health;
mod hosts;
mod logs;
mod native_admin;
mod needs;
mod open;
mod partitions;
mod readable;
mod salvage;
mod scan;
mod segment_limits;
mod segments;
mod settings;
mod state;
#[cfg(test)]
mod stored_records;
mod syncs;
mod tables;
mod threads;
mod topic_spec;

pub use application::{ApplicationLogs, LiveTopics, LogsOf};
pub use earlier::EarlierTopics;
pub use needs::{KafkaNeeds, Prepared, inspect, obstacles_to_storing, prepare};
pub use open::Kafka;
pub use readable::Skipped;
pub use salvage::{DamagedKafka, RecordChecks};
pub use segments::adjust_segments;
pub use settings::KafkaSettings;
pub use syncs::adjust_syncs;

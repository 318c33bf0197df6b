//! Waits until the old nodes have stopped, and elects the converter.
//!
//! The first seal ends the old log. A seal makes its writer the converter if it names the current
//! one as its predecessor. The converter repeats its seal as a heartbeat.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sluice_cluster_services::{LogId, LogWriter, Logs, NewRecord, Record, RecordNumber, write};
use sluice_storage::{LogOffset, StorageError, decode_row, encode_row};
use tokio::time::{Instant, sleep, timeout};

use crate::format_1::commit::Commit;
use crate::format_1::members::Members;
use crate::format_1::record::Content;
use crate::old_kafka::{OldLog, decode_old, old_position};

/// Every other record of the control log starts with a version above zero.
pub(crate) const SEAL_PREFIX: &[u8] = b"\0seal";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A node counts as stopped after this much silence. Old nodes apply the same limit to each other.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_PATIENCE: Duration = Duration::from_mins(5);

#[derive(Serialize, Deserialize)]
struct Seal {
    node: String,
    predecessor: Option<String>,
}

/// What this node must do next.
pub(crate) enum Turn {
    /// The old nodes have stopped, and the log is not sealed.
    Check,
    /// This node is the converter. The first seal has this position.
    Convert(LogOffset),
    /// Another node has finished the conversion.
    Join,
}

pub(crate) struct Election<'a> {
    node: &'a str,
    logs: &'a dyn Logs,
    log: OldLog,
    writer: Arc<dyn LogWriter>,
    old_nodes: Members,
    first_seal: Option<LogOffset>,
    converter: Option<String>,
    /// When an old node or, after the seal, the converter was last heard.
    heard_at: Instant,
    /// Doubles with each take-over, so that a converter that is only slow can finish at last.
    patience: Duration,
    is_over: bool,
}

impl<'a> Election<'a> {
    pub(crate) async fn open(
        logs: &'a dyn Logs,
        node: &'a str,
        commit: Commit,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            node,
            logs,
            log: OldLog::open(logs, commit.position).await?,
            writer: logs.writer(LogId::CONTROL),
            old_nodes: commit.members,
            first_seal: None,
            converter: None,
            heard_at: Instant::now(),
            patience: FAILURE_TIMEOUT,
            is_over: false,
        })
    }

    /// Waits for as long as old nodes run, or another node converts. `report` gets the reason.
    pub(crate) async fn turn(&mut self, report: &dyn Fn(String)) -> Result<Turn, StorageError> {
        let mut reported = String::new();
        loop {
            while !self.log.has_caught_up() {
                self.read().await?;
            }
            let is_silent = self.heard_at.elapsed() >= self.patience;
            let old_nodes: Vec<&str> = self.old_nodes.alive().map(|(node, _)| node).collect();
            let reason = match self.first_seal.zip(self.converter.as_deref()) {
                _ if self.is_over => return Ok(Turn::Join),
                None if is_silent || old_nodes.is_empty() => return Ok(Turn::Check),
                None => format!(
                    "waiting for nodes of the previous release to stop (nodes={})",
                    old_nodes.join(",")
                ),
                Some((seal, converter)) if converter == self.node => {
                    return Ok(Turn::Convert(seal));
                }
                Some(_) if is_silent => {
                    self.seal().await?;
                    continue;
                }
                Some((_, converter)) => format!("waiting for node {converter} to convert the data"),
            };
            if reason != reported {
                reported.clone_from(&reason);
                report(reason);
            }
            sleep(HEARTBEAT_INTERVAL / 4).await;
            self.extend().await?;
        }
    }

    /// Asks Kafka for the end of the log. Silence counts only while Kafka answers, because nobody
    /// can send a heartbeat otherwise.
    async fn extend(&mut self) -> Result<(), StorageError> {
        let bounds = loop {
            match timeout(FAILURE_TIMEOUT / 2, self.logs.bounds(LogId::CONTROL)).await {
                Ok(bounds) => break bounds?,
                Err(_) => self.heard_at = Instant::now(),
            }
        };
        self.log.extend_to(bounds.end);
        Ok(())
    }

    /// Stands for election. Returns the number of the seal.
    pub(crate) async fn seal(&mut self) -> Result<RecordNumber, StorageError> {
        let number = write(&*self.writer, self.own_seal()).await?;
        self.log.extend_to(number.next());
        Ok(number)
    }

    /// Returns when the log gets another record.
    ///
    /// Cancel safe: yes.
    pub(crate) async fn read(&mut self) -> Result<(), StorageError> {
        self.log.next().await?.map_or(Ok(()), |record| self.apply(&record))
    }

    /// Sends heartbeats, and returns if another node has become the converter.
    pub(crate) async fn stay_converter(&mut self) -> Result<(), StorageError> {
        while !self.is_over && self.converter.as_deref() == Some(self.node) {
            self.seal().await?;
            while !self.log.has_caught_up() {
                self.read().await?;
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
        Ok(())
    }

    fn own_seal(&self) -> NewRecord {
        let seal = Seal { node: self.node.to_owned(), predecessor: self.converter.clone() };
        NewRecord::new([SEAL_PREFIX, &encode_row(&seal)].concat())
    }

    fn apply(&mut self, record: &Record) -> Result<(), StorageError> {
        if let Some(old) = decode_old(record)? {
            if let Content::Membership(change) = &old.content {
                self.old_nodes.apply(old_position(record.position), old.writer, change);
            }
            if self.first_seal.is_none() {
                self.heard_at = Instant::now();
            }
        } else if let Some(seal) = record.value.strip_prefix(SEAL_PREFIX) {
            let Seal { node, predecessor } = decode_row(seal, "seal")?;
            self.first_seal.get_or_insert(record.position);
            if self.converter.is_none() || predecessor == self.converter {
                if predecessor.is_some_and(|predecessor| predecessor != node) {
                    self.patience = MAX_PATIENCE.min(2 * self.patience);
                }
                (self.converter, self.heard_at) = (Some(node), Instant::now());
            }
        } else {
            self.is_over = true;
        }
        Ok(())
    }
}

//! The thread that writes this node's heartbeats and [pause requests](sluice_storage::Backpressure)
//! into the log, and declares silent nodes failed.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use sluice_storage::cluster::MembershipRecord;
use sluice_storage::{Peers, RunId, StorageError};
use sluice_telemetry::clock::steady_ms;
use tokio::time::Instant;

use super::KafkaSettings;
use super::blocking_writer::{BlockingWriter, OutgoingRecord};
use super::format::{PauseRequest, RecordHeader, RecordKind, encode_state};

/// How often the thread checks whether a heartbeat is due, and whether it must stop.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Heartbeat {
    pub(super) settings: Arc<KafkaSettings>,
    pub(super) log_topic: String,
    pub(super) writer: Arc<Mutex<BlockingWriter>>,
    pub(super) peers: Arc<Peers>,
}

impl Heartbeat {
    /// Runs until `stopped` returns true, or until other nodes have declared this one failed.
    pub(super) fn run(&self, stopped: &dyn Fn() -> bool) {
        let mut writer = self.writer.lock();
        let mut last_sent: Option<Instant> = None;
        let mut last_request = None;
        while !stopped() && !self.peers.is_fenced() {
            let is_due =
                last_sent.is_none_or(|time| time.elapsed() >= self.settings.heartbeat_interval);
            let timeout = if is_due { Duration::ZERO } else { CHECK_INTERVAL };
            let request = self.peers.backpressure.wait_for_request_change(last_request, timeout);
            if request != last_request {
                let record = PauseRequest::new(&self.settings.node, request.is_some());
                self.announce(&mut writer, &record, stopped);
                last_request = request;
            }
            if !is_due {
                continue;
            }
            last_sent = Some(Instant::now());
            // The write has no timeout. A late heartbeat is still useful, whereas a cancelled write
            // forces the writer to create a new producer, which would delay heartbeats even more.
            self.announce(&mut writer, &self.peers.heartbeat(), stopped);
            for (node, run) in self.peers.failed_nodes() {
                tracing::warn!(node, "a node has missed its heartbeats, declaring it failed");
                self.announce(&mut writer, &MembershipRecord::Failed { node, run }, stopped);
            }
        }
    }

    /// Tells the other nodes that this one has shut down.
    pub(super) fn leave(&self, timeout: Duration) -> Result<(), StorageError> {
        if self.peers.is_fenced() {
            return Ok(());
        }
        let mut writer = self.writer.lock();
        let left = MembershipRecord::Left { node: self.settings.node.clone() };
        let deadline = Instant::now() + timeout;
        let is_timed_out = || Instant::now() > deadline;
        announce(&mut writer, &self.log_topic, self.peers.run(), &left, &is_timed_out)
    }

    fn announce(
        &self,
        writer: &mut BlockingWriter,
        record: &(impl Serialize + Debug),
        cancelled: &dyn Fn() -> bool,
    ) {
        let written = announce(writer, &self.log_topic, self.peers.run(), record, cancelled);
        if let Err(error) = written {
            tracing::debug!(%error, ?record, "cannot write a membership record");
        }
    }
}

/// Writes a membership record or a pause request into the log, and waits until it is durable. The
/// header's `number` is a timestamp from [`steady_ms`]. Only this process uses the timestamp: when
/// it reads the record back, it measures how far it lags behind the log.
pub(super) fn announce(
    writer: &mut BlockingWriter,
    log_topic: &str,
    run: RunId,
    membership: &impl Serialize,
    cancelled: &dyn Fn() -> bool,
) -> Result<(), StorageError> {
    let record = OutgoingRecord {
        topic: log_topic.to_owned(),
        partition: 0,
        key: Bytes::new(),
        payload: Some(encode_state(membership)),
        header: RecordHeader { kind: RecordKind::Membership, writer: run, number: steady_ms() },
    };
    writer.write(&[record], cancelled)
}

//! Tests of the log on simulated and real disks, and their shared helpers.

mod crash;
mod faults;
mod order;
mod real;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{
    AppendCallback, AppendOutcome, Durability, LogIncarnation, LogOffset, Position, StorageError,
};
use sluice_storage_io::Disk;
use sluice_storage_testing::simulated::SimDisk;

use super::{Applier, Frame, FrameKind, Wal, WalConfig};
use crate::Driver;

/// A frame that was replayed or read from the log.
#[derive(Debug)]
struct LogFrame {
    offset: LogOffset,
    kind: FrameKind,
    metadata: Bytes,
    body: Bytes,
}

type Replayed = Vec<LogFrame>;

/// Records the outcome of each append. A second outcome fails the test.
#[derive(Default)]
struct Outcomes {
    by_append_id: Mutex<BTreeMap<u64, AppendOutcome>>,
    /// If set, each outcome is also recorded in this disk's trace of operations. Outcomes after a
    /// power failure are ignored.
    disk: Option<SimDisk>,
}

impl Outcomes {
    fn traced(disk: &SimDisk) -> Arc<Self> {
        Arc::new(Self { by_append_id: Mutex::default(), disk: Some(disk.clone()) })
    }

    fn get(&self, append_id: u64) -> Option<AppendOutcome> {
        self.by_append_id.lock().get(&append_id).copied()
    }

    fn offset(&self, append_id: u64) -> LogOffset {
        match self.get(append_id) {
            Some(AppendOutcome::Stored(Position { offset, .. })) => offset,
            other => panic!("the outcome of append {append_id} is {other:?}"),
        }
    }

    fn len(&self) -> usize {
        self.by_append_id.lock().len()
    }

    /// Waits until `count` appends have completed. Use this only if the log runs on its own thread.
    fn wait(&self, count: usize) {
        while self.len() < count {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl AppendCallback for Outcomes {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        if let Some(disk) = &self.disk {
            if disk.crashed().is_some() {
                return;
            }
            disk.mark(append_id);
        }
        let before = self.by_append_id.lock().insert(append_id, outcome);
        assert_eq!(before, None, "append {append_id} completed twice");
    }
}

/// Records the applied frames.
#[derive(Clone, Default)]
struct Applied {
    frames: Arc<Mutex<Vec<(LogOffset, Frame)>>>,
    end: Arc<Mutex<LogOffset>>,
}

impl Applier for Applied {
    fn apply(&mut self, offset: LogOffset, frame: &Frame) {
        self.frames.lock().push((offset, frame.clone()));
    }

    fn frames_applied(&mut self, end: LogOffset) {
        *self.end.lock() = end;
    }
}

const INCARNATION: LogIncarnation = LogIncarnation::new(7);

fn small_segments() -> WalConfig {
    WalConfig { segment_bytes: 4096, incarnation: Some(INCARNATION), ..WalConfig::default() }
}

/// A frame whose metadata is the append ID, and whose body is derived from that ID.
fn frame(append_id: u64, body_len: usize) -> Frame {
    let kinds = [
        FrameKind::Publishes,
        FrameKind::Addressed,
        FrameKind::Rows,
        FrameKind::Pubrec,
        FrameKind::PacketIdRange,
    ];
    let kind = kinds[(append_id % 5) as usize];
    let body: Vec<u8> = (0..body_len as u64).map(|at| (append_id * 31 + at * 7) as u8).collect();
    let metadata = Bytes::copy_from_slice(&append_id.to_le_bytes());
    Frame { kind, metadata, body: body.into(), decoded: None }
}

fn append_id_of(metadata: &[u8]) -> u64 {
    u64::from_le_bytes(metadata.try_into().expect("the metadata contains an append ID"))
}

fn open_at(
    disk: &Arc<dyn Disk>,
    config: WalConfig,
    replay_from: LogOffset,
) -> Result<(Wal, Replayed), StorageError> {
    let mut replayed = Vec::new();
    let wal =
        Wal::open(Arc::clone(disk), config, replay_from, &mut |offset, kind, metadata, body| {
            replayed.push(LogFrame { offset, kind, metadata, body });
            Ok(())
        })?;
    Ok((wal, replayed))
}

fn open(disk: &SimDisk) -> (Wal, Replayed) {
    open_at(&disk.disk(), small_segments(), LogOffset::ZERO).expect("opens")
}

fn read_frame(wal: &Wal, offset: LogOffset) -> LogFrame {
    let (kind, metadata, body) = wal.read(offset).expect("reads");
    LogFrame { offset, kind, metadata, body }
}

/// Submits durable frames and lets the log write them.
async fn store(
    wal: &Wal,
    callback: &Arc<Outcomes>,
    append_ids: std::ops::Range<u64>,
    body_len: usize,
) {
    for append_id in append_ids {
        submit(wal, callback, append_id, body_len, Durability::Durable);
    }
    run_until_idle().await;
}

fn submit(
    wal: &Wal,
    callback: &Arc<Outcomes>,
    append_id: u64,
    body_len: usize,
    durability: Durability,
) {
    wal.submit(frame(append_id, body_len), durability, Arc::clone(callback) as _, append_id);
}

/// Lets the log's task run until it sleeps.
async fn run_until_idle() {
    for _ in 0..4 {
        tokio::task::yield_now().await;
    }
}

fn assert_same(found: &LogFrame, append_id: u64, offset: LogOffset, len: usize) {
    let expected = frame(append_id, len);
    assert_eq!(found.offset, offset, "append {append_id}");
    assert_eq!(append_id_of(&found.metadata), append_id);
    assert_eq!((found.kind, &found.body), (expected.kind, &expected.body), "append {append_id}");
}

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
use sluice_storage::{AppendOutcome, AppendSink, Durability, Position, StorageError};
use sluice_storage_io::Disk;
use sluice_storage_testing::simulated::SimDisk;

use super::{Applier, Frame, FrameKind, Wal, WalConfig};
use crate::Driver;

/// Replayed frames: offset, kind, metadata, body.
type Replayed = Vec<(u64, FrameKind, Bytes, Bytes)>;

/// Records the outcome of each ticket. A second outcome fails the test.
#[derive(Default)]
struct Outcomes {
    by_ticket: Mutex<BTreeMap<u64, AppendOutcome>>,
    /// If set, each outcome is also recorded in this disk's trace of operations. Outcomes after a
    /// power failure are ignored.
    disk: Option<SimDisk>,
}

impl Outcomes {
    fn traced(disk: &SimDisk) -> Arc<Self> {
        Arc::new(Self { by_ticket: Mutex::default(), disk: Some(disk.clone()) })
    }

    fn get(&self, ticket: u64) -> Option<AppendOutcome> {
        self.by_ticket.lock().get(&ticket).copied()
    }

    fn offset(&self, ticket: u64) -> u64 {
        match self.get(ticket) {
            Some(AppendOutcome::Stored(Position { offset, .. })) => offset,
            other => panic!("the outcome of ticket {ticket} is {other:?}"),
        }
    }

    fn len(&self) -> usize {
        self.by_ticket.lock().len()
    }

    /// Waits until `count` tickets are settled. Use this only if the log runs on its own thread.
    fn wait(&self, count: usize) {
        while self.len() < count {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl AppendSink for Outcomes {
    fn settled(&self, ticket: u64, outcome: AppendOutcome) {
        if let Some(disk) = &self.disk {
            if disk.crashed().is_some() {
                return;
            }
            disk.mark(ticket);
        }
        let before = self.by_ticket.lock().insert(ticket, outcome);
        assert_eq!(before, None, "ticket {ticket} was settled twice");
    }
}

/// Records the applied frames.
#[derive(Clone, Default)]
struct Applied {
    frames: Arc<Mutex<Vec<(u64, Frame)>>>,
    end: Arc<Mutex<u64>>,
}

impl Applier for Applied {
    fn apply(&mut self, offset: u64, frame: &Frame) {
        self.frames.lock().push((offset, frame.clone()));
    }

    fn group_applied(&mut self, end: u64) {
        *self.end.lock() = end;
    }
}

fn small() -> WalConfig {
    WalConfig { segment_bytes: 4096, incarnation: Some(7), ..WalConfig::default() }
}

/// A frame with the ticket in its metadata, and a body that depends on it.
fn frame(ticket: u64, body_len: usize) -> Frame {
    let kinds = [
        FrameKind::Publishes,
        FrameKind::Direct,
        FrameKind::Rows,
        FrameKind::Pubrec,
        FrameKind::PacketIdRange,
    ];
    let kind = kinds[(ticket % 5) as usize];
    let body: Vec<u8> = (0..body_len as u64).map(|at| (ticket * 31 + at * 7) as u8).collect();
    let metadata = Bytes::copy_from_slice(&ticket.to_le_bytes());
    Frame { kind, metadata, body: body.into(), decoded: None }
}

fn ticket_of(metadata: &[u8]) -> u64 {
    u64::from_le_bytes(metadata.try_into().expect("the metadata contains a ticket"))
}

fn open_at(
    disk: &Arc<dyn Disk>,
    config: WalConfig,
    replay_from: u64,
) -> Result<(Wal, Replayed), StorageError> {
    let mut replayed = Vec::new();
    let wal =
        Wal::open(Arc::clone(disk), config, replay_from, &mut |offset, kind, metadata, body| {
            replayed.push((offset, kind, metadata, body));
            Ok(())
        })?;
    Ok((wal, replayed))
}

fn open(disk: &SimDisk) -> (Wal, Replayed) {
    open_at(&disk.disk(), small(), 0).expect("opens")
}

/// Submits durable frames and lets the log settle them.
async fn store(wal: &Wal, sink: &Arc<Outcomes>, tickets: std::ops::Range<u64>, body_len: usize) {
    for ticket in tickets {
        submit(wal, sink, ticket, body_len, Durability::Durable);
    }
    run_until_idle().await;
}

fn submit(wal: &Wal, sink: &Arc<Outcomes>, ticket: u64, body_len: usize, durability: Durability) {
    wal.submit(frame(ticket, body_len), durability, Arc::clone(sink) as _, ticket);
}

/// Lets the log's task run until it sleeps.
async fn run_until_idle() {
    for _ in 0..4 {
        tokio::task::yield_now().await;
    }
}

fn assert_same(found: &(u64, FrameKind, Bytes, Bytes), ticket: u64, offset: u64, len: usize) {
    let expected = frame(ticket, len);
    assert_eq!(found.0, offset, "ticket {ticket}");
    assert_eq!(ticket_of(&found.2), ticket);
    assert_eq!((found.1, &found.3), (expected.kind, &expected.body), "ticket {ticket}");
}

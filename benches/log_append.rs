//! Time from `submit` to the completion of one append, using the system's temporary directory and
//! the server's allocator.
//!
//! `batch` is the number of messages (300 bytes each) in a frame, which is one record of the log.
//! `in_flight` is the maximum number of pending appends: 1 shows the latency of a single publisher,
//! and 64 the effect of group commit. Encoding, tables, routing and reading are not measured.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::Thread;
use std::time::Duration;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use sluice_allocator as _;
use sluice_storage::{AppendCallback, AppendOutcome, Durability, LogOffset};
use sluice_storage_embedded::Driver;
use sluice_storage_embedded::wal::{Applier, Frame, FrameKind, RealDisk, SyncMode, Wal, WalConfig};
use tokio::time::Instant;

const MESSAGE: usize = 300;

struct CompletionCounter {
    count: AtomicU64,
    submitter: Thread,
}

impl AppendCallback for CompletionCounter {
    fn on_complete(&self, _append_id: u64, outcome: AppendOutcome) {
        assert!(matches!(outcome, AppendOutcome::Stored(_)), "the disk failed");
        self.count.fetch_add(1, Ordering::Release);
        self.submitter.unpark();
    }
}

/// Counts group commits.
struct GroupCommitCounter(Arc<AtomicU64>);

impl Applier for GroupCommitCounter {
    fn apply(&mut self, _offset: LogOffset, _frame: &Frame) {}

    fn frames_applied(&mut self, _end: LogOffset) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Appends `frames` frames, with at most `in_flight` at a time.
fn append(wal: &Wal, body: &Bytes, frames: u64, in_flight: u64) -> Duration {
    let submitter = std::thread::current();
    let callback = Arc::new(CompletionCounter { count: AtomicU64::new(0), submitter });
    let started = Instant::now();
    for append_id in 0..frames {
        while append_id - callback.count.load(Ordering::Acquire) >= in_flight {
            std::thread::park();
        }
        let metadata = Bytes::new();
        let frame =
            Frame { kind: FrameKind::Publishes, metadata, body: body.clone(), decoded: None };
        wal.submit(frame, Durability::Durable, Arc::clone(&callback) as _, append_id);
    }
    while callback.count.load(Ordering::Acquire) < frames {
        std::thread::park();
    }
    started.elapsed()
}

fn log_append(criterion: &mut Criterion) {
    for sync in [SyncMode::Always, SyncMode::Never] {
        let mut bench = criterion.benchmark_group(format!("log_append/sync={sync:?}"));
        bench.sample_size(20).measurement_time(Duration::from_secs(4));
        for (batch, in_flight) in [(1, 1), (1, 64), (50, 1), (50, 64)] {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let disk = RealDisk::open(folder.path()).expect("opens");
            let config = WalConfig { sync, ..WalConfig::default() };
            let wal =
                Wal::open(disk, config, LogOffset::ZERO, &mut |_, _, _, _| Ok(())).expect("opens");
            let groups = Arc::new(AtomicU64::new(0));
            wal.start(Box::new(GroupCommitCounter(Arc::clone(&groups))), Driver::Thread)
                .expect("starts");
            let body = Bytes::from(vec![0x61; batch * MESSAGE]);
            let mut samples = VecDeque::new();
            bench.throughput(Throughput::Elements(batch as u64));
            let name = BenchmarkId::from_parameter(format!("batch={batch},in_flight={in_flight}"));
            bench.bench_function(name, |bencher| {
                bencher.iter_custom(|frames| {
                    let before = groups.load(Ordering::Relaxed);
                    let elapsed = append(&wal, &body, frames, in_flight);
                    let in_groups = groups.load(Ordering::Relaxed) - before;
                    samples.push_back(frames as f64 / in_groups.max(1) as f64);
                    wal.remove_before(wal.end()).expect("removes");
                    elapsed
                });
            });
            let mean = samples.iter().sum::<f64>() / samples.len().max(1) as f64;
            #[allow(clippy::print_stderr, reason = "criterion reports only one number")]
            {
                eprintln!("    frames per group: {mean:.1}");
            }
        }
    }
}

criterion_group!(benches, log_append);
criterion_main!(benches);

//! Benchmarks the storage layers above the log: loading a million subscriptions, queues of
//! persistent subscribers, and reading batches for routing. It uses the system's temporary
//! directory and the server's allocator. `log_append` measures the log itself, and `matching`
//! measures topic matching.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use sluice_allocator as _;
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{
    BatchBuilder, Durability, Epoch, LogIncarnation, LogOffset, MessageKind, MessageRef,
    MessageView, Position, Publisher, QueueAppend, QueueEntry, Row, SourceId, Stores, Table,
};
use sluice_storage_embedded::{Embedded, EmbeddedSettings};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST, batch_of, device_queue};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::Instant;

const ROWS: usize = 1_000_000;
const QUEUES: usize = 1000;
const MESSAGES_PER_QUEUE: usize = 8;

fn open(folder: &TempDir) -> (Embedded, Stores) {
    Embedded::open(folder.path(), EmbeddedSettings::default()).expect("opens")
}

fn folder() -> TempDir {
    tempfile::tempdir().expect("a temporary folder")
}

fn subscription(number: usize) -> Row {
    let key = format!("client-{:07}\0sensors/{:05}/+/state", number / 10, number % 10_000);
    let value = Some(Bytes::from_static(&[7; 24]));
    Row { table: Table::Subscriptions, key: key.into(), value }
}

/// Opens a folder with a million subscriptions, and reads them all.
fn load(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    let folder = folder();
    runtime.block_on(async {
        let (embedded, stores) = open(&folder);
        let outcomes = Arc::new(AppendOutcomes::default());
        for chunk in 0..ROWS / 1000 {
            let rows = (chunk * 1000..(chunk + 1) * 1000).map(subscription).collect();
            let callback = Arc::<AppendOutcomes>::clone(&outcomes);
            stores.tables.put(rows, Durability::Durable, callback, chunk as u64);
        }
        outcomes.stored(ROWS as u64 / 1000 - 1).await;
        embedded.stop().expect("stops");
    });
    let mut group = criterion.benchmark_group("store_state");
    group.sample_size(10).throughput(Throughput::Elements(ROWS as u64));
    let _runtime = runtime.enter();
    group.bench_function("open_and_load_rows", |bench| {
        bench.iter(|| {
            let (embedded, stores) = open(&folder);
            let mut rows = 0;
            stores.tables.load(Table::Subscriptions, &mut |_, _, _| rows += 1).expect("loads");
            assert_eq!(rows, ROWS);
            drop(embedded);
        });
    });
    group.finish();
}

fn batch(count: usize) -> Arc<sluice_storage::Batch> {
    let client_id = ClientId::new("publisher");
    let publisher = Arc::new(Publisher { client_id, incarnation: FIRST, epoch: Epoch::new(1) });
    let mut builder = BatchBuilder::new(publisher, 1);
    for _ in 0..count {
        builder.push(&MessageView {
            kind: MessageKind::Publish,
            qos: QoS::AtLeastOnce,
            retain: false,
            packet_id: None,
            expiry_s: None,
            topic: "sensors/00001/a/state",
            properties: &[],
            payload: &[7; 256],
        });
    }
    builder.finish()
}

fn queue_appends(
    batch: &Arc<sluice_storage::Batch>,
    round: u64,
    ids: &Arc<[u32]>,
) -> Vec<QueueAppend> {
    let delivery = Delivery { qos: QoS::AtLeastOnce, retain: false };
    let position = Position { partition: 0, offset: LogOffset::new(round) };
    let append = |queue: usize| QueueAppend {
        queue: device_queue(&format!("client-{queue}")),
        incarnation: FIRST,
        entries: (0..MESSAGES_PER_QUEUE)
            .map(|index| QueueEntry {
                source: SourceId {
                    incarnation: LogIncarnation::new(1),
                    position,
                    index: index as u32,
                },
                message: MessageRef::new(Arc::clone(batch), index),
                delivery,
                subscription_ids: Arc::clone(ids),
                expires_at_ms: None,
                group: None,
            })
            .collect(),
    };
    (0..QUEUES).map(append).collect()
}

/// Appends, reads and acknowledges 8 messages in each of 1000 queues.
fn queues(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    let folder = folder();
    let (embedded, stores) = runtime.block_on(async { open(&folder) });
    let keys: Vec<_> = (0..QUEUES).map(|queue| device_queue(&format!("client-{queue}"))).collect();
    runtime.block_on(async {
        for key in &keys {
            stores.queues.session.open(key, FIRST).await.expect("opens");
        }
    });
    let (batch, ids) = (batch(MESSAGES_PER_QUEUE), Arc::from([]));
    let (mut round, mut seq) = (0_u64, 1_u64);
    let mut group = criterion.benchmark_group("store_state");
    group.throughput(Throughput::Elements((QUEUES * MESSAGES_PER_QUEUE) as u64));
    group.measurement_time(Duration::from_secs(3));
    group.bench_function("queue_append_read_ack", |bench| {
        bench.iter_custom(|iterations| {
            let mut spent = Duration::ZERO;
            for _ in 0..iterations {
                round += 1;
                let appends = queue_appends(&batch, round, &ids);
                let start = Instant::now();
                runtime.block_on(async {
                    stores.queues.append.append(appends).await.expect("appends");
                    for key in &keys {
                        let page = stores
                            .queues
                            .session
                            .read(key, FIRST, seq - 1, MESSAGES_PER_QUEUE, 1 << 20)
                            .await;
                        let page = page.expect("reads");
                        assert_eq!(page.messages.len(), MESSAGES_PER_QUEUE);
                        for message in &page.messages {
                            stores.queues.session.ack(key, FIRST, &[message.seq], message.seq + 1);
                        }
                    }
                });
                spent += start.elapsed();
                seq += MESSAGES_PER_QUEUE as u64;
            }
            spent
        });
    });
    group.finish();
    drop(stores);
    embedded.stop().expect("stops");
}

/// Reads batches of 8 messages while the log is written.
fn consumer(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    let folder = folder();
    let (embedded, stores) = runtime.block_on(async { open(&folder) });
    let (_, mut consumer) = stores.local_log.as_ref().expect("a single node").consumer(0);
    let batch = batch(8);
    let first_batch = batch_of("publisher", &["first"], None);
    let mut append_id = 0;
    const BATCHES: u64 = 2000;
    let mut group = criterion.benchmark_group("store_state");
    group.sample_size(20).throughput(Throughput::Elements(BATCHES * 8));
    group.bench_function("append_to_consumer", |bench| {
        bench.iter(|| {
            runtime.block_on(async {
                let outcomes = Arc::new(AppendOutcomes::default());
                let callback = Arc::<AppendOutcomes>::clone(&outcomes);
                stores.log.append(Arc::clone(&first_batch), Durability::Durable, callback, 0);
                for _ in 0..BATCHES {
                    append_id += 1;
                    let callback = Arc::<AppendOutcomes>::clone(&outcomes);
                    stores.log.append(
                        Arc::clone(&batch),
                        Durability::Unsynced,
                        callback,
                        append_id,
                    );
                }
                let mut received = 0;
                while received < BATCHES + 1 {
                    let next = consumer.next().await.expect("reads");
                    received += next.items.len() as u64;
                    consumer.commit(next.end, &mut Vec::new);
                }
            });
        });
    });
    group.finish();
    drop((stores, consumer));
    embedded.stop().expect("stops");
}

criterion_group!(benches, load, queues, consumer);
criterion_main!(benches);

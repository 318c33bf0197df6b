//! Measures the cost of appending, reading and acknowledging a message in a durable queue in Redis.
//! Reports the elapsed time, and the CPU time of this process and of Redis.
//!
//! Starts its own redis-server on a free port of 127.0.0.1. In each round, `clients` queues receive
//! `batch` messages of 256 bytes. Kafka, client sockets and the disk are not measured. Redis syncs
//! its append-only file every second.

#![allow(clippy::print_stdout, reason = "this program prints a table")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use sluice_allocator as _;
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS};
use sluice_storage::{
    BatchBuilder, Epoch, LogIncarnation, LogOffset, MessageKind, MessageRef, MessageView,
    PacketIdRange, Position, Publisher, QueueAppend, QueueEntry, QueueKey, SourceId,
};
use sluice_storage_cluster::{DeviceQueues, Redis, RedisAddress, RedisKind, RedisSettings};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST};
use tokio::time::Instant;

const PAYLOAD: usize = 256;
/// The number of queues that one call to `append` writes to.
const QUEUES_PER_APPEND: usize = 500;
/// Concurrent page reads.
const READERS: usize = 64;

struct Server {
    folder: tempfile::TempDir,
    port: u16,
    child: Child,
}

impl Server {
    fn start() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("the listener is bound").port();
        drop(listener);
        let child = Command::new("redis-server")
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""])
            .args(["--appendonly", "yes", "--appendfsync", "everysec"])
            .arg("--dir")
            .arg(folder.path())
            .stdout(Stdio::null())
            .spawn()
            .expect("redis-server is installed");
        let server = Self { folder, port, child };
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            std::thread::sleep(Duration::from_millis(5));
        }
        server
    }

    /// CPU time of Redis in seconds.
    fn cpu(&self) -> f64 {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).expect("connects");
        stream.write_all(b"INFO cpu\r\n").expect("the command is sent");
        let mut reader = BufReader::new(stream);
        let mut length = String::new();
        reader.read_line(&mut length).expect("a reply");
        let length = length.trim().trim_start_matches('$').parse().expect("a length");
        let mut body = vec![0; length];
        reader.read_exact(&mut body).expect("a reply");
        let body = String::from_utf8(body).expect("text");
        let seconds = |name: &str| {
            let line = body.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            line.and_then(|value| value.trim().parse::<f64>().ok()).expect("a number")
        };
        seconds("used_cpu_sys") + seconds("used_cpu_user")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
        assert!(self.folder.path().exists());
    }
}

fn own_cpu() -> f64 {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    used.tv_sec as f64 + used.tv_nsec as f64 / 1e9
}

fn key(number: usize) -> QueueKey {
    QueueKey::Device(ClientId::new(&format!("device-{number:06}")))
}

fn append(number: usize, offset: u64, message: &MessageRef, batch: u32) -> QueueAppend {
    let position = Position { partition: 0, offset: LogOffset::new(offset) };
    let entry = |index| QueueEntry {
        source: SourceId { incarnation: LogIncarnation::new(1), position, index },
        message: message.clone(),
        delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
        subscription_ids: Arc::from([]),
        expires_at_ms: None,
        group: None,
    };
    let entries = (0..batch).map(entry).collect();
    QueueAppend { queue: key(number), incarnation: FIRST, entries }
}

fn message() -> MessageRef {
    let client_id = ClientId::new("publisher-1");
    let publisher = Arc::new(Publisher { client_id, incarnation: FIRST, epoch: Epoch::new(1) });
    let mut builder = BatchBuilder::new(publisher, 1_700_000_000_000);
    builder.push(&MessageView {
        kind: MessageKind::Publish,
        qos: QoS::AtLeastOnce,
        retain: false,
        packet_id: PacketId::new(1),
        expiry_s: None,
        topic: "plant/7/line/3/temperature",
        properties: &[],
        payload: &[7; PAYLOAD],
    });
    MessageRef::new(builder.finish(), 0)
}

/// The elapsed time of one phase, and the CPU time of this process and of Redis, in seconds.
struct Phase {
    wall: f64,
    own: f64,
    redis: f64,
}

async fn phase(server: &Server, work: impl Future<Output = ()>) -> Phase {
    let (wall, own_cpu_time, redis) = (Instant::now(), own_cpu(), server.cpu());
    work.await;
    Phase {
        wall: wall.elapsed().as_secs_f64(),
        own: own_cpu() - own_cpu_time,
        redis: server.cpu() - redis,
    }
}

async fn connect(server: &Server, prefix: &str) -> Redis {
    let address = RedisAddress { host: "127.0.0.1".into(), port: server.port };
    let prefix = prefix.into();
    let settings =
        RedisSettings { kind: RedisKind::Standalone(address), prefix, ..RedisSettings::default() };
    Redis::connect(settings).await.expect("a running Redis")
}

async fn measure(server: &Server, clients: usize, batch: u32, rounds: u64) {
    let redis = connect(server, &format!("{clients}.{batch}.")).await;
    let queues = redis.queues();
    for number in 0..clients {
        queues.open(&key(number), FIRST).await.expect("opens");
    }
    let message = message();
    let mut sums = [0.0_f64; 9];
    for round in 0..rounds {
        let first = round * u64::from(batch) + 1;
        let seqs: Vec<u64> = (first..first + u64::from(batch)).collect();
        let appended = phase(server, async {
            for chunk in (0..clients).collect::<Vec<_>>().chunks(QUEUES_PER_APPEND) {
                let appends = chunk.iter().map(|n| append(*n, round, &message, batch)).collect();
                queues.append(appends).await.expect("appends");
            }
        });
        let appended = appended.await;
        let read = phase(server, read_all(&queues, clients, first - 1, batch)).await;
        let acked = phase(server, async {
            for number in 0..clients {
                queues.ack(&key(number), FIRST, &seqs, first + u64::from(batch));
                if number % 256 == 255 {
                    tokio::task::yield_now().await;
                }
            }
            // This read completes only after the acknowledgements before it.
            queues.read(&key(0), FIRST, u64::MAX >> 12, 1, 1).await.expect("reads");
        });
        for (index, phase) in [appended, read, acked.await].into_iter().enumerate() {
            for (part, value) in [phase.wall, phase.own, phase.redis].into_iter().enumerate() {
                sums[index * 3 + part] += value;
            }
        }
    }
    let messages = (clients as u64 * u64::from(batch) * rounds) as f64;
    for (name, sums) in ["append", "read", "ack"].into_iter().zip(sums.chunks(3)) {
        let [wall, own, redis] = [sums[0], sums[1], sums[2]].map(|sum| sum * 1e6 / messages);
        println!(
            "{clients:>7} {batch:>6} {name:>7} {wall:>9.2} {own:>9.2} {redis:>9.2} {:>9.2}",
            own + redis
        );
    }
}

/// Measures appends to the full queue of a connected client. Each new message evicts an old message
/// that already has a reserved packet ID.
async fn measure_full_queue(server: &Server) {
    const BATCH: u32 = 500;
    const ROUNDS: u64 = 80;
    let redis = connect(server, "full.").await;
    let (queues, queue, message) = (redis.queues(), key(0), message());
    queues.open(&queue, FIRST).await.expect("opens");
    let limit = RedisSettings::default().queue_limit as u32;
    queues.append(vec![append(0, 0, &message, limit)]).await.expect("appends");
    let outcomes = Arc::new(AppendOutcomes::default());
    let range = PacketIdRange { first_seq: 1, first_id: PacketId::MIN, count: u16::MAX };
    queues.reserve_ids(&queue, FIRST, range, Arc::clone(&outcomes) as _, 1);
    while outcomes.all().is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let work = phase(server, async {
        for round in 1..=ROUNDS {
            queues.append(vec![append(0, round, &message, BATCH)]).await.expect("appends");
            // The client acknowledges a few of the evicted messages.
            let last = round * u64::from(BATCH);
            queues.ack(&queue, FIRST, &(last - 20..last).collect::<Vec<_>>(), 0);
            queues.read(&queue, FIRST, last, 20, 1 << 20).await.expect("reads");
        }
    });
    let Phase { wall, own, redis } = work.await;
    let messages = f64::from(BATCH) * ROUNDS as f64;
    let [wall, own, redis] = [wall, own, redis].map(|sum| sum * 1e6 / messages);
    println!("full queue of a connected client");
    println!("      1 {BATCH:>6}     all {wall:>9.2} {own:>9.2} {redis:>9.2} {:>9.2}", own + redis);
}

async fn read_all(queues: &Arc<dyn DeviceQueues>, clients: usize, after: u64, batch: u32) {
    let mut readers = tokio::task::JoinSet::new();
    for reader in 0..READERS.min(clients) {
        let queues = Arc::clone(queues);
        readers.spawn(async move {
            for number in (reader..clients).step_by(READERS) {
                let page = queues.read(&key(number), FIRST, after, batch as usize, 1 << 20).await;
                assert_eq!(page.expect("reads").messages.len(), batch as usize);
            }
        });
    }
    readers.join_all().await;
}

fn main() {
    // `cargo bench -- --test` only checks that the benchmark starts.
    if std::env::args().any(|arg| arg == "--test") {
        return;
    }
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let server = Server::start();
        println!("microseconds per message: time, CPU of this process, CPU of Redis, CPU of both");
        println!("clients  batch   phase      time     ours     Redis      both");
        for (clients, batch, rounds) in [
            (1, 20, 2000),
            (1, 128, 400),
            (100, 20, 40),
            (100, 1, 200),
            (10_000, 20, 2),
            (10_000, 1, 4),
        ] {
            measure(&server, clients, batch, rounds).await;
        }
        measure_full_queue(&server).await;
    });
}

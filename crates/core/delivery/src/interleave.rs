//! Tests one outbox in hundreds of interleavings of its session task, its writer task and two
//! dispatchers. Shuttle, a library for concurrency testing, chooses which thread continues
//! whenever one takes the outbox's lock or uses the socket. This finds lost wake-ups, writer tasks
//! that are not started, and bytes out of order.
//!
//! A node has only one dispatcher. The second one here represents any other task that sends
//! messages to the same outbox, such as a retained replay.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config as ShuttleConfig, FailurePersistence, MaxSteps, Runner, future, thread};
use sluice_limits::quota::TokenReservation;
use sluice_mqtt::codec::{self, AckKind, Packet, Peer};
use sluice_mqtt::{Delivery, PacketId, ProtocolVersion, QoS, ReasonCode};
use sluice_storage_testing::{Memory, MemoryConfig};
use tokio::io::AsyncWrite;

use super::tests::{batch, settings};
use super::{ClientAck, DeliveryConfig, Outbox, OutboxOwner, Outgoing, SendLimits, Socket, write};

/// Interleavings per scheduler. `SLUICE_TESTS_INTERLEAVINGS` overrides it.
const INTERLEAVINGS: usize = 300;
const DISPATCHERS: usize = 2;
/// Messages per dispatcher, alternately at QoS 0 and QoS 1.
const MESSAGES: usize = 4;
const RECEIVE_MAXIMUM: u16 = 2;
/// The PCT (probabilistic concurrency testing) scheduler looks for bugs that depend on up to this
/// many ordering constraints between threads.
const PCT_DEPTH: usize = 3;
/// The socket's capacity in bytes, which is less than one message.
const SOCKET_BYTES: usize = 700;

thread_local! {
    /// Whether Shuttle is scheduling the current test.
    static EXPLORING: Cell<bool> = const { Cell::new(false) };
}

/// Lets Shuttle continue with another thread.
pub(super) fn maybe_switch_thread() {
    if EXPLORING.get() {
        thread::yield_now();
    }
}

#[derive(Default)]
struct TestSocket {
    /// Written by the broker but not yet read by the client.
    bytes: Mutex<VecDeque<u8>>,
    /// A writer task waiting for buffer space.
    writer_waker: Mutex<Option<Waker>>,
    /// Writer tasks to be started.
    to_start: Mutex<VecDeque<(Arc<Outbox>, Weak<dyn OutboxOwner>)>>,
    running: AtomicUsize,
}

impl TestSocket {
    fn write_what_fits(&self, slices: &[IoSlice<'_>]) -> usize {
        let mut bytes = self.bytes.lock();
        let before = bytes.len();
        for slice in slices {
            let free_bytes = SOCKET_BYTES - bytes.len();
            bytes.extend(slice.iter().take(free_bytes));
        }
        bytes.len() - before
    }

    fn read(&self, buf: &mut Vec<u8>) {
        maybe_switch_thread();
        buf.extend(self.bytes.lock().drain(..));
        if let Some(writer) = self.writer_waker.lock().take() {
            writer.wake();
        }
    }
}

impl Socket for TestSocket {
    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.write_what_fits(slices) {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            written => Ok(written),
        }
    }

    /// Called under the outbox's lock, so it leaves the task for the `writers` thread to run.
    fn start_writer(self: Arc<Self>, outbox: Arc<Outbox>, owner: Weak<dyn OutboxOwner>) {
        self.to_start.lock().push_back((outbox, owner));
    }
}

struct WriteHalf(Arc<TestSocket>);

impl AsyncWrite for WriteHalf {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        maybe_switch_thread();
        *self.0.writer_waker.lock() = Some(cx.waker().clone());
        maybe_switch_thread();
        match self.0.write_what_fits(&[IoSlice::new(bytes)]) {
            0 => Poll::Pending,
            written => Poll::Ready(Ok(written)),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

struct NoOwner;

impl OutboxOwner for NoOwner {
    fn write_side_ended(&self) {}
}

/// Offers messages one by one, with increasing numbers.
fn dispatch(outbox: &Outbox, dispatcher: usize) {
    let mut tokens = TokenReservation::UNLIMITED;
    for number in 0..MESSAGES {
        let qos = if number % 2 == 0 { QoS::AtMostOnce } else { QoS::AtLeastOnce };
        let messages = batch(MESSAGES, qos, dispatcher == 1);
        let copy = Outgoing {
            batch: &messages,
            index: number,
            // The client recognizes the dispatcher by the RETAIN flag.
            delivery: Delivery { qos, retain: dispatcher == 1 },
            subscription_ids: &[],
            quota_charged: true,
            group: None,
        };
        let mut limits = SendLimits { subscriber: None, tokens: &mut tokens };
        outbox.offer(std::iter::once(copy), &mut limits);
    }
}

/// Reads and acknowledges until all QoS 1 messages have arrived. QoS 0 messages may be dropped.
fn session(outbox: &Outbox, socket: &TestSocket) {
    let mut unread = Vec::new();
    let mut acknowledged = 0;
    // The lowest acceptable message number for each stream, that is, each dispatcher and QoS.
    let mut next: BTreeMap<(bool, bool), u32> = BTreeMap::new();
    while acknowledged < DISPATCHERS * MESSAGES / 2 {
        socket.read(&mut unread);
        let mut acks = Vec::new();
        let version = Some(ProtocolVersion::V311);
        while let Some(frame) =
            codec::frame_length(&unread, version, Peer::Server, u32::MAX).expect("a valid packet")
            && unread.len() >= frame.total
        {
            let packet = codec::decode(&unread[..frame.total], version, Peer::Server);
            if let Packet::Publish(publish) = packet.expect("a valid packet") {
                let number: [u8; 4] = publish.payload[..4].try_into().expect("four bytes");
                let number = u32::from_be_bytes(number);
                let stream = (publish.retain, publish.packet_id.is_some());
                let expected = next.entry(stream).or_default();
                assert!(number >= *expected, "got message {number}, expected at least {expected}");
                *expected = number + 1;
                acks.extend(publish.packet_id.map(ack));
            }
            unread.drain(..frame.total);
        }
        acknowledged += acks.len();
        outbox.acknowledge(&acks).expect("an expected acknowledgement");
        assert!(outbox.in_flight() <= RECEIVE_MAXIMUM, "above Receive Maximum");
    }
}

fn ack(id: PacketId) -> ClientAck {
    ClientAck { kind: AckKind::Puback, id, reason: ReasonCode::Success }
}

/// Runs the writer tasks that the outbox starts, until the connection is closed.
fn writers(socket: &Arc<TestSocket>) {
    loop {
        maybe_switch_thread();
        let Some((outbox, owner)) = socket.to_start.lock().pop_front() else { continue };
        assert_eq!(socket.running.fetch_add(1, Ordering::SeqCst), 0, "one writer at a time");
        let same_outbox = Arc::clone(&outbox);
        future::block_on(write(outbox, WriteHalf(Arc::clone(socket)), owner));
        socket.running.fetch_sub(1, Ordering::SeqCst);
        if same_outbox.is_closed() {
            return;
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriterTask {
    /// One writer task runs all the time.
    Permanent,
    /// The outbox writes to the socket itself, and starts writer tasks when needed.
    Temporary,
}

/// Runs one connection from start to end.
fn run_connection(writer_task: WriterTask) {
    EXPLORING.set(true);
    let socket = Arc::new(TestSocket::default());
    let queues = Memory::new(MemoryConfig::default()).stores().queues.session;
    // Two messages exceed the high-water mark, so QoS 1 messages also wait for the socket.
    let config = DeliveryConfig {
        write_buffer_high_bytes: 1500,
        write_buffer_low_bytes: 700,
        ..(*super::tests::config()).clone()
    };
    let outbox = Outbox::new(settings(RECEIVE_MAXIMUM), Arc::new(config), queues);
    let owner: Arc<dyn OutboxOwner> = Arc::new(NoOwner);
    if writer_task == WriterTask::Temporary {
        outbox.attach_socket(Arc::clone(&socket) as _, Arc::downgrade(&owner));
    } else {
        socket.to_start.lock().push_back((Arc::clone(&outbox), Arc::downgrade(&owner)));
    }
    let writer_socket = Arc::clone(&socket);
    let writer = thread::spawn(move || writers(&writer_socket));
    let dispatchers: Vec<_> = (0..DISPATCHERS)
        .map(|dispatcher| {
            let outbox = Arc::clone(&outbox);
            thread::spawn(move || dispatch(&outbox, dispatcher))
        })
        .collect();
    session(&outbox, &socket);
    dispatchers.into_iter().for_each(|handle| handle.join().expect("no panic"));
    assert_eq!(outbox.in_flight(), 0);
    outbox.close(None);
    let mut rest = Vec::new();
    while !outbox.is_closed() {
        socket.read(&mut rest);
    }
    writer.join().expect("no panic");
    assert_eq!(outbox.buffered(), 0);
    EXPLORING.set(false);
}

fn explore(scheduler: impl Scheduler + 'static, writer_task: WriterTask) {
    let mut shuttle = ShuttleConfig::new();
    // After a lost wake-up, the threads wait in loops forever, and exceed this limit.
    shuttle.max_steps = MaxSteps::FailAfter(200_000);
    shuttle.failure_persistence = FailurePersistence::Print;
    // The outbox creates timers, which need a runtime. They never fire here.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.expect("the runtime needs no threads");
    let _entered = runtime.enter();
    Runner::new(scheduler, shuttle).run(move || run_connection(writer_task));
}

fn interleavings() -> usize {
    let setting = std::env::var("SLUICE_TESTS_INTERLEAVINGS").ok();
    setting.and_then(|number| number.parse().ok()).unwrap_or(INTERLEAVINGS)
}

/// OUT-1, OUT-2, RM-2, INV-6: in every interleaving, all QoS 1 messages arrive in order and within
/// the client's credit, and the connection ends.
#[test]
fn no_wake_up_is_lost_with_a_permanent_writer_task() {
    explore(RandomScheduler::new(interleavings()), WriterTask::Permanent);
    explore(PctScheduler::new(PCT_DEPTH, interleavings()), WriterTask::Permanent);
}

#[test]
fn no_wake_up_is_lost_with_temporary_writer_tasks() {
    explore(RandomScheduler::new(interleavings()), WriterTask::Temporary);
    explore(PctScheduler::new(PCT_DEPTH, interleavings()), WriterTask::Temporary);
}

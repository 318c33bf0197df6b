//! Tests an outbox that writes directly to its socket, and starts a writer task only when needed.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::codec::{Disconnect, Packet};
use sluice_mqtt::{ClientId, ProtocolVersion, ReasonCode};
use sluice_storage_testing::{Memory, MemoryConfig};
use sluice_telemetry::task;
use tokio::io::{AsyncReadExt, AsyncWrite, DuplexStream};
use tokio::time::timeout;

use super::{DelayedMemory, DeliveryConfig, Outbox, OutboxOwner, OutboxSettings, Socket};

/// The socket's capacity in bytes.
const SOCKET_BYTES: usize = 16;
const PINGRESP: [u8; 2] = [0xd0, 0];
const DISCONNECT_FIRST_BYTE: u8 = 0xe0;

/// A socket that counts its writer tasks.
struct TestSocket {
    broker_end: Mutex<DuplexStream>,
    started: AtomicUsize,
    running: AtomicUsize,
}

struct WriteHalf(Arc<TestSocket>);

impl Socket for TestSocket {
    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut cx = Context::from_waker(Waker::noop());
        match Pin::new(&mut *self.broker_end.lock()).poll_write_vectored(&mut cx, slices) {
            Poll::Ready(written) => written,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn start_writer(self: Arc<Self>, outbox: Arc<Outbox>, owner: Weak<dyn OutboxOwner>) {
        self.started.fetch_add(1, Ordering::SeqCst);
        self.running.fetch_add(1, Ordering::SeqCst);
        task::spawn("writer", async move {
            super::write(outbox, WriteHalf(Arc::clone(&self)), owner).await;
            self.running.fetch_sub(1, Ordering::SeqCst);
        });
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.broker_end.lock()).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.broker_end.lock()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.broker_end.lock()).poll_shutdown(cx)
    }
}

#[derive(Default)]
struct TestOwner {
    write_side_ended: AtomicUsize,
}

impl OutboxOwner for TestOwner {
    fn write_side_ended(&self) {
        self.write_side_ended.fetch_add(1, Ordering::SeqCst);
    }
}

struct Fixture {
    outbox: Arc<Outbox>,
    socket: Arc<TestSocket>,
    owner: Arc<TestOwner>,
    client: DuplexStream,
}

impl Fixture {
    fn without_socket() -> Self {
        let config = DeliveryConfig {
            write_buffer_high_bytes: 8192,
            write_buffer_low_bytes: 4096,
            v3_receive_maximum: 10,
            delayed_messages: 10,
            delayed_bytes: 1 << 20,
            delayed_memory: DelayedMemory::new(1 << 20),
            backlog_memory: crate::BacklogMemory::new(usize::MAX),
            delayed_ttl: Duration::from_mins(10),
            topic_alias_max: 0,
            topic_alias_min_bytes: 50,
            outgoing_rate: None,
            erasures: Default::default(),
        };
        let settings = OutboxSettings {
            client_id: ClientId::new("c"),
            version: ProtocolVersion::V5,
            receive_maximum: 10,
            maximum_packet_size: None,
            topic_alias_maximum: 0,
            problem_information: true,
            permissions: None,
            mount: sluice_mqtt::mount::Mount::default(),
        };
        let queues = Memory::new(MemoryConfig::default()).stores().queues.session;
        let (broker_end, client) = tokio::io::duplex(SOCKET_BYTES);
        let socket =
            TestSocket { broker_end: Mutex::new(broker_end), started: 0.into(), running: 0.into() };
        let outbox = Outbox::new(settings, Arc::new(config), queues);
        Self { outbox, socket: Arc::new(socket), owner: Arc::default(), client }
    }

    fn attach_socket(&self) {
        let owner = Arc::downgrade(&self.owner);
        self.outbox.attach_socket(Arc::clone(&self.socket) as _, owner);
    }

    fn started_and_running_writers(&self) -> (usize, usize) {
        (self.socket.started.load(Ordering::SeqCst), self.socket.running.load(Ordering::SeqCst))
    }

    fn send_pingresps(&self, times: usize) {
        (0..times).for_each(|_| self.outbox.control(&Packet::Pingresp));
    }

    async fn expect_pingresps(&mut self, times: usize) {
        self.expect_bytes(&PINGRESP.repeat(times)).await;
    }

    async fn expect_bytes(&mut self, expected: &[u8]) {
        let mut received = vec![0; expected.len()];
        let read = timeout(Duration::from_secs(1), self.client.read_exact(&mut received));
        read.await.expect("enough bytes").expect("an open pipe");
        assert_eq!(received, expected);
    }
}

/// Packets are written at once if they fit. When the socket is full, a writer task starts, and ends
/// when everything is written.
#[tokio::test(start_paused = true)]
async fn a_writer_task_runs_only_while_the_socket_is_full() {
    let mut fixture = Fixture::without_socket();
    fixture.send_pingresps(2);
    fixture.attach_socket();
    fixture.expect_pingresps(2).await;
    assert_eq!(fixture.started_and_running_writers(), (0, 0), "everything fits");
    for round in 1..=3 {
        fixture.send_pingresps(40);
        assert_eq!(fixture.started_and_running_writers(), (round, 1));
        fixture.expect_pingresps(40).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(fixture.started_and_running_writers(), (round, 0), "everything is written");
    }
    assert_eq!(fixture.owner.write_side_ended.load(Ordering::SeqCst), 0);
}

/// A writer task sends the last packet and closes the connection, whether one was running before or
/// not. The outbox's [`OutboxOwner`] is notified once.
#[tokio::test(start_paused = true)]
async fn the_last_packet_is_sent_and_the_owner_notified() {
    for (pingresps, attach_first) in [(0, true), (40, true), (4, false)] {
        let mut fixture = Fixture::without_socket();
        if attach_first {
            fixture.attach_socket();
        }
        fixture.send_pingresps(pingresps);
        fixture.outbox.close(Some(&Packet::Disconnect(Disconnect::new(ReasonCode::ServerBusy))));
        fixture.outbox.close(None);
        if !attach_first {
            fixture.attach_socket();
        }
        fixture.expect_pingresps(pingresps).await;
        let mut rest = Vec::new();
        fixture.client.read_to_end(&mut rest).await.expect("a clean end");
        assert_eq!(rest.first(), Some(&DISCONNECT_FIRST_BYTE), "{rest:02x?}");
        fixture.outbox.closed().await;
        tokio::task::yield_now().await;
        assert_eq!(fixture.started_and_running_writers(), (1, 0), "one task, which has ended");
        assert_eq!(fixture.owner.write_side_ended.load(Ordering::SeqCst), 1);
    }
}

/// Unless the [`OutboxOwner`] is notified, the connection stays open after its write side ends.
#[tokio::test(start_paused = true)]
async fn the_owner_is_notified_if_the_client_never_reads_the_last_packet() {
    let fixture = Fixture::without_socket();
    fixture.attach_socket();
    fixture.send_pingresps(40);
    fixture.outbox.close(None);
    fixture.outbox.closed().await;
    tokio::task::yield_now().await;
    assert_eq!(fixture.owner.write_side_ended.load(Ordering::SeqCst), 1);
}

/// If the client has disconnected, the write side ends. The owner is not notified, because the
/// session task notices the closed socket when it reads.
#[tokio::test(start_paused = true)]
async fn a_socket_that_fails_ends_the_write_side() {
    let Fixture { outbox, socket, owner, client } = Fixture::without_socket();
    outbox.attach_socket(Arc::clone(&socket) as _, Arc::downgrade(&owner) as _);
    drop(client);
    outbox.control(&Packet::Pingresp);
    outbox.closed().await;
    assert!(outbox.is_closing());
    tokio::task::yield_now().await;
    assert_eq!(owner.write_side_ended.load(Ordering::SeqCst), 0);
    assert_eq!(Arc::strong_count(&socket), 1, "the outbox must release the socket");
}

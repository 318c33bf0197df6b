//! Limits the memory for packets that are larger than one socket read. Each connection can buffer
//! one such packet. Before its buffer grows, the connection takes the memory from a node-wide
//! budget. The memory is returned when the message has been appended to the log.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use sluice_mqtt::{ReasonCode, codec};
use sluice_telemetry::ListenerKind;
use tokio::io::AsyncRead;
use tokio::time::{Instant, sleep_until};

use crate::client::conn::{Conn, EndReason};
use crate::client::read_buffer::{READ_CHUNK_BYTES, ReadBuffer};
use crate::publish::budget::Budget;

/// The minimum transfer rate for a packet larger than [`READ_CHUNK_BYTES`], in bytes per
/// [`LARGE_PACKET_PERIOD_MS`]. At this rate, the Keep Alive does not expire during the transfer. A
/// slower client is disconnected if other connections are waiting for memory (v5: 0x97).
const LARGE_PACKET_MIN_BYTES_PER_PERIOD: usize = 128 << 10;
/// The transfer rate of a large packet is checked after each period of this length.
const LARGE_PACKET_PERIOD_MS: u64 = 5_000;
/// If other connections are waiting for memory, a client must also send a large packet fast enough
/// to finish it within this many periods.
const LARGE_PACKET_MAX_PERIODS: usize = 6;

/// The node-wide budget. If it is exhausted, readers wait in turn, and connections that hold memory
/// but send too slowly are closed.
#[derive(Debug)]
pub(super) struct LargePackets {
    budget: Budget,
    /// How many readers are waiting for memory.
    waiting: AtomicUsize,
}

/// Memory for one packet, returned to the budget on drop.
#[derive(Debug)]
pub(super) struct PacketMemory {
    source: Arc<LargePackets>,
    bytes: usize,
}

impl Drop for PacketMemory {
    fn drop(&mut self) {
        self.source.budget.release(self.bytes);
    }
}

/// Counts a waiting reader until it is dropped.
struct WaitingReader<'a>(&'a AtomicUsize);

impl<'a> WaitingReader<'a> {
    fn begin(waiting: &'a AtomicUsize) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        Self(waiting)
    }
}

impl Drop for WaitingReader<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether memory must now be reserved for the current packet. This is the case before the buffer
/// grows: the packet is larger than [`READ_CHUNK_BYTES`], and more than `READ_CHUNK_BYTES / 2` has
/// arrived.
#[inline]
pub(super) fn must_reserve_memory(packet_len: usize, buffer: &ReadBuffer) -> bool {
    packet_len > READ_CHUNK_BYTES && buffer.unread().len() > READ_CHUNK_BYTES / 2
}

impl LargePackets {
    pub(super) fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self { budget: Budget::new(bytes), waiting: AtomicUsize::new(0) })
    }

    /// Waits for memory. Cancel safe: yes.
    async fn take(self: &Arc<Self>, bytes: usize) -> PacketMemory {
        if !self.budget.try_take(bytes) {
            let _waiting = WaitingReader::begin(&self.waiting);
            self.budget.take(bytes).await;
        }
        PacketMemory { source: Arc::clone(self), bytes }
    }

    /// Reserves memory for the current packet, and reads the rest of it. While the client sends
    /// fast enough, its keep alive does not expire, because it cannot send a PINGREQ in the middle
    /// of a packet.
    pub(super) async fn read(
        self: &Arc<Self>,
        conn: &Conn,
        buffer: &mut ReadBuffer,
        read: &mut (impl AsyncRead + Unpin),
        packet_len: usize,
    ) -> Result<PacketMemory, EndReason> {
        let pause = conn.mark_paused();
        let memory = tokio::select! {
            biased;
            end = conn.ended() => return Err(end),
            memory = self.take(packet_len) => memory,
        };
        drop(pause);
        let check_interval = Duration::from_millis(LARGE_PACKET_PERIOD_MS);
        let min_bytes_if_others_wait =
            LARGE_PACKET_MIN_BYTES_PER_PERIOD.max(packet_len / LARGE_PACKET_MAX_PERIODS);
        let mut next_check = Instant::now() + check_interval;
        let mut bytes_before = buffer.unread().len();
        while buffer.unread().len() < packet_len {
            tokio::select! {
                            biased;
                            filled = poll_fn(|cx| conn.poll_read(cx, buffer, read, packet_len)) => {
                                filled?;
                            }
                            () = sleep_until(next_check) => {
                                let bytes = buffer.unread().len();
                                let received = bytes - bytes_before;
                                let others_wait = self.waiting.load(Ordering::Relaxed) > 0;
                                if others_wait && received < min_bytes_if_others_wait {
                                    let end = EndReason::Server(ReasonCode::QuotaExceeded);
            return Err(conn.explained(end, "a large packet arrived too slowly"));
                                }
                                if received >= LARGE_PACKET_MIN_BYTES_PER_PERIOD {
                                    conn.packet_received();
                                }
                                next_check = Instant::now() + check_interval;
                                bytes_before = bytes;
                            }
                        }
        }
        Ok(memory)
    }
}

/// The Reason String for a refusal: `text`, or the limit if the packet is too large.
pub(super) fn reason_string(reason: ReasonCode, text: &str, max_packet_bytes: u32) -> String {
    if reason == ReasonCode::PacketTooLarge {
        format!("packet exceeds the Maximum Packet Size of {max_packet_bytes} bytes")
    } else {
        text.to_owned()
    }
}

/// Logs the packet that exceeds the size limit, and the setting for this limit.
pub(super) fn log_too_large(conn: &Conn, unread: &[u8], limit: u32) {
    let (size, topic) = codec::peek_size_and_topic(unread);
    let listener = &conn.peer.listener;
    let is_unix = listener.kind() == ListenerKind::Unix;
    let setting = listener.key(if is_unix { "max_payload_size" } else { "netty.max_payload_size" });
    let client_id = &conn.client_id;
    let peer = &conn.peer;
    tracing::info!(%client_id, %peer, topic, size, limit, setting, "packet exceeds the size limit");
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::publish::flow::Pause;
    use crate::testing::Node;

    const PUBACK: u8 = 0x40;

    /// A QoS 1 PUBLISH with topic `t` and packet ID 7. Only one such packet fits into 1 MiB.
    fn large_publish() -> Vec<u8> {
        // The fixed header has 4 bytes, and announces a Remaining Length of 917 503.
        let mut packet = vec![0x32, 0xff, 0xff, 0x37, 0, 1, b't', 0, 7];
        packet.resize(4 + 917_503, b'm');
        packet
    }

    /// IN-4: a client that has memory for a large packet but stops sending is disconnected when
    /// others need the memory.
    #[tokio::test(start_paused = true)]
    async fn a_stalled_large_packet_is_abandoned_when_others_need_memory() {
        let node = Node::new(1 << 20);
        let (mut stuck, mut next) = (node.connect(4, b's').await, node.connect(4, b'n').await);
        let packet = large_publish();
        stuck.stream.write_all(&packet[..200_000]).await.expect("the connection is open");
        tokio::time::sleep(Duration::from_mins(1)).await;
        stuck
            .stream
            .write_all(&packet[200_000..400_000])
            .await
            .expect("no other client needs the memory");
        next.stream.write_all(&packet).await.expect("the connection is open");
        assert_eq!(next.expect(PUBACK).await, [0, 7]);
        stuck.expect_end().await;
    }

    /// IN-4: a client that would hold the memory for longer than 30 s is also disconnected when
    /// others need the memory. The slow client exceeds [`LARGE_PACKET_MIN_BYTES_PER_PERIOD`], but
    /// needs more than [`LARGE_PACKET_MAX_PERIODS`] periods of 5 s.
    #[tokio::test(start_paused = true)]
    async fn a_slow_large_packet_is_abandoned_when_others_need_memory() {
        let node = Node::new(1 << 20);
        let (mut slow, mut next) = (node.connect(4, b's').await, node.connect(4, b'n').await);
        let packet = large_publish();
        let send_slowly = async {
            for part in packet.chunks(140_000) {
                if slow.stream.write_all(part).await.is_err() {
                    break;
                }
                tokio::time::sleep(Duration::from_secs(5)).await;
            }
        };
        let send_at_once = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            next.stream.write_all(&packet).await.expect("the connection is open");
            assert_eq!(next.expect(PUBACK).await, [0, 7]);
        };
        tokio::join!(send_slowly, send_at_once);
        slow.expect_end().await;
    }

    /// IN-4: a pause in reading has no time limit, so a paused connection must not keep the memory
    /// of a packet that it has appended to the log.
    #[tokio::test(start_paused = true)]
    async fn a_paused_connection_returns_the_memory_of_its_large_packet() {
        let node = Node::new(1 << 20);
        let (mut paused, mut next) = (node.connect(4, b'p').await, node.connect(4, b'n').await);
        // Each client is paused after its first message.
        node.components().flow.set_pause(Pause::All);
        let packet = large_publish();
        for client in [&mut paused, &mut next] {
            let send = client.stream.write_all(&packet);
            let sent = tokio::time::timeout(Duration::from_mins(1), send).await;
            sent.expect("memory is available").expect("the connection is open");
            assert_eq!(client.expect(PUBACK).await, [0, 7]);
        }
    }

    /// IN-4: memory is returned, and waiting readers are counted.
    #[tokio::test(start_paused = true)]
    async fn memory_for_large_packets_is_shared() {
        let packets = LargePackets::new(1 << 20);
        let first = packets.take(1 << 20).await;
        let next = packets.take(1 << 19);
        tokio::pin!(next);
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut next).await.is_err());
        assert_eq!(packets.waiting.load(Ordering::Relaxed), 1);
        drop(first);
        let _next = next.await;
        assert_eq!(packets.waiting.load(Ordering::Relaxed), 0);
        assert!(packets.budget.try_take(1 << 19) && !packets.budget.try_take(1 << 19));
    }
}

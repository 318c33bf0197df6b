//! The stream of a connection during its handshake, before the outbox takes over writing.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use sluice_delivery::OutputTap;
use sluice_mqtt::ProtocolVersion;
use sluice_mqtt::codec::{self, DecodeError, Peer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

use crate::client::read_buffer::ReadBuffer;
use crate::trace::tap::Tap;

/// Size of a CONNECT, and of an AUTH before CONNACK: small, because the client is not authenticated
/// yet. Larger ones are refused with 0x95 (v3: the connection is closed).
const CONNECT_BYTES: u32 = 128 << 10;

/// How long a peer may take to receive the last packet that the broker sends before it closes the
/// connection. [`linger`] then waits at most this long again.
pub(super) const LAST_PACKET_TIMEOUT: Duration = Duration::from_secs(2);

/// A client that closes only its sending side after CONNECT still gets a CONNACK that is ready
/// within this time. That CONNACK is a refusal if the client has a session, or would have to wait
/// for its turn.
pub(super) const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);

/// After the last packet, at most this many bytes are read and discarded before the socket is
/// closed. A client may read why its packet is too large only after it has sent all of it.
const LINGER_BYTES: usize = codec::MAX_PACKET_SIZE as usize;

pub(super) struct HandshakeStream<R, W> {
    pub(super) read: R,
    pub(super) write: W,
    /// Bytes that were read but not decoded.
    pub(super) buffer: ReadBuffer,
    pub(super) max_packet_bytes: u32,
    /// Present if the client is traced, or may turn out to be.
    pub(super) tap: Option<Arc<Tap>>,
}

/// Why no packet was read.
pub(super) enum NoPacket {
    Closed,
    Malformed(DecodeError),
}

impl<R: AsyncRead + Unpin, W: AsyncWrite + Unpin> HandshakeStream<R, W> {
    /// Reads until the buffer begins with a whole packet, and returns its length. The client is not
    /// authenticated yet, so its packets are also limited to [`CONNECT_BYTES`]. `version` is `None`
    /// for the CONNECT itself.
    pub(super) async fn next_packet(
        &mut self,
        version: Option<ProtocolVersion>,
    ) -> Result<usize, NoPacket> {
        let max_bytes = self.max_bytes();
        let mut packet_len = 0;
        loop {
            let unread = self.buffer.unread();
            let frame = codec::frame_length(unread, version, Peer::Client, max_bytes);
            if let Some(frame) = frame.map_err(NoPacket::Malformed)? {
                packet_len = frame.total;
                if unread.len() >= packet_len {
                    if let Some(tap) = &self.tap {
                        self.buffer.trace(|bytes| tap.received(bytes, max_bytes));
                    }
                    return Ok(packet_len);
                }
            }
            match self.buffer.fill(&mut self.read, packet_len).await {
                Ok(bytes) if bytes > 0 => {}
                Ok(_) | Err(_) => return Err(NoPacket::Closed),
            }
        }
    }

    /// Whether the client has closed the connection without having sent anything after CONNECT.
    pub(super) fn is_abandoned(&mut self) -> bool {
        unconstrained(self.abandoned()).now_or_never().is_some()
    }

    /// Waits until [`Self::is_abandoned`]. Cancel safe: yes.
    pub(super) async fn abandoned(&mut self) {
        let has_sent_more = !self.buffer.unread().is_empty()
            || matches!(self.buffer.fill(&mut self.read, 0).await, Ok(1..));
        if has_sent_more {
            std::future::pending().await
        }
    }

    /// The size limit for packets during the handshake.
    pub(super) fn max_bytes(&self) -> u32 {
        self.max_packet_bytes.min(CONNECT_BYTES)
    }

    /// Shows a packet that is about to be written to the client's traces.
    pub(super) fn trace_sent(&self, packet: &[u8]) {
        if let Some(tap) = &self.tap {
            tap.sent(packet, &[]);
        }
    }

    /// Ends the traces of a refused client with its last bytes, the answer, and the reason.
    pub(super) fn trace_refusal(&mut self, answer: Option<(ProtocolVersion, &[u8])>, reason: &str) {
        let max_bytes = self.max_bytes();
        let Some(tap) = &self.tap else { return };
        self.buffer.trace(|bytes| tap.received_last(bytes, max_bytes));
        if let Some((version, packet)) = answer {
            tap.set_version(version);
            tap.sent(packet, &[]);
        }
        tap.closed(reason);
    }

    /// Sends the last packet, if there is one, and closes the stream, including its WebSocket or
    /// TLS layer, which has a closing handshake of its own.
    pub(super) async fn close(&mut self, last: Option<Vec<u8>>) {
        // The peer can delay the close, so release the unread input first.
        self.buffer = ReadBuffer::default();
        let bytes = last.as_deref().unwrap_or_default();
        let close = async {
            self.write.write_all(bytes).await?;
            self.write.shutdown().await
        };
        if matches!(timeout(LAST_PACKET_TIMEOUT, close).await, Ok(Ok(()))) && last.is_some() {
            linger(&mut self.read).await;
        }
    }
}

/// Reads and discards what the peer still sends, up to a time and size limit. Closing a socket
/// with unread data resets the connection, and the peer may then lose the broker's last packet.
pub(super) async fn linger(read: &mut (impl AsyncRead + Unpin)) {
    let mut buffer = ReadBuffer::default();
    let mut left = LINGER_BYTES;
    let drain = async {
        while left > 0 {
            match buffer.fill(read, 0).await {
                Ok(bytes) if bytes > 0 => {
                    buffer.consume(bytes);
                    left = left.saturating_sub(bytes);
                }
                Ok(_) | Err(_) => return,
            }
        }
    };
    drop(timeout(LAST_PACKET_TIMEOUT, drain).await);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_can_finish_sending_an_oversized_packet() {
        let (mut client, mut broker) = tokio::io::duplex(1 << 16);
        let packet = vec![0; 20 << 20];
        let close = async move { linger(&mut broker).await };
        let (sent, ()) = tokio::join!(client.write_all(&packet), close);
        sent.expect("the connection stays open");
    }
}

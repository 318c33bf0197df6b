//! Looks at the packets behind a batch that has to wait, without handling them.
//!
//! A take-over must know whether the client has sent DISCONNECT (MQTT-3.14.4-3). Appending the
//! messages to find that out would let any publisher pass the gate by reconnecting.

use std::convert::Infallible;
use std::future::pending;
use std::iter::from_fn;

use sluice_mqtt::QoS;
use sluice_mqtt::codec::{self, Packet, Peer};
use sluice_telemetry::{Direction, DropReason, metrics, record_dropped};
use tokio::io::AsyncRead;

use crate::client::conn::{Conn, EndReason};
use crate::client::read_buffer::{READ_CHUNK_BYTES, ReadBuffer};

/// Once a newer connection wants the session, fills the buffer to about `max_bytes`, and tells
/// `conn` of a DISCONNECT in it. No packet is consumed, because the newer connection may yet be
/// refused. Cancel safe: yes.
pub(super) async fn find_disconnect(
    conn: &Conn,
    buffer: &mut ReadBuffer,
    read: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> Infallible {
    conn.takeover_requested().await;
    let (max_bytes, mut searched) = (max_bytes.max(READ_CHUNK_BYTES), 0);
    while conn.pending_disconnect().is_none() {
        for (packet, bytes) in packets(conn, &buffer.unread()[searched..]) {
            searched += bytes;
            if let Packet::Disconnect(packet) = packet {
                conn.disconnect_received(&packet);
                pending::<!>().await;
            }
        }
        if buffer.unread().len() >= max_bytes {
            break;
        }
        match buffer.fill(read, max_bytes).await {
            Ok(0) => break,
            Ok(bytes) => metrics::RECEIVED_BYTES.add(bytes as u64),
            Err(_) => {
                conn.end(EndReason::Closed);
                break;
            }
        }
    }
    pending().await
}

/// Counts the QoS 0 messages that an ended connection leaves in its buffer. The client knows that
/// the others were not acknowledged.
pub(super) fn count_discarded(conn: &Conn, buffer: &ReadBuffer) {
    let is_lost = |(packet, _): &(Packet<'_>, usize)| matches!(packet, Packet::Publish(publish) if publish.qos == QoS::AtMostOnce);
    let count = packets(conn, buffer.unread()).filter(is_lost).count() as u64;
    if count > 0 {
        let client = conn.client_id.as_str();
        record_dropped(DropReason::SessionEnded, Direction::Inbound, client, "", count);
    }
}

/// The packets and their sizes, up to the first one that is incomplete or invalid.
fn packets<'a>(conn: &Conn, mut bytes: &'a [u8]) -> impl Iterator<Item = (Packet<'a>, usize)> {
    let version = Some(conn.version);
    from_fn(move || {
        let length = codec::frame_length(bytes, version, Peer::Client, u32::MAX).ok()??.total;
        let packet = codec::decode(bytes.split_off(..length)?, version, Peer::Client).ok()?;
        Some((packet, length))
    })
}

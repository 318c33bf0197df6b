//! Collects consecutive SUBSCRIBE or UNSUBSCRIBE packets, so that one write, and one sync, stores
//! all their changes.

use std::collections::HashSet;

use sluice_limits::CONTROL_PACKET_BYTES;
use sluice_mqtt::codec::{self, Packet, Peer, Subscribe, Unsubscribe};
use sluice_mqtt::{ProtocolVersion, TopicFilter};
use sluice_telemetry::metrics;

use crate::client::read_buffer::{READ_CHUNK_BYTES, ReadBuffer};

// The longest response fits into the buffer for control packets: a SUBACK has one byte per filter,
// and 64 bytes are enough for its header.
const _: () = assert!(codec::MAX_FILTERS + 64 < CONTROL_PACKET_BYTES);

/// A packet that changes subscriptions.
pub(crate) trait SubscriptionChange: Sized {
    fn from_packet(packet: Packet<'_>) -> Option<Self>;

    /// Each filter of the packet, or `None` for an invalid one.
    fn filters(&self) -> impl ExactSizeIterator<Item = Option<&TopicFilter>>;
}

impl SubscriptionChange for Subscribe {
    fn from_packet(packet: Packet<'_>) -> Option<Self> {
        if let Packet::Subscribe(packet) = packet { Some(packet) } else { None }
    }

    fn filters(&self) -> impl ExactSizeIterator<Item = Option<&TopicFilter>> {
        self.filters.iter().map(|requested| requested.filter.as_ref().ok())
    }
}

impl SubscriptionChange for Unsubscribe {
    fn from_packet(packet: Packet<'_>) -> Option<Self> {
        if let Packet::Unsubscribe(packet) = packet { Some(packet) } else { None }
    }

    fn filters(&self) -> impl ExactSizeIterator<Item = Option<&TopicFilter>> {
        self.filters.iter().map(|filter| filter.as_ref().ok())
    }
}

/// Returns `first`, and takes the packets of the same type that follow it from `buffer`. Together,
/// they have no more filters than one packet may have.
///
/// Stops before a packet that repeats a filter, because its effect depends on the earlier packet.
/// Also stops before an invalid packet, which ends the connection after the others are answered.
pub(crate) fn take_pipelined<P: SubscriptionChange>(
    first: P,
    buffer: &mut ReadBuffer,
    version: ProtocolVersion,
    max_packet_bytes: u32,
) -> Vec<P> {
    let mut filter_count = first.filters().len();
    let mut bytes = 0;
    let mut earlier_filters = HashSet::<TopicFilter, ahash::RandomState>::default();
    let mut packets = vec![first];
    while let Some((next, len)) = peek::<P>(buffer.unread(), version, max_packet_bytes) {
        earlier_filters.extend(packets.last().into_iter().flat_map(P::filters).flatten().cloned());
        filter_count += next.filters().len();
        bytes += len;
        let repeats = next.filters().flatten().any(|filter| earlier_filters.contains(filter));
        if repeats || filter_count > codec::MAX_FILTERS || bytes > READ_CHUNK_BYTES {
            break;
        }
        buffer.consume(len);
        metrics::RECEIVED_PACKETS.inc();
        packets.push(next);
    }
    packets
}

/// Returns the next packet and its length, if it is a complete and valid `P`.
fn peek<P: SubscriptionChange>(
    unread: &[u8],
    version: ProtocolVersion,
    max_packet_bytes: u32,
) -> Option<(P, usize)> {
    let frame =
        codec::frame_length(unread, Some(version), Peer::Client, max_packet_bytes).ok()??;
    let packet = codec::decode(unread.get(..frame.total)?, Some(version), Peer::Client).ok()?;
    Some((P::from_packet(packet)?, frame.total))
}

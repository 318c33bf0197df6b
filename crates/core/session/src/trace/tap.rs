//! Takes the packets of one connection to the traces of its client.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sluice_delivery::OutputTap;
use sluice_mqtt::ProtocolVersion;
use sluice_mqtt::codec::{self, MAX_PACKET_SIZE, Peer};

use super::buffer::TraceBuffer;
use super::record::{Event, KEPT_BYTES, Packet, Record};
use super::restart::{Restart, RestartFinder};

const INCOMPLETE: &str = "the connection ended before this packet was complete";
const RESTARTED: &str = "the client has sent a CONNECT inside another packet; its further packets \
                         are not shown, because they can contain its password";
/// The types of PUBLISH and its four acknowledgements.
const ROUTINE_TYPES: std::ops::RangeInclusive<u8> = 3..=7;

pub(crate) struct Tap {
    number: u64,
    /// The client's address, its listener and this node.
    origin: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` before CONNECT.
    version: Option<ProtocolVersion>,
    /// The records of a handshake, until the login has shown which client this is.
    held: Option<Vec<Arc<Record>>>,
    traces: Vec<Weak<TraceBuffer>>,
    restarts: RestartFinder,
    /// After an invalid packet or a restart, nobody knows where the next packet starts.
    has_failed: bool,
}

impl State {
    fn is_unused(&self) -> bool {
        self.held.is_none() && self.traces.is_empty()
    }
}

impl Tap {
    /// `version` is `None` for a connection that has not sent CONNECT yet.
    pub(super) fn new(number: u64, origin: String, version: Option<ProtocolVersion>) -> Self {
        let opened = || Record::new(Some(number), Event::Opened(format!("connection {origin}")));
        let held = version.is_none().then(|| vec![Arc::new(opened())]);
        Self { number, origin, state: Mutex::new(State { version, held, ..State::default() }) }
    }

    /// Gives the records of the handshake so far, and all later ones, to these traces, unless an
    /// earlier call has done so. Returns whether the tap has any trace.
    pub(super) fn release(&self, traces: &[Arc<TraceBuffer>]) -> bool {
        let mut state = self.state.lock();
        if let Some(held) = state.held.take() {
            for trace in traces {
                held.iter().for_each(|record| trace.offer(false, || Arc::clone(record)));
                state.traces.push(Arc::downgrade(trace));
            }
        }
        !state.is_unused()
    }

    /// Adds a trace that has begun after the handshake, unless it is already there.
    pub(crate) fn join(&self, trace: &Arc<TraceBuffer>) {
        let mut state = self.state.lock();
        state.traces.retain(|known| known.strong_count() > 0);
        if state.traces.iter().all(|known| known.as_ptr() != Arc::as_ptr(trace)) {
            let text = format!("already connected {}", self.origin);
            trace.offer(false, || self.record(Event::Opened(text)));
            state.traces.push(Arc::downgrade(trace));
        }
    }

    /// Records the complete packets in `bytes`, and returns how many bytes need not be passed again.
    /// A client that is not known yet gets one packet recorded in each call.
    pub(crate) fn received(&self, bytes: &[u8], max_packet_bytes: u32) -> usize {
        let mut state = self.state.lock();
        let mut rest = bytes;
        while !state.has_failed && !state.is_unused() {
            let (size, error) =
                match codec::frame_length(rest, state.version, Peer::Client, max_packet_bytes) {
                    Ok(Some(frame)) if frame.total <= rest.len() => {
                        let packet = &rest[..frame.total];
                        let packet = codec::decode(packet, state.version, Peer::Client);
                        if let Ok(codec::Packet::Connect(connect)) = &packet {
                            state.version = Some(connect.version);
                        }
                        (frame.total, packet.err())
                    }
                    Ok(_) => break,
                    Err(error) => {
                        let announced = codec::peek_size_and_topic(rest).0;
                        (announced.unwrap_or(5).min(rest.len()), Some(error))
                    }
                };
            let (packet, later) = rest.split_at(size);
            self.add_received(&mut state, packet, error.map(|it| it.detail));
            rest = later;
            if state.held.is_some() {
                break;
            }
        }
        bytes.len() - rest.len()
    }

    /// Like [`Self::received`], for the last bytes of the connection.
    pub(crate) fn received_last(&self, bytes: &[u8], max_packet_bytes: u32) -> usize {
        let was_unused = self.state.lock().is_unused();
        let rest = &bytes[self.received(bytes, max_packet_bytes)..];
        let mut state = self.state.lock();
        if !rest.is_empty() && !was_unused && !state.has_failed {
            self.add_received(&mut state, rest, Some(INCOMPLETE));
        }
        bytes.len()
    }

    /// The answer to an invalid CONNECT can have any version.
    pub(crate) fn set_version(&self, version: ProtocolVersion) {
        self.state.lock().version = Some(version);
    }

    pub(crate) fn closed(&self, reason: &str) {
        self.add(&mut self.state.lock(), false, || Event::Closed(format!("closed: {reason}")));
    }

    fn add_received(&self, state: &mut State, packet: &[u8], error: Option<&'static str>) {
        let restart = state.restarts.find(packet);
        state.has_failed = error.is_some() || restart.is_some();
        // The description of a packet ends at a CONNECT that begins in it.
        if !matches!(restart, Some(Restart::InEarlierPacket)) {
            self.add_packet(state, Peer::Client, [packet, &[]], error);
        }
        if restart.is_some() {
            self.add(state, false, || Event::Notice(RESTARTED));
        }
    }

    fn add_packet(
        &self,
        state: &mut State,
        from: Peer,
        [head, tail]: [&[u8]; 2],
        error: Option<&'static str>,
    ) {
        let version = state.version.unwrap_or(ProtocolVersion::V311);
        let is_routine = error.is_none() && ROUTINE_TYPES.contains(&(head[0] >> 4));
        self.add(state, is_routine, || {
            let size = head.len() + tail.len();
            let head = &head[..head.len().min(KEPT_BYTES)];
            let start = [head, &tail[..tail.len().min(KEPT_BYTES - head.len())]].concat().into();
            Event::Packet(Packet { from, version, start, size, error })
        });
    }

    fn add(&self, state: &mut State, is_routine: bool, event: impl Fn() -> Event) {
        if let Some(held) = &mut state.held {
            held.push(self.record(event()));
        }
        state.traces.retain(|trace| {
            let Some(trace) = trace.upgrade() else { return false };
            trace.offer(is_routine, || self.record(event()));
            true
        });
    }

    fn record(&self, event: Event) -> Arc<Record> {
        Arc::new(Record::new(Some(self.number), event))
    }
}

impl OutputTap for Tap {
    fn sent(&self, mut packets: &[u8], payload: &[u8]) {
        let mut state = self.state.lock();
        while !state.is_unused()
            && let Ok(Some(frame)) =
                codec::frame_length(packets, state.version, Peer::Server, MAX_PACKET_SIZE)
        {
            let (packet, later) = packets.split_at(frame.total.min(packets.len()));
            self.add_packet(&mut state, Peer::Server, [packet, payload], None);
            packets = later;
        }
    }
}

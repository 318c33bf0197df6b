//! A blocking MQTT client that reads only when the test asks it to, and can send any bytes.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use socket2::{Domain, SockRef, Socket, Type};

use super::broker::Broker;
use super::packets::{Connect, Level, hex, wire};
use super::parse::{AckKind, Packet, Publish, parse};
use super::properties::Properties;
use super::transport::{ClientStream, Transport};

/// Timeout for each expected packet. It is long, because a loaded machine is slow.
pub const TIMEOUT: Duration = Duration::from_secs(30);

pub struct Client {
    stream: ClientStream,
    pub level: Level,
    unparsed: Vec<u8>,
    /// Packets that arrived while the test waited for another one.
    waiting: VecDeque<Packet>,
    next_id: u16,
    pub session_present: bool,
    pub connack: Properties,
}

/// The broker closed the connection.
#[derive(Debug)]
pub struct Closed {
    /// The packets that arrived before the connection was closed.
    pub packets: Vec<Packet>,
}

impl Closed {
    /// The reason code of a final DISCONNECT.
    pub fn reason(&self) -> Option<u8> {
        match self.packets.last() {
            Some(Packet::Disconnect { code, .. }) => Some(*code),
            Some(_) | None => None,
        }
    }
}

impl Client {
    /// Opens a connection without sending CONNECT.
    pub fn open(broker: &Broker, level: Level) -> Client {
        let stream = TcpStream::connect(broker.client_address()).expect("the broker listens");
        Client::from_tcp(stream, level)
    }

    /// Like `open`, but connects to another address of this machine.
    pub fn open_at(broker: &Broker, address: IpAddr, level: Level) -> Client {
        let to = SocketAddr::new(address, broker.address().port());
        Client::from_tcp(TcpStream::connect(to).expect("the broker listens"), level)
    }

    /// Opens a connection with a small receive buffer, so that the broker soon cannot write to it.
    pub fn open_with_small_buffer(broker: &Broker, level: Level) -> Client {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        socket
            .connect(&SocketAddr::from(broker.client_address()).into())
            .expect("the broker listens");
        Client::from_tcp(socket.into(), level)
    }

    fn from_tcp(stream: TcpStream, level: Level) -> Client {
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        Client::over(ClientStream::over(stream, Transport::from_env()), level)
    }

    /// A client on an open connection.
    pub fn over(stream: ClientStream, level: Level) -> Client {
        Client {
            stream,
            level,
            unparsed: Vec::new(),
            waiting: VecDeque::new(),
            next_id: 0,
            session_present: false,
            connack: Properties::default(),
        }
    }

    /// Connects, and fails if the broker refuses.
    #[track_caller]
    pub fn connect(broker: &Broker, connect: &Connect) -> Client {
        Client::open(broker, connect.level).handshake(connect)
    }

    /// Sends CONNECT, and fails if the broker refuses.
    #[track_caller]
    pub fn handshake(mut self, connect: &Connect) -> Client {
        self.send(&connect.bytes());
        match self.recv() {
            Packet::Connack { session_present, code: 0, properties } => {
                self.session_present = session_present;
                self.connack = properties;
            }
            other => panic!("CONNECT was answered with {other:?}"),
        }
        self
    }

    // --- sending

    #[track_caller]
    pub fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the connection is open");
        self.stream.flush().expect("the connection is open");
    }

    /// Sends bytes to a broker that may have closed the connection.
    pub fn try_send(&mut self, bytes: &[u8]) -> bool {
        self.stream.write_all(bytes).is_ok() && self.stream.flush().is_ok()
    }

    /// Sends `chunk` up to `times` times, or until the broker reads nothing for `wait`. Returns the
    /// number of bytes sent.
    pub fn send_until_stuck(&mut self, chunk: &[u8], times: usize, wait: Duration) -> usize {
        self.stream.socket().set_write_timeout(Some(wait)).unwrap();
        let mut sent = 0;
        'all: for _ in 0..times {
            let mut rest = chunk;
            while !rest.is_empty() {
                match self.stream.write(rest) {
                    Ok(length) => (sent, rest) = (sent + length, &rest[length..]),
                    Err(_) => break 'all,
                }
            }
        }
        self.stream.socket().set_write_timeout(Some(TIMEOUT)).unwrap();
        sent
    }

    #[track_caller]
    pub fn send_hex(&mut self, digits: &str) {
        self.send(&hex(digits));
    }

    pub fn fresh_id(&mut self) -> u16 {
        self.next_id = self.next_id % u16::MAX + 1;
        self.next_id
    }

    /// Publishes a message and completes the QoS 1 or 2 exchange. Returns the reason code.
    #[track_caller]
    pub fn publish(&mut self, topic: impl AsRef<[u8]>, payload: impl AsRef<[u8]>, qos: u8) -> u8 {
        self.publish_with(topic, payload, qos << 1, &[])
    }

    /// Publishes a retained message at QoS 1.
    #[track_caller]
    pub fn retain(&mut self, topic: impl AsRef<[u8]>, payload: impl AsRef<[u8]>) -> u8 {
        self.publish_with(topic, payload, wire::QOS_1 | wire::RETAIN, &[])
    }

    /// Like `publish`, with properties. `flags` are as in the fixed header: 1 is RETAIN, 2 is
    /// QoS 1, 4 is QoS 2, and 8 is DUP.
    #[track_caller]
    pub fn publish_with(
        &mut self,
        topic: impl AsRef<[u8]>,
        payload: impl AsRef<[u8]>,
        flags: u8,
        properties: &[u8],
    ) -> u8 {
        let id = if flags & 6 == 0 { 0 } else { self.fresh_id() };
        self.send(&wire::publish(self.level, flags, topic, id, properties, payload));
        match flags >> 1 & 3 {
            0 => 0,
            1 => self.wait_for_ack(AckKind::Puback, id),
            _ => {
                let code = self.wait_for_ack(AckKind::Pubrec, id);
                if code < 0x80 {
                    self.send(&wire::ack(6, id));
                    self.wait_for_ack(AckKind::Pubcomp, id);
                }
                code
            }
        }
    }

    /// Waits for an acknowledgement, and returns its reason code. Other packets are kept.
    #[track_caller]
    pub fn wait_for_ack(&mut self, kind: AckKind, id: u16) -> u8 {
        let is_expected = |packet: &Packet| match packet {
            Packet::Ack { kind: other, id: other_id, .. } => (*other, *other_id) == (kind, id),
            _ => false,
        };
        match self.wait_for(is_expected) {
            Packet::Ack { code, .. } => code,
            other => unreachable!("unexpected {other:?}"),
        }
    }

    /// Waits for successful acknowledgements of all these IDs, in any order.
    #[track_caller]
    pub fn expect_acks(&mut self, kind: AckKind, ids: impl IntoIterator<Item = u16>) {
        for id in ids {
            let code = self.wait_for_ack(kind, id);
            assert!(code < 0x80, "{kind:?} {id} with code {code:#x}");
        }
    }

    /// Subscribes to one filter, and returns the code in SUBACK.
    #[track_caller]
    pub fn subscribe(&mut self, filter: impl AsRef<[u8]>, options: u8) -> u8 {
        self.subscribe_with(&[(filter.as_ref(), options)], &[])[0]
    }

    /// Subscribes to several filters, and returns one code for each.
    #[track_caller]
    pub fn subscribe_with(&mut self, filters: &[(&[u8], u8)], properties: &[u8]) -> Vec<u8> {
        let id = self.fresh_id();
        self.send(&wire::subscribe(self.level, id, properties, filters));
        let is_expected = |packet: &Packet| matches!(packet, Packet::Suback { .. });
        match self.wait_for(is_expected) {
            Packet::Suback { id: answered, codes, .. } => {
                assert_eq!(answered, id, "SUBACK's packet identifier");
                assert_eq!(codes.len(), filters.len(), "one code for each filter");
                codes
            }
            other => unreachable!("unexpected {other:?}"),
        }
    }

    /// Unsubscribes. Returns the reason codes, or an empty list for MQTT 3.
    #[track_caller]
    pub fn unsubscribe(&mut self, filters: &[&[u8]]) -> Vec<u8> {
        let id = self.fresh_id();
        self.send(&wire::unsubscribe(self.level, id, filters));
        let is_expected = |packet: &Packet| matches!(packet, Packet::Unsuback { .. });
        match self.wait_for(is_expected) {
            Packet::Unsuback { id: answered, codes, .. } => {
                assert_eq!(answered, id, "UNSUBACK's packet identifier");
                codes
            }
            other => unreachable!("unexpected {other:?}"),
        }
    }

    /// Sends PINGREQ and waits for PINGRESP. The broker has then read everything that was sent
    /// before.
    #[track_caller]
    pub fn ping(&mut self) {
        self.send(&wire::PINGREQ);
        self.wait_for(|packet| *packet == Packet::Pingresp);
    }

    // --- receiving

    /// The next packet of any type.
    #[track_caller]
    pub fn recv(&mut self) -> Packet {
        match self.recv_or_end(TIMEOUT) {
            Ok(Some(packet)) => packet,
            Ok(None) => panic!("no packet within {TIMEOUT:?}"),
            Err(end) => panic!("the broker closed the connection: {end}"),
        }
    }

    /// The next packet, or `None` after `time` or when the connection is closed.
    #[track_caller]
    pub fn recv_within(&mut self, time: Duration) -> Option<Packet> {
        if let Some(packet) = self.waiting.pop_front() {
            return Some(packet);
        }
        self.read_packet(Instant::now() + time).ok().flatten()
    }

    /// Returns the next packet, or `None` after `time`. If the connection has ended, the error says
    /// how.
    #[track_caller]
    pub fn recv_or_end(&mut self, time: Duration) -> Result<Option<Packet>, String> {
        match self.waiting.pop_front() {
            Some(packet) => Ok(Some(packet)),
            None => self.read_packet(Instant::now() + time),
        }
    }

    /// The next packet that matches. Other packets are kept.
    #[track_caller]
    pub fn wait_for(&mut self, predicate: impl Fn(&Packet) -> bool) -> Packet {
        if let Some(index) = self.waiting.iter().position(&predicate) {
            return self.waiting.remove(index).expect("the position was just found");
        }
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.read_packet(deadline) {
                Ok(Some(packet)) if predicate(&packet) => return packet,
                Ok(Some(packet)) => self.waiting.push_back(packet),
                Ok(None) => panic!("no matching packet; received {:?}", self.waiting),
                Err(end) => panic!("the connection ended: {end}; received {:?}", self.waiting),
            }
        }
    }

    /// The next PUBLISH, without acknowledging it.
    #[track_caller]
    pub fn expect_publish(&mut self) -> Publish {
        match self.wait_for(|packet| matches!(packet, Packet::Publish(_))) {
            Packet::Publish(publish) => publish,
            other => unreachable!("unexpected {other:?}"),
        }
    }

    /// Receives the next PUBLISH and completes its acknowledgement exchange.
    #[track_caller]
    pub fn recv_and_ack(&mut self) -> Publish {
        let publish = self.expect_publish();
        self.acknowledge(&publish);
        publish
    }

    /// Like [`Self::recv_and_ack`], but returns `None` after `time`. Also answers any PUBREL that
    /// the broker repeats because the PUBCOMP was lost with the previous connection.
    #[track_caller]
    pub fn recv_and_ack_within(&mut self, time: Duration) -> Option<Publish> {
        loop {
            match self.recv_within(time)? {
                Packet::Publish(publish) => {
                    self.acknowledge(&publish);
                    return Some(publish);
                }
                Packet::Ack { kind: AckKind::Pubrel, id, .. } => self.send(&wire::ack(7, id)),
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    /// Receives and acknowledges messages until none arrives for `quiet`.
    #[track_caller]
    pub fn drain(&mut self, quiet: Duration) -> Vec<Publish> {
        std::iter::from_fn(|| self.recv_and_ack_within(quiet)).collect()
    }

    /// Like [`Self::drain`], but waits up to [`TIMEOUT`] for each of the first `count` messages.
    #[track_caller]
    pub fn drain_at_least(&mut self, count: usize, quiet: Duration) -> Vec<Publish> {
        let mut messages: Vec<Publish> = (0..count).map(|_| self.recv_and_ack()).collect();
        messages.extend(self.drain(quiet));
        messages
    }

    /// Repeats [`Self::drain`] until the number of messages is enough, or for [`TIMEOUT`].
    #[track_caller]
    pub fn drain_until(
        &mut self,
        quiet: Duration,
        is_enough: impl Fn(usize) -> bool,
    ) -> Vec<Publish> {
        let (mut messages, deadline) = (self.drain(quiet), Instant::now() + TIMEOUT);
        while !is_enough(messages.len()) && Instant::now() < deadline {
            messages.extend(self.drain(quiet));
        }
        messages
    }

    #[track_caller]
    pub(super) fn acknowledge(&mut self, publish: &Publish) {
        match publish.qos {
            0 => {}
            1 => self.send(&wire::ack(4, publish.id)),
            _ => {
                self.send(&wire::ack(5, publish.id));
                assert_eq!(self.wait_for_ack(AckKind::Pubrel, publish.id), 0, "PUBREL's code");
                self.send(&wire::ack(7, publish.id));
            }
        }
    }

    /// Fails if a packet arrives within `time`, or if the connection is closed. Prefer
    /// [`Self::expect_no_more`].
    #[track_caller]
    pub fn expect_silence(&mut self, time: Duration) {
        assert!(self.waiting.is_empty(), "already received: {:?}", self.waiting);
        match self.read_packet(Instant::now() + time) {
            Ok(None) => {}
            Ok(Some(packet)) => panic!("expected silence, got {packet:?}"),
            Err(end) => panic!("expected silence, but the connection ended: {end}"),
        }
    }

    /// Waits until the broker closes the connection.
    #[track_caller]
    pub fn expect_close(&mut self) -> Closed {
        self.expect_close_within(TIMEOUT)
    }

    #[track_caller]
    pub fn expect_close_within(&mut self, time: Duration) -> Closed {
        let deadline = Instant::now() + time;
        let mut packets: Vec<Packet> = self.waiting.drain(..).collect();
        loop {
            match self.read_packet(deadline) {
                Ok(Some(packet)) => packets.push(packet),
                Ok(None) => panic!("the broker keeps the connection open; it sent {packets:?}"),
                Err(_) => return Closed { packets },
            }
        }
    }

    /// Waits until the broker closes the connection: with a DISCONNECT that has one of these codes
    /// in MQTT 5, and without a packet in the older versions (CON-13).
    #[track_caller]
    pub fn expect_disconnect(&mut self, codes: &[u8]) {
        let closed = self.expect_close();
        if self.level.is_v5() {
            let reason = closed.reason();
            let is_expected = reason.is_some_and(|code| codes.contains(&code));
            assert!(is_expected, "expected DISCONNECT {codes:02x?}, got {closed:?}");
        } else {
            assert!(closed.packets.is_empty(), "expected a close without a packet, got {closed:?}");
        }
    }

    /// Waits until the broker refuses CONNECT: it closes the connection, perhaps after a CONNACK
    /// with one of these codes.
    #[track_caller]
    pub fn expect_connect_refused(&mut self, codes: &[u8]) {
        let closed = self.expect_close();
        match closed.packets.as_slice() {
            [] => {}
            [Packet::Connack { code, .. }] if codes.contains(code) => {}
            other => panic!("expected a refusal, got {other:?}"),
        }
    }

    /// Waits until the broker has sent exactly these bytes and closed the connection.
    #[track_caller]
    pub fn expect_bytes_then_close(&mut self, bytes: &[u8]) {
        let mut received = std::mem::take(&mut self.unparsed);
        self.stream.socket().set_read_timeout(Some(TIMEOUT)).unwrap();
        match self.stream.read_to_end(&mut received) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            Err(error) => {
                panic!("the broker keeps the connection open ({error}); it sent {received:02x?}")
            }
        }
        assert_eq!(received, bytes, "the broker's last bytes");
    }

    /// Like `recv_or_end`, but ignores the packets in `waiting`.
    #[track_caller]
    fn read_packet(&mut self, deadline: Instant) -> Result<Option<Packet>, String> {
        loop {
            match parse(self.level, &self.unparsed) {
                Ok(Some((packet, length))) => {
                    self.unparsed.drain(..length);
                    return Ok(Some(packet));
                }
                Ok(None) => {}
                Err(error) => panic!("the broker sent a malformed packet: {error}"),
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(None);
            }
            self.stream.socket().set_read_timeout(Some(left)).unwrap();
            let mut chunk = [0; 16 * 1024];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(self.check_no_partial_packet("end of stream")),
                Ok(length) => self.unparsed.extend_from_slice(&chunk[..length]),
                Err(error) => match error.kind() {
                    ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => {}
                    ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
                        return Err(self.check_no_partial_packet("reset"));
                    }
                    // With TLS 1.3, a client learns only now that its certificate is refused.
                    _ if error.to_string().contains("CertificateRevoked") => {
                        return Err(self.check_no_partial_packet("revoked certificate"));
                    }
                    _ => panic!("reading failed: {error}"),
                },
            }
        }
    }

    /// Fails if the connection ended in the middle of a packet. Otherwise returns `description`.
    fn check_no_partial_packet(&self, description: &str) -> String {
        assert!(self.unparsed.is_empty(), "the broker closed mid-packet: {:02x?}", self.unparsed);
        description.to_owned()
    }

    // --- disconnecting

    /// Sends DISCONNECT, and waits until the broker closes the connection.
    #[track_caller]
    pub fn disconnect(mut self) {
        self.send(&wire::DISCONNECT);
        let closed = self.expect_close();
        let only_publishes = |packet: &Packet| matches!(packet, Packet::Publish(_));
        assert!(closed.packets.iter().all(only_publishes), "received after DISCONNECT: {closed:?}");
    }

    /// Breaks the connection with a TCP reset. The last packets sent can be lost with it: call
    /// `ping` first if they must arrive.
    pub fn reset(self) {
        SockRef::from(self.stream.socket()).set_linger(Some(Duration::ZERO)).unwrap();
    }
}

/// Expects CONNECT to be answered with Not authorized.
#[track_caller]
pub fn expect_not_authorized(broker: &Broker, connect: &Connect) {
    let mut client = Client::open(broker, connect.level);
    client.send(&connect.bytes());
    let expected = if connect.level.is_v5() { 0x87 } else { 5 };
    match client.recv() {
        Packet::Connack { code, .. } => assert_eq!(code, expected),
        other => panic!("CONNECT was answered with {other:?}"),
    }
    client.expect_close();
}

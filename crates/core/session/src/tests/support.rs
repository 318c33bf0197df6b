//! A minimal MQTT client, and the operations on a [`Node`] that only the tests of this crate need.

use std::time::Duration;

use sluice_routing::LocalRouting;
use sluice_storage_testing::{Faults, Memory, MemoryConfig};
use sluice_telemetry::{ListenerKind, task};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::testing::{Node, config};
use crate::{IncomingConnection, PeerInfo};

// The first bytes of packets.
pub(crate) const CONNECT: u8 = 0x10;
pub(crate) const CONNACK: u8 = 0x20;
pub(crate) const PUBLISH_QOS0: u8 = 0x30;
pub(crate) const PUBLISH_QOS1: u8 = 0x32;
pub(crate) const PUBLISH_QOS2: u8 = 0x34;
pub(crate) const PUBACK: u8 = 0x40;
pub(crate) const PUBREC: u8 = 0x50;
pub(crate) const PUBREL: u8 = 0x62;
pub(crate) const PUBCOMP: u8 = 0x70;
pub(crate) const SUBSCRIBE: u8 = 0x82;
pub(crate) const SUBACK: u8 = 0x90;
pub(crate) const UNSUBSCRIBE: u8 = 0xA2;
pub(crate) const UNSUBACK: u8 = 0xB0;
pub(crate) const PINGREQ: u8 = 0xC0;
pub(crate) const PINGRESP: u8 = 0xD0;
pub(crate) const DISCONNECT: u8 = 0xE0;
// Flags in the first byte of PUBLISH.
pub(crate) const RETAIN: u8 = 0x01;
pub(crate) const DUP: u8 = 0x08;

impl Node {
    /// Crashes the node, and restarts it with the data that has survived. Storage faults are turned
    /// off.
    pub(crate) fn crash(mut self, will_grace: Duration) -> Self {
        self.stop_dispatcher();
        self.clear_faults();
        let memory = Memory::new(MemoryConfig::default());
        let memory = std::mem::replace(&mut self.memory, memory).crash();
        Self::with_storage(memory, config(1 << 20), will_grace)
    }

    /// Shuts the node down, and restarts it.
    pub(crate) fn restart(mut self) -> Self {
        self.stop_dispatcher();
        let memory = Memory::new(MemoryConfig::default());
        let memory = std::mem::replace(&mut self.memory, memory).restart();
        Self::with_storage(memory, config(1 << 20), Duration::ZERO)
    }

    pub(crate) fn local(&self) -> &LocalRouting {
        self.dependencies.router.local().expect("a single node")
    }

    pub(crate) fn reject_appends(&self) {
        self.memory.set_faults(Faults { not_stored_per_mille: 1000, ..Faults::default() });
    }

    pub(crate) fn delay_appends(&self, delay: Duration) {
        self.memory.set_faults(Faults { delay, ..Faults::default() });
    }

    /// Stores rows, but rejects messages.
    pub(crate) fn reject_messages(&self) {
        self.memory.set_faults(Faults { reject_messages: true, ..Faults::default() });
    }

    pub(crate) fn clear_faults(&self) {
        self.memory.set_faults(Faults::default());
    }

    /// Connects a client with a persistent session. `level` is the protocol level: 4 for MQTT
    /// 3.1.1, or 5. `id` is the only character of the client ID.
    pub(crate) async fn connect(&self, level: u8, id: u8) -> Client {
        let mut body = vec![0, 4, b'M', b'Q', b'T', b'T', level, 0, 0, 0];
        if level == 5 {
            // Properties: a Session Expiry Interval of 256 seconds.
            body.extend([5, 0x11, 0, 0, 1, 0]);
        }
        body.extend([0, 1, id]);
        self.connect_with(level, &body).await
    }

    /// Connects a client with the given CONNECT body.
    pub(crate) async fn connect_with(&self, level: u8, body: &[u8]) -> Client {
        let (client, reason_code) = self.try_connect(level, body).await;
        assert_eq!(reason_code, 0, "the reason code in CONNACK");
        client
    }

    /// Sends a CONNECT with the given body. Also returns the reason code in CONNACK.
    pub(crate) async fn try_connect(&self, level: u8, body: &[u8]) -> (Client, u8) {
        let mut client = self.begin_connect(level, body).await;
        let connack = client.expect(CONNACK).await;
        (client, connack[1])
    }

    /// Does not wait for CONNACK.
    pub(crate) async fn begin_connect(&self, level: u8, body: &[u8]) -> Client {
        let (client_end, server_end) = tokio::io::duplex(1 << 16);
        let (read, write) = tokio::io::split(server_end);
        let sessions = self.sessions.clone();
        let peer = PeerInfo {
            listener: ListenerKind::Tcp.into(),
            address: None,
            local_port: None,
            may_be_remote: false,
            is_foreign_page: false,
            tls: None,
        };
        let connect_by = tokio::time::Instant::now() + Duration::from_secs(10);
        let incoming = IncomingConnection::new(peer, 1 << 20, connect_by);
        task::spawn("connection", async move { sessions.serve(read, write, incoming).await });
        let mut client = Client { stream: client_end, level };
        client.send(CONNECT, body).await;
        client
    }
}

pub(crate) struct Client {
    pub(crate) stream: DuplexStream,
    level: u8,
}

impl Client {
    pub(crate) async fn send(&mut self, first_byte: u8, body: &[u8]) {
        let (mut bytes, mut length) = (vec![first_byte], body.len());
        while length >= 128 {
            bytes.push((length % 128 + 128) as u8);
            length /= 128;
        }
        bytes.push(length as u8);
        bytes.extend(body);
        self.stream.write_all(&bytes).await.expect("the connection is open");
    }

    /// Sends a QoS 2 message on topic `t`.
    pub(crate) async fn publish(&mut self, dup: bool, id: u8, payload: &[u8]) {
        let mut body = vec![0, 1, b't', 0, id];
        body.extend((self.level == 5).then_some(0));
        body.extend(payload);
        self.send(PUBLISH_QOS2 | u8::from(dup) << 3, &body).await;
    }

    /// Subscribes to topic `t` with QoS 1.
    pub(crate) async fn subscribe(&mut self) {
        let mut body = vec![0, 1];
        body.extend((self.level == 5).then_some(0));
        body.extend([0, 1, b't', 1]);
        self.send(SUBSCRIBE, &body).await;
        self.expect(SUBACK).await;
    }

    /// Returns the first byte and the body of the next packet, or `None` if the connection ends.
    pub(crate) async fn recv(&mut self) -> Option<(u8, Vec<u8>)> {
        let first = self.stream.read_u8().await.ok()?;
        let (mut length, mut shift) = (0, 0);
        loop {
            let byte = self.stream.read_u8().await.ok()?;
            length |= usize::from(byte & 127) << shift;
            shift += 7;
            if byte < 128 {
                break;
            }
        }
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).await.ok()?;
        Some((first, body))
    }

    /// Asserts that the next packet starts with `first_byte`, and returns its body.
    pub(crate) async fn expect(&mut self, first_byte: u8) -> Vec<u8> {
        let packet = tokio::time::timeout(Duration::from_secs(30), self.recv()).await;
        let (actual, body) =
            packet.expect("a packet arrives before the timeout").expect("the connection is open");
        assert_eq!(actual, first_byte, "unexpected packet type; its body is {body:02x?}");
        body
    }

    pub(crate) async fn expect_end(&mut self) {
        let end = async { while self.recv().await.is_some() {} };
        tokio::time::timeout(Duration::from_secs(30), end).await.expect("the connection ends");
    }

    /// Completes the QoS 2 exchange with this packet ID, from PUBREC to PUBCOMP.
    pub(crate) async fn complete_exchange(&mut self, id: u8) {
        assert_eq!(self.expect(PUBREC).await[..2], [0, id]);
        self.send(PUBREL, &[0, id]).await;
        assert_eq!(self.expect(PUBCOMP).await, [0, id]);
    }

    /// Receives and acknowledges a QoS 1 message, and returns the last byte of its payload.
    pub(crate) async fn receive(&mut self) -> u8 {
        let body = self.expect(PUBLISH_QOS1).await;
        self.send(PUBACK, &body[3..5]).await;
        *body.last().expect("a payload")
    }

    pub(crate) async fn expect_silence(&mut self) {
        let silence = tokio::time::timeout(Duration::from_millis(200), self.recv()).await;
        assert!(silence.is_err(), "{silence:?}");
    }
}

//! A client and a runtime for scripted scenarios.

use std::assert_matches;
use std::time::Duration;

use sluice_harness::support::{AckKind, Connect, Level, Packet, parse, wire};
use sluice_telemetry::{ListenerKind, clock};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

use crate::ONE_AT_A_TIME;
use crate::host::Host;

pub(crate) struct Client {
    stream: DuplexStream,
    unread: Vec<u8>,
}

impl Client {
    pub(crate) async fn connect(host: &Host, connect: &Connect) -> Self {
        let mut client = Self::begin(host, connect).await;
        let packet = client.recv().await;
        assert_matches!(packet, Packet::Connack { code: 0, .. });
        client
    }

    /// Does not wait for CONNACK.
    pub(crate) async fn begin(host: &Host, connect: &Connect) -> Self {
        let (stream, _) = host.connect(ListenerKind::Tcp, 1 << 16).await;
        let mut client = Self { stream, unread: Vec::new() };
        client.send(&connect.bytes()).await;
        client
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) {
        assert!(self.try_send(bytes).await, "the connection is closed");
    }

    pub(crate) async fn try_send(&mut self, bytes: &[u8]) -> bool {
        self.stream.write_all(bytes).await.is_ok()
    }

    pub(crate) async fn recv(&mut self) -> Packet {
        self.try_recv().await.expect("the node answers")
    }

    /// `None` if the connection is closed, or stays silent.
    pub(crate) async fn try_recv(&mut self) -> Option<Packet> {
        loop {
            if let Some((packet, length)) = parse(Level::V5, &self.unread).expect("a valid packet")
            {
                self.unread.drain(..length);
                return Some(packet);
            }
            let byte = timeout(Duration::from_mins(1), self.stream.read_u8()).await;
            self.unread.push(byte.ok()?.ok()?);
        }
    }

    pub(crate) async fn publish(&mut self, flags: u8, id: u16, payload: &str) {
        self.send(&wire::publish(Level::V5, flags, "t", id, &[], payload)).await;
    }

    pub(crate) async fn expect_ack(&mut self, expected: AckKind) {
        let packet = self.recv().await;
        let is_expected = matches!(packet, Packet::Ack { kind, code: 0, .. } if kind == expected);
        assert!(is_expected, "{packet:?}");
    }

    pub(crate) async fn expect_message(&mut self, payload: &str) {
        let packet = self.recv().await;
        let Packet::Publish(publish) = &packet else { panic!("{packet:?}") };
        assert_eq!(publish.payload(), payload);
    }
}

pub(crate) fn run(scenario: impl Future<Output = ()>) {
    let _guard = ONE_AT_A_TIME.lock();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O can be built");
    runtime.block_on(async {
        clock::follow_tokio();
        scenario.await;
    });
}

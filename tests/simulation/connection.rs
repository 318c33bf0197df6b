//! A client's connection. Packets from the broker are parsed strictly.

use std::sync::Arc;
use std::time::Duration;

use sluice_harness::support::{Connect, Level, Packet, parse};
use sluice_telemetry::ListenerKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::time::timeout;

use crate::host::Host;
use crate::power::Power;
use crate::rng::Rng;
use crate::run::Simulation;

/// A node that does not respond within this simulated time is considered stuck.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Why a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionEnd {
    /// The node has lost power.
    PowerLost,
    /// The node has closed the connection.
    Closed,
}

pub(crate) struct Connection {
    read: ReadHalf<DuplexStream>,
    write: WriteHalf<DuplexStream>,
    power: Arc<Power>,
    /// The name of the node.
    pub(crate) node: Arc<str>,
    level: Level,
    unread: Vec<u8>,
    unsent: Vec<u8>,
    /// The code of a received DISCONNECT.
    pub(crate) disconnect_code: Option<u8>,
}

impl Connection {
    pub(crate) async fn new(
        host: &Host,
        listener: ListenerKind,
        level: Level,
        buffer_bytes: usize,
    ) -> Self {
        let (stream, power) = host.connect(listener, buffer_bytes).await;
        let (read, write) = tokio::io::split(stream);
        let (unread, unsent, node) = (Vec::new(), Vec::new(), Arc::clone(&host.name));
        Self { read, write, power, node, level, unread, unsent, disconnect_code: None }
    }

    /// Queues bytes, which are sent during `recv`.
    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.unsent.extend_from_slice(bytes);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.unsent.len() > 64 << 10
    }

    /// Receives the next packet. Cancel safe: yes.
    pub(crate) async fn recv(
        &mut self,
        sim: &Simulation,
        name: &str,
    ) -> Result<Packet, ConnectionEnd> {
        loop {
            match parse(self.level, &self.unread) {
                Ok(Some((packet, length))) => {
                    self.unread.drain(..length);
                    if let Packet::Disconnect { code, .. } = packet {
                        self.disconnect_code = Some(code);
                    }
                    return Ok(packet);
                }
                Ok(None) => {}
                Err(error) => {
                    sim.trace.report_violation(name, format_args!("malformed packet: {error}"));
                    return Err(ConnectionEnd::Closed);
                }
            }
            let mut chunk = [0; 2048];
            let sending = !self.unsent.is_empty();
            tokio::select! {
                biased;
                () = self.power.lost() => return Err(ConnectionEnd::PowerLost),
                read = self.read.read(&mut chunk) => match read {
                    Ok(0) | Err(_) => return Err(self.end()),
                    Ok(read) => self.unread.extend_from_slice(&chunk[..read]),
                },
                written = self.write.write(&self.unsent), if sending => match written {
                    Ok(0) | Err(_) => return Err(self.end()),
                    Ok(written) => drop(self.unsent.drain(..written)),
                },
            }
        }
    }

    fn end(&self) -> ConnectionEnd {
        if self.power.is_lost() { ConnectionEnd::PowerLost } else { ConnectionEnd::Closed }
    }

    /// Sends DISCONNECT and waits until the connection is closed. Returns `true` if the node has
    /// certainly read the packet.
    pub(crate) async fn disconnect(mut self, sim: &Simulation, name: &str) -> bool {
        self.send(&sluice_harness::support::wire::DISCONNECT);
        let end = async {
            loop {
                if let Err(end) = self.recv(sim, name).await {
                    return end == ConnectionEnd::Closed
                        && self.unsent.is_empty()
                        && self.disconnect_code.is_none();
                }
            }
        };
        match timeout(TIMEOUT, end).await {
            Ok(read) => read,
            Err(_) => {
                sim.trace.report_violation(name, "the connection stays open after DISCONNECT");
                false
            }
        }
    }
}

/// An accepted connection, whether a session was present, and the node's Receive Maximum.
pub(crate) type Accepted = (Connection, bool, usize);

/// Connects, and retries until a node accepts.
pub(crate) async fn open(
    sim: &Simulation,
    name: &str,
    connect: &Connect,
    rng: &mut Rng,
) -> Accepted {
    let buffer_bytes = rng.between(256, 16_384) as usize;
    loop {
        if let Some(accepted) = try_open(sim, name, connect, buffer_bytes, rng).await {
            return accepted;
        }
        tokio::time::sleep(rng.ms(1, 300)).await;
    }
}

/// Sends CONNECT once, on a new connection that buffers `buffer_bytes` bytes. Returns `None` if the
/// connection was not accepted.
pub(crate) async fn try_open(
    sim: &Simulation,
    name: &str,
    connect: &Connect,
    buffer_bytes: usize,
    rng: &mut Rng,
) -> Option<Accepted> {
    try_open_at(sim.pick_host(rng).await, sim, name, connect, buffer_bytes).await
}

pub(crate) async fn try_open_at(
    host: &Host,
    sim: &Simulation,
    name: &str,
    connect: &Connect,
    buffer_bytes: usize,
) -> Option<Accepted> {
    let mut connection =
        Connection::new(host, ListenerKind::Tcp, connect.level, buffer_bytes).await;
    connection.send(&connect.bytes());
    let response = timeout(TIMEOUT, connection.recv(sim, name)).await;
    match response {
        Ok(Ok(Packet::Connack { session_present, code: 0, properties })) => {
            let maximum = properties.number(0x21).map_or(20, |maximum| maximum as usize);
            sim.trace.note(name, format_args!("connected, session present {session_present}"));
            return Some((connection, session_present, maximum));
        }
        Ok(Ok(Packet::Connack { code, .. })) => {
            sim.trace.note(name, format_args!("rejected: {code:#x}"));
            // 0x88 (3 in MQTT 3.1.1): the node does not know whether its claim on the session was
            // stored. 0x8B: the node is shutting down.
            if !matches!(code, 0x88 | 3 | 0x8B) || !sim.may_fail() {
                sim.trace
                    .report_violation(name, format_args!("CONNECT was rejected with {code:#x}"));
            }
        }
        Ok(Ok(packet)) => {
            sim.trace
                .report_violation(name, format_args!("the response to CONNECT was {packet:?}"));
        }
        Ok(Err(end)) => {
            sim.trace.note(name, format_args!("no CONNACK: {end:?}"));
            if end == ConnectionEnd::Closed && !sim.may_fail() {
                sim.trace.report_violation(name, "the connection was closed before CONNACK");
            }
        }
        Err(_) => sim.trace.report_violation(name, "no response to CONNECT"),
    }
    None
}

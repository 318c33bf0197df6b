//! A connection to a broker that may be killed at any time.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::support::{Connect, Level, Packet, parse, wire};

/// The read buffer of a client that receives many packets.
pub const READ_BUFFER: usize = 64 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than a node takes to reject a CONNECT.
const CONNACK_TIMEOUT: Duration = Duration::from_secs(8);
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// `keep_alive` closes the connection if it has received nothing for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// Why a client could not connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// No TCP connection, or it was closed before CONNACK.
    Unreachable,
    /// CONNACK with this reason code.
    Refused(u8),
    /// No CONNACK in time.
    TimedOut,
}

/// Why a connection has ended.
#[derive(Debug)]
pub enum ConnectionEnd {
    Closed,
    /// DISCONNECT with this reason code.
    Disconnected(u8),
    /// The broker sent a packet that is malformed or fails one of the client's checks.
    Violation(String),
}

impl ConnectionEnd {
    pub fn unexpected(packet: &Packet) -> Self {
        Self::Violation(format!("unexpected {packet:?}"))
    }
}

impl From<io::Error> for ConnectionEnd {
    fn from(_: io::Error) -> Self {
        Self::Closed
    }
}

pub struct Connection {
    stream: TcpStream,
    level: Level,
    buffer: Vec<u8>,
    /// The length of the packets in the buffer that were returned already.
    taken: usize,
    received: Instant,
    pinged: Instant,
    pub session_present: bool,
}

impl Connection {
    /// Connects, and waits for CONNACK. `buffer` is the initial size of the read buffer.
    pub async fn open(
        address: SocketAddr,
        connect: &Connect,
        buffer: usize,
    ) -> Result<Connection, Failure> {
        let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await else {
            return Err(Failure::Unreachable);
        };
        stream.set_nodelay(true).map_err(|_| Failure::Unreachable)?;
        let mut connection = Connection {
            stream,
            level: connect.level,
            buffer: Vec::with_capacity(buffer),
            taken: 0,
            received: Instant::now(),
            pinged: Instant::now(),
            session_present: false,
        };
        connection.send(&connect.bytes()).await.map_err(|_| Failure::Unreachable)?;
        match connection.recv_within(CONNACK_TIMEOUT).await {
            Ok(Some(Packet::Connack { session_present, code: 0, .. })) => {
                Ok(Connection { session_present, ..connection })
            }
            Ok(Some(Packet::Connack { code, .. })) => Err(Failure::Refused(code)),
            Ok(None) => Err(Failure::TimedOut),
            Err(ConnectionEnd::Closed) => Err(Failure::Unreachable),
            other => panic!("CONNECT was answered with {other:?}"),
        }
    }

    pub async fn send(&mut self, bytes: &[u8]) -> Result<(), ConnectionEnd> {
        Ok(self.stream.write_all(bytes).await?)
    }

    /// The next packet that is complete in the buffer.
    pub fn buffered(&mut self) -> Result<Option<Packet>, ConnectionEnd> {
        let parsed = parse(self.level, &self.buffer[self.taken..]);
        let Some((packet, length)) = parsed.map_err(ConnectionEnd::Violation)? else {
            return Ok(None);
        };
        self.taken += length;
        match packet {
            Packet::Disconnect { code, .. } => Err(ConnectionEnd::Disconnected(code)),
            packet => Ok(Some(packet)),
        }
    }

    /// Waits for the next packet. Cancel safe: yes.
    pub async fn recv(&mut self) -> Result<Packet, ConnectionEnd> {
        loop {
            if let Some(packet) = self.buffered()? {
                return Ok(packet);
            }
            self.buffer.drain(..std::mem::take(&mut self.taken));
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(ConnectionEnd::Closed);
            }
            self.received = Instant::now();
        }
    }

    /// Returns the next packet, or `None` after `time`.
    pub async fn recv_within(&mut self, time: Duration) -> Result<Option<Packet>, ConnectionEnd> {
        timeout(time, self.recv()).await.ok().transpose()
    }

    /// Subscribes, and waits for SUBACK.
    pub async fn subscribe(&mut self, filter: &str, qos: u8) -> Result<(), ConnectionEnd> {
        self.send(&wire::subscribe(self.level, 1, &[], &[(filter.as_bytes(), qos)])).await?;
        loop {
            match self.recv().await? {
                Packet::Suback { .. } => return Ok(()),
                Packet::Publish(_) => {}
                other => return Err(ConnectionEnd::unexpected(&other)),
            }
        }
    }

    /// Sends PINGREQ when it is due, and detects a node that does not answer any more.
    pub(super) async fn keep_alive(&mut self) -> Result<(), ConnectionEnd> {
        let now = Instant::now();
        if now - self.received > IDLE_TIMEOUT {
            return Err(ConnectionEnd::Closed);
        }
        if now - self.pinged > PING_INTERVAL {
            self.pinged = now;
            self.send(&wire::PINGREQ).await?;
        }
        Ok(())
    }
}

//! A connection to a broker that may be killed at any time. Its functions return an error instead
//! of panicking.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use crate::support::{Connect, Level, Packet, parse};

/// Why a connection has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionEnd {
    Closed,
    /// The broker is shutting down or draining its clients, or its storage is unavailable. Another
    /// node may accept the client.
    Unavailable,
    /// The broker sent a packet that is malformed or fails one of the test client's checks.
    Violation(String),
}

pub struct Connection {
    stream: TcpStream,
    pub level: Level,
    read: Vec<u8>,
    /// The Session Present flag of CONNACK.
    pub session_present: bool,
}

impl Connection {
    /// Connects, and waits for a successful CONNACK.
    pub fn connect(address: SocketAddrV4, connect: &Connect) -> Result<Connection, ConnectionEnd> {
        let stream = TcpStream::connect(address).map_err(|_| ConnectionEnd::Closed)?;
        stream.set_nodelay(true).map_err(|_| ConnectionEnd::Closed)?;
        stream
            .set_write_timeout(Some(Duration::from_secs(5)))
            .map_err(|_| ConnectionEnd::Closed)?;
        let mut connection =
            Connection { stream, level: connect.level, read: Vec::new(), session_present: false };
        connection.send(&connect.bytes())?;
        match connection.recv(Duration::from_secs(10))? {
            Some(Packet::Connack { session_present, code: 0, .. }) => {
                connection.session_present = session_present;
                Ok(connection)
            }
            Some(Packet::Connack { code: 3 | 0x88 | 0x9C, .. }) => Err(ConnectionEnd::Unavailable),
            Some(other) => {
                Err(ConnectionEnd::Violation(format!("CONNECT was answered with {other:?}")))
            }
            None => Err(ConnectionEnd::Closed),
        }
    }

    pub fn send(&mut self, bytes: &[u8]) -> Result<(), ConnectionEnd> {
        self.stream.write_all(bytes).map_err(|_| ConnectionEnd::Closed)
    }

    /// Returns the next packet, or `None` after the timeout.
    pub fn recv(&mut self, time: Duration) -> Result<Option<Packet>, ConnectionEnd> {
        let deadline = Instant::now() + time;
        loop {
            if let Some((packet, length)) =
                parse(self.level, &self.read).map_err(ConnectionEnd::Violation)?
            {
                self.read.drain(..length);
                // A node sends 0x80, 0x8B or 0x9C to MQTT 5 clients if its storage is unavailable,
                // or if it is shutting down or draining. 0x8E (Session taken over) can occur, too:
                // the broker may process an earlier, abandoned CONNECT late, and that CONNECT then
                // takes over from this connection.
                if matches!(packet, Packet::Disconnect { code: 0x80 | 0x8B | 0x8E | 0x9C, .. }) {
                    return Err(ConnectionEnd::Unavailable);
                }
                return Ok(Some(packet));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(None);
            }
            self.stream.set_read_timeout(Some(left)).map_err(|_| ConnectionEnd::Closed)?;
            let mut chunk = [0; 16 * 1024];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(ConnectionEnd::Closed),
                Ok(length) => self.read.extend_from_slice(&chunk[..length]),
                Err(error) => match error.kind() {
                    ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted => {}
                    _ => return Err(ConnectionEnd::Closed),
                },
            }
        }
    }
}

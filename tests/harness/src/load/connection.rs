//! One MQTT 5 connection. It reads into a fixed buffer and allocates nothing per packet, so that
//! the load costs little CPU in a debug build, too.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

pub const CONNACK: u8 = 2;
pub const PUBLISH: u8 = 3;
pub const PUBACK: u8 = 4;
pub const SUBACK: u8 = 9;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than a node takes to reject a CONNECT.
const CONNACK_TIMEOUT: Duration = Duration::from_secs(8);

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

pub struct Connection {
    stream: TcpStream,
    buffer: Box<[u8]>,
    filled: usize,
    pub session_present: bool,
}

impl Connection {
    /// Connects, and waits for CONNACK. `buffer` is the size of the read buffer, which must be
    /// larger than any incoming packet.
    pub async fn open(
        address: SocketAddr,
        connect: &[u8],
        buffer: usize,
    ) -> Result<Connection, Failure> {
        let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await else {
            return Err(Failure::Unreachable);
        };
        stream.set_nodelay(true).map_err(|_| Failure::Unreachable)?;
        let buffer = vec![0; buffer].into_boxed_slice();
        let mut connection = Connection { stream, buffer, filled: 0, session_present: false };
        connection.write(connect).await.map_err(|_| Failure::Unreachable)?;
        let (first, body) = match timeout(CONNACK_TIMEOUT, connection.next_packet()).await {
            Err(_) => return Err(Failure::TimedOut),
            Ok(Err(_)) => return Err(Failure::Unreachable),
            Ok(Ok(packet)) => packet,
        };
        assert_eq!(first >> 4, CONNACK, "the first packet is CONNACK");
        connection.session_present = body[0] & 1 == 1;
        if body[1] == 0 { Ok(connection) } else { Err(Failure::Refused(body[1])) }
    }

    pub async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await
    }

    /// Waits for data, and reads it into the buffer.
    pub async fn fill(&mut self) -> io::Result<()> {
        loop {
            self.stream.readable().await?;
            match self.stream.try_read(&mut self.buffer[self.filled..]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => {
                    self.filled += count;
                    return Ok(());
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Removes every complete packet from the buffer, and calls `visit` with its first byte and
    /// body.
    pub fn packets(&mut self, mut visit: impl FnMut(u8, &[u8])) {
        let mut taken = 0;
        while let Some((body, end)) = packet(&self.buffer[taken..self.filled]) {
            visit(self.buffer[taken], &self.buffer[taken + body..taken + end]);
            taken += end;
        }
        if taken > 0 {
            self.buffer.copy_within(taken..self.filled, 0);
            self.filled -= taken;
        }
        assert!(self.filled < self.buffer.len(), "a packet is larger than the buffer");
    }

    /// The next packet, for handshakes.
    pub async fn next_packet(&mut self) -> io::Result<(u8, Vec<u8>)> {
        loop {
            if let Some((body, end)) = packet(&self.buffer[..self.filled]) {
                let packet = (self.buffer[0], self.buffer[body..end].to_vec());
                self.buffer.copy_within(end..self.filled, 0);
                self.filled -= end;
                return Ok(packet);
            }
            self.fill().await?;
        }
    }
}

/// Where the body of the first packet begins and ends, if the packet is complete.
fn packet(bytes: &[u8]) -> Option<(usize, usize)> {
    let (mut length, mut offset) = (0, 1);
    loop {
        let byte = *bytes.get(offset)?;
        length |= usize::from(byte & 0x7F) << (7 * (offset - 1));
        offset += 1;
        if byte & 0x80 == 0 {
            let end = offset + length;
            return (end <= bytes.len()).then_some((offset, end));
        }
    }
}

/// Reads a Two Byte Integer, such as a packet ID.
pub fn read_u16(bytes: &[u8]) -> u16 {
    u16::from_be_bytes([bytes[0], bytes[1]])
}

/// Packet ID and payload of a PUBLISH with at most 127 bytes of properties.
pub fn parse_publish(first: u8, body: &[u8]) -> (u16, &[u8]) {
    let mut offset = 2 + usize::from(read_u16(body));
    let mut id = 0;
    if first & 0x06 != 0 {
        id = read_u16(&body[offset..]);
        offset += 2;
    }
    (id, &body[offset + 1 + usize::from(body[offset])..])
}

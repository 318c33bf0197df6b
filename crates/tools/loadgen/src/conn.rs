//! A connection: its socket, and the data that is kept between iterations of the event loop.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};

use socket2::{Domain, Protocol, Socket, Type};

use super::plan::ClientRole;
use super::publisher::LoadPublisher;
use super::subscriber::LoadSubscriber;
use super::transport::TransportConfig;
use super::wire::Wire;

/// A connection stops reading while it has more unsent bytes than this. The same limit decides when
/// the write buffer is compacted: once this many of its bytes have been sent, they are removed.
const UNSENT_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnStage {
    Closed,
    Connecting,
    /// The TLS handshake and the WebSocket upgrade, if any.
    Handshaking,
    AwaitConnack,
    AwaitSuback,
    Ready,
    /// Waits until the broker closes the connection. Used by the `churn` pattern, which connects
    /// and disconnects repeatedly.
    Disconnecting,
}

#[derive(Debug)]
pub(super) enum LoadClient {
    Publisher(Box<LoadPublisher>),
    Subscriber(Box<LoadSubscriber>),
    /// Neither publishes nor receives messages.
    Passive,
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketRead {
    Nothing,
    /// The number of bytes in the buffer, including an incomplete packet from the previous read.
    Bytes(usize),
    End,
}

#[derive(Debug)]
pub(super) struct LoadConnection {
    pub(super) role: ClientRole,
    pub(super) client: LoadClient,
    pub(super) stage: ConnStage,
    pub(super) readable: bool,
    pub(super) writable: bool,
    /// The socket has reported a hang-up or an error.
    pub(super) ended: bool,
    /// Whether the connection is in the event loop's queue of connections to process.
    pub(super) queued: bool,
    /// When the client started to connect. With `churn` and `--rate`: when it was due to start.
    pub(super) opened_ns: u64,
    pub(super) last_write_ns: u64,
    /// A PINGREQ is sent after this time without a write. 0: never.
    pub(super) ping_after_ns: u64,
    /// When the broker last sent a packet. Before the first one, `opened_ns`.
    pub(super) last_read_ns: u64,
    /// Whether the broker's silence since `last_read_ns` has caused a PINGREQ.
    pub(super) is_probed: bool,
    /// How often the client has moved on to the next node.
    pub(super) moves: usize,
    /// Whether the broker has confirmed the client's session, including any subscription.
    pub(super) has_session: bool,
    /// The client is offline on purpose, so it does not reconnect.
    pub(super) is_away: bool,
    /// The socket with its TLS and WebSocket layers. `None` while the connection is closed.
    wire: Option<Wire>,
    /// The start of a packet that has not arrived completely.
    partial: Vec<u8>,
    /// Data that the socket did not accept at once. Its first `sent_bytes` have already been sent.
    write_buffer: Vec<u8>,
    sent_bytes: usize,
}

impl LoadConnection {
    pub(super) fn new(role: ClientRole, client: LoadClient) -> LoadConnection {
        LoadConnection {
            role,
            client,
            stage: ConnStage::Closed,
            readable: false,
            writable: false,
            ended: false,
            queued: false,
            opened_ns: 0,
            last_write_ns: 0,
            ping_after_ns: 0,
            last_read_ns: 0,
            is_probed: false,
            moves: 0,
            has_session: false,
            is_away: false,
            wire: None,
            partial: Vec::new(),
            write_buffer: Vec::new(),
            sent_bytes: 0,
        }
    }

    /// Starts to connect. The socket becomes writable when the connection is established.
    pub(super) fn open(
        &mut self,
        target: SocketAddr,
        transport: &TransportConfig,
        now_ns: u64,
    ) -> io::Result<&TcpStream> {
        let socket = Socket::new(Domain::for_address(target), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_nonblocking(true)?;
        socket.set_tcp_nodelay(true)?;
        match socket.connect(&target.into()) {
            Ok(()) => {}
            Err(error)
                if error.raw_os_error() == Some(rustix::io::Errno::INPROGRESS.raw_os_error()) => {}
            Err(error) => return Err(error),
        }
        let wire = Wire::new(socket.into(), transport)?;
        self.close();
        self.stage = ConnStage::Connecting;
        (self.opened_ns, self.last_write_ns, self.last_read_ns) = (now_ns, now_ns, now_ns);
        Ok(self.wire.insert(wire).socket())
    }

    /// The error if the TCP connection could not be established.
    pub(super) fn connect_error(&self) -> Option<io::Error> {
        let socket = self.wire.as_ref()?.socket();
        socket.take_error().unwrap_or_else(Some)
    }

    /// Starts the TLS handshake and the WebSocket upgrade, if any.
    pub(super) fn start_handshake(&mut self) -> io::Result<()> {
        self.stage = ConnStage::Handshaking;
        let Some(wire) = &mut self.wire else { return Ok(()) };
        wire.start_handshake()?;
        self.writable = !wire.has_unsent();
        Ok(())
    }

    /// Whether MQTT packets can be sent.
    pub(super) fn is_handshake_complete(&self) -> bool {
        self.wire.as_ref().is_some_and(Wire::is_handshake_complete)
    }

    /// Ends the TLS and WebSocket session. The broker should then close the connection.
    pub(super) fn disconnect(&mut self) -> io::Result<()> {
        self.stage = ConnStage::Disconnecting;
        self.wire.as_mut().map_or(Ok(()), Wire::disconnect)
    }

    /// Whether the TLS session was resumed. `None` without TLS.
    pub(super) fn resumed(&self) -> Option<bool> {
        self.wire.as_ref()?.resumed()
    }

    pub(super) fn close(&mut self) {
        self.wire = None;
        self.stage = ConnStage::Closed;
        (self.readable, self.writable, self.ended) = (false, false, false);
        self.partial.clear();
        self.write_buffer.clear();
        self.sent_bytes = 0;
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.write_buffer.is_empty() || self.wire.as_ref().is_some_and(Wire::has_unsent)
    }

    fn has_too_much_unsent(&self) -> bool {
        self.write_buffer.len() - self.sent_bytes > UNSENT_MAX
    }

    /// Whether the connection can read or write without waiting for an event.
    pub(super) fn can_continue(&self) -> bool {
        let readable = self.readable && !self.has_too_much_unsent();
        self.stage != ConnStage::Closed && (readable || (self.writable && self.has_unsent()))
    }

    /// Reads once, if the socket may be readable. The data in `buffer` starts with the bytes that
    /// were passed to [`Self::keep`].
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<SocketRead> {
        if !self.readable || self.has_too_much_unsent() {
            return Ok(SocketRead::Nothing);
        }
        let Some(wire) = &mut self.wire else { return Ok(SocketRead::Nothing) };
        let kept = self.partial.len();
        match wire.read(&mut buffer[kept..]) {
            Ok(0) => Ok(SocketRead::End),
            Ok(count) => {
                // A short read shows that the socket is drained, which saves a second read. After a
                // hang-up, keep reading until the end of the stream.
                self.readable = wire.may_have_more() || self.ended;
                buffer[..kept].copy_from_slice(&self.partial);
                self.partial.clear();
                Ok(SocketRead::Bytes(kept + count))
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.readable = false;
                Ok(SocketRead::Nothing)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(SocketRead::Nothing),
            Err(error) => Err(error),
        }
    }

    /// Keeps the start of an incomplete packet for the next read.
    pub(super) fn keep(&mut self, rest: &[u8]) {
        self.partial.extend_from_slice(rest);
    }

    /// Sends the data left from earlier writes, and then `bytes`. Buffers whatever the socket does
    /// not accept.
    pub(super) fn write(&mut self, bytes: &[u8], now_ns: u64) -> io::Result<()> {
        if self.write_buffer.is_empty() {
            let taken = self.try_write(bytes, now_ns)?;
            self.write_buffer.extend_from_slice(&bytes[taken..]);
            return Ok(());
        }
        self.write_buffer.extend_from_slice(bytes);
        let buffer = std::mem::take(&mut self.write_buffer);
        let written = self.try_write(&buffer[self.sent_bytes..], now_ns);
        self.write_buffer = buffer;
        self.sent_bytes += written?;
        if self.sent_bytes == self.write_buffer.len() {
            self.write_buffer.clear();
            self.sent_bytes = 0;
        } else if self.sent_bytes >= UNSENT_MAX {
            self.write_buffer.drain(..self.sent_bytes);
            self.sent_bytes = 0;
        }
        Ok(())
    }

    /// Writes once, if the socket may be writable. Returns how many of `bytes` were accepted.
    fn try_write(&mut self, bytes: &[u8], now_ns: u64) -> io::Result<usize> {
        let Some(wire) = &mut self.wire else { return Ok(bytes.len()) };
        if !self.writable || (bytes.is_empty() && !wire.has_unsent()) {
            return Ok(0);
        }
        let written = if bytes.is_empty() { wire.flush().map(|()| 0) } else { wire.write(bytes) };
        match written {
            Ok(count) => {
                self.writable = count == bytes.len() && !wire.has_unsent();
                self.last_write_ns = now_ns;
                Ok(count)
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.writable = false;
                Ok(0)
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(0),
            Err(error) => Err(error),
        }
    }
}

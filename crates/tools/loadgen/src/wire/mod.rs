//! The byte stream of a connection, over TCP, TLS or WebSocket. The socket can be blocking or
//! non-blocking.

mod tls;
mod ws;

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;

use super::transport::TransportConfig;
use tls::{TlsLayer, ignore_would_block};
use ws::WsLayer;

#[derive(Debug)]
pub(super) struct Wire {
    socket: TcpStream,
    /// `None` for plain TCP.
    layers: Option<Box<Layers>>,
    /// Whether the last read has emptied the receive buffer of the socket.
    drained: bool,
}

#[derive(Debug)]
struct Layers {
    tls: Option<TlsLayer>,
    ws: Option<WsLayer>,
    /// The write buffer for WebSocket without TLS. Its first `sent_bytes` have already been sent.
    out: Vec<u8>,
    sent_bytes: usize,
}

impl Wire {
    /// The socket may still be connecting. Call [`Wire::start_handshake`] when it is connected.
    pub(super) fn new(socket: TcpStream, transport: &TransportConfig) -> io::Result<Wire> {
        let tls = transport.tls.as_ref().map(TlsLayer::new).transpose()?;
        let ws = transport.upgrade_request.as_deref().map(WsLayer::new);
        let layered = tls.is_some() || ws.is_some();
        let layers = layered.then(|| Box::new(Layers { tls, ws, out: Vec::new(), sent_bytes: 0 }));
        Ok(Wire { socket, layers, drained: false })
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Starts the TLS handshake and the WebSocket upgrade, if any.
    pub(super) fn start_handshake(&mut self) -> io::Result<()> {
        let Some(layers) = &mut self.layers else { return Ok(()) };
        if let Some(request) = layers.ws.as_mut().map(WsLayer::take_request) {
            layers.put(&request)?;
        }
        ignore_would_block(layers.flush(&self.socket))
    }

    /// Whether MQTT packets can be sent.
    pub(super) fn is_handshake_complete(&self) -> bool {
        self.layers.as_ref().is_none_or(|layers| {
            layers.tls.as_ref().is_none_or(TlsLayer::is_handshake_complete)
                && layers.ws.as_ref().is_none_or(WsLayer::is_handshake_complete)
        })
    }

    /// Whether the TLS session was resumed. `None` without TLS, or while this is not yet known.
    pub(super) fn resumed(&self) -> Option<bool> {
        self.layers.as_ref()?.tls.as_ref()?.resumed()
    }

    /// Whether another read may return bytes without waiting for an event.
    pub(super) fn may_have_more(&self) -> bool {
        !self.drained || self.layers.as_ref().is_some_and(|layers| layers.has_unread())
    }

    /// Whether TLS or WebSocket bytes are waiting for [`Wire::flush`].
    pub(super) fn has_unsent(&self) -> bool {
        self.layers.as_ref().is_some_and(|layers| layers.has_unsent())
    }

    /// Reads bytes of MQTT packets. Returns 0 at the end of the stream. If only TLS or WebSocket
    /// protocol data has arrived, it may return `WouldBlock`, even if the socket is blocking.
    pub(super) fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let Some(layers) = &mut self.layers else {
                let read = (&self.socket).read(out)?;
                self.drained = read < out.len();
                return Ok(read);
            };
            let read_bytes = match &mut layers.tls {
                Some(tls) => tls.read(&self.socket, out, &mut self.drained)?,
                None => {
                    let read = (&self.socket).read(out)?;
                    self.drained = read < out.len();
                    read
                }
            };
            let Some(ws) = &mut layers.ws else { return Ok(read_bytes) };
            if read_bytes == 0 {
                return Ok(0);
            }
            let was_complete = ws.is_handshake_complete();
            let payload_bytes = ws.decode(&mut out[..read_bytes])?;
            // If the upgrade has just completed, reading again could block: the broker sends
            // nothing until the caller has sent CONNECT.
            let must_send = ws.is_handshake_complete() != was_complete;
            let pongs = ws.take_pongs();
            if !pongs.is_empty() {
                layers.put(&pongs)?;
                ignore_would_block(layers.flush(&self.socket))?;
            }
            if payload_bytes > 0 {
                return Ok(payload_bytes);
            }
            if must_send || !self.may_have_more() {
                return Err(ErrorKind::WouldBlock.into());
            }
        }
    }

    /// Over TLS and WebSocket, accepts either all bytes or, while an earlier write is incomplete,
    /// none (`WouldBlock`). Over plain TCP, accepts as many bytes as the socket does.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(layers) = &mut self.layers else { return (&self.socket).write(bytes) };
        layers.flush(&self.socket)?;
        if layers.ws.is_some() {
            let (header, length) = ws::header(bytes.len());
            layers.put(&header[..length])?;
        }
        layers.put(bytes)?;
        ignore_would_block(layers.flush(&self.socket))?;
        Ok(bytes.len())
    }

    /// Ends the WebSocket and TLS sessions. The broker should then close the connection.
    pub(super) fn disconnect(&mut self) -> io::Result<()> {
        let Some(layers) = &mut self.layers else { return Ok(()) };
        if layers.ws.is_some() {
            layers.put(&ws::CLOSE)?;
        }
        if let Some(tls) = &mut layers.tls {
            tls.close();
        }
        ignore_would_block(layers.flush(&self.socket))
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        match &mut self.layers {
            Some(layers) => layers.flush(&self.socket),
            None => Ok(()),
        }
    }
}

impl Layers {
    fn has_unread(&self) -> bool {
        self.tls.as_ref().is_some_and(TlsLayer::has_unread)
    }

    fn has_unsent(&self) -> bool {
        !self.out.is_empty() || self.tls.as_ref().is_some_and(TlsLayer::has_unsent)
    }

    /// Adds bytes to send over TLS or TCP.
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.tls {
            Some(tls) => tls.put(bytes),
            None => {
                self.out.extend_from_slice(bytes);
                Ok(())
            }
        }
    }

    fn flush(&mut self, mut socket: &TcpStream) -> io::Result<()> {
        if let Some(tls) = &mut self.tls {
            return tls.flush(socket);
        }
        while self.sent_bytes < self.out.len() {
            match socket.write(&self.out[self.sent_bytes..])? {
                0 => return Err(ErrorKind::WriteZero.into()),
                written => self.sent_bytes += written,
            }
        }
        self.out.clear();
        self.sent_bytes = 0;
        Ok(())
    }
}

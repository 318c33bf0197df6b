//! The TLS session of a connection.

use std::cell::RefCell;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, HandshakeKind};

/// Maximum number of bytes that are read from a socket at once.
const BUFFER_BYTES: usize = 64 * 1024;

thread_local! {
    /// Shared by all connections of a thread.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
}

#[derive(Debug)]
pub(super) struct TlsLayer {
    conn: ClientConnection,
    /// Bytes that were read from the socket, but not decrypted yet because the caller's buffer was
    /// full.
    encrypted: Vec<u8>,
    /// The broker has closed the TLS session or the socket.
    ended: bool,
}

impl TlsLayer {
    pub(super) fn new(
        (config, name): &(Arc<ClientConfig>, ServerName<'static>),
    ) -> io::Result<TlsLayer> {
        let conn = ClientConnection::new(Arc::clone(config), name.clone());
        let mut conn = conn.map_err(io::Error::other)?;
        // The caller writes only after the previous bytes have been sent, which limits the buffer.
        conn.set_buffer_limit(None);
        Ok(TlsLayer { conn, encrypted: Vec::new(), ended: false })
    }

    pub(super) fn is_handshake_complete(&self) -> bool {
        !self.conn.is_handshaking()
    }

    pub(super) fn resumed(&self) -> Option<bool> {
        self.conn.handshake_kind().map(|kind| kind == HandshakeKind::Resumed)
    }

    pub(super) fn has_unread(&self) -> bool {
        !self.encrypted.is_empty()
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.conn.wants_write()
    }

    pub(super) fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.conn.writer().write_all(bytes)
    }

    pub(super) fn close(&mut self) {
        self.conn.send_close_notify();
    }

    pub(super) fn flush(&mut self, mut socket: &TcpStream) -> io::Result<()> {
        while self.conn.wants_write() {
            if self.conn.write_tls(&mut socket)? == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    /// Decrypts buffered bytes, and then bytes from the socket, until `out` is full. Sets `drained`
    /// to whether the last read emptied the socket's receive buffer.
    pub(super) fn read(
        &mut self,
        socket: &TcpStream,
        out: &mut [u8],
        drained: &mut bool,
    ) -> io::Result<usize> {
        let encrypted = std::mem::take(&mut self.encrypted);
        let mut filled = self.decrypt(&encrypted, out)?;
        let was_complete = self.is_handshake_complete();
        while filled < out.len() && self.encrypted.is_empty() && !self.ended {
            if filled > 0 && *drained {
                break;
            }
            filled += BUFFER.with_borrow_mut(|buffer| {
                let read = match (&mut &*socket).read(buffer) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock && filled > 0 => {
                        *drained = true;
                        return Ok(0);
                    }
                    read => read?,
                };
                *drained = read < buffer.len();
                self.ended = read == 0;
                self.decrypt(&buffer[..read], &mut out[filled..])
            })?;
            // The received bytes may require a response, for example during the handshake.
            super::ignore_would_block(self.flush(socket))?;
            if filled == 0 && self.is_handshake_complete() != was_complete {
                // The handshake is complete, and the caller has to send the first bytes.
                return Err(ErrorKind::WouldBlock.into());
            }
        }
        Ok(filled)
    }

    /// Returns the number of bytes written to `out`. If `out` is full, keeps the rest for later.
    fn decrypt(&mut self, mut encrypted: &[u8], out: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        loop {
            match self.conn.reader().read(&mut out[filled..]) {
                Ok(read) => filled += read,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            if encrypted.is_empty() || filled == out.len() {
                self.encrypted = encrypted.to_vec();
                return Ok(filled);
            }
            self.conn.read_tls(&mut encrypted)?;
            let state = self.conn.process_new_packets().map_err(io::Error::other)?;
            self.ended |= state.peer_has_closed();
        }
    }
}

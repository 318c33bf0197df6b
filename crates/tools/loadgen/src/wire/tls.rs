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
    /// The number of decrypted bytes that remain in `conn` because the caller's buffer was full.
    plaintext_bytes: usize,
    /// The broker has closed the TLS session or the socket.
    ended: bool,
}

impl TlsLayer {
    pub(super) fn new(
        (config, name): &(Arc<ClientConfig>, ServerName<'static>),
    ) -> io::Result<TlsLayer> {
        let conn = ClientConnection::new(Arc::clone(config), name.clone());
        let mut conn = conn.map_err(io::Error::other)?;
        // No limit is needed: `Wire::write` accepts nothing until earlier bytes have been sent.
        conn.set_buffer_limit(None);
        Ok(TlsLayer { conn, encrypted: Vec::new(), plaintext_bytes: 0, ended: false })
    }

    pub(super) fn is_handshake_complete(&self) -> bool {
        !self.conn.is_handshaking()
    }

    pub(super) fn resumed(&self) -> Option<bool> {
        self.conn.handshake_kind().map(|kind| kind == HandshakeKind::Resumed)
    }

    /// Whether received bytes are buffered here. No socket event announces them.
    pub(super) fn has_unread(&self) -> bool {
        !self.encrypted.is_empty() || self.plaintext_bytes > 0
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.conn.wants_write()
    }

    /// Encrypts and buffers bytes. [`Self::flush`] sends them.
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

    /// Writes decrypted bytes to `out`, and returns their number. Uses buffered bytes first. If
    /// they contain no plaintext, reads from the socket until `out` is full or the socket is empty.
    /// Sets `drained` to whether this call emptied the socket's receive buffer.
    pub(super) fn read(
        &mut self,
        socket: &TcpStream,
        out: &mut [u8],
        drained: &mut bool,
    ) -> io::Result<usize> {
        let encrypted = std::mem::take(&mut self.encrypted);
        let mut filled = self.decrypt(&encrypted, out)?;
        if filled > 0 {
            // More bytes may have arrived since the socket was read, and the edge-triggered poller
            // reports them only once.
            *drained = false;
            return Ok(filled);
        }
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
                Ok(read) => {
                    filled += read;
                    self.plaintext_bytes = self.plaintext_bytes.saturating_sub(read);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            if encrypted.is_empty() || filled == out.len() {
                self.encrypted = encrypted.to_vec();
                return Ok(filled);
            }
            self.conn.read_tls(&mut encrypted)?;
            let state = self.conn.process_new_packets().map_err(io::Error::other)?;
            self.plaintext_bytes = state.plaintext_bytes_to_read();
            self.ended |= state.peer_has_closed();
        }
    }
}

/// Treats `WouldBlock` as success, because a later flush sends the remaining bytes.
pub(super) fn ignore_would_block(flushed: io::Result<()>) -> io::Result<()> {
    match flushed {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
        flushed => flushed,
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use rustls::pki_types::PrivateKeyDer;
    use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

    use super::*;

    /// Returns a client and a server that have completed the handshake.
    fn connect() -> (TlsLayer, TcpStream, StreamOwned<ServerConnection, TcpStream>) {
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(sluice_tls::provider());
        let server_config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key)
            .unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(identity.cert.der().clone()).unwrap();
        let client_config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::try_from("localhost").unwrap();
        let mut client = TlsLayer::new(&(Arc::new(client_config), name)).unwrap();

        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let mut socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let server = thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut conn = ServerConnection::new(Arc::new(server_config)).unwrap();
            conn.complete_io(&mut socket).unwrap();
            StreamOwned::new(conn, socket)
        });
        client.conn.complete_io(&mut socket).unwrap();
        client.flush(&socket).unwrap();
        (client, socket, server.join().unwrap())
    }

    /// Bytes that are buffered in the TLS layer cause no socket event. Without `has_unread`, the
    /// benchmark would count their messages as lost.
    #[test]
    fn decrypted_bytes_that_do_not_fit_into_the_buffer_are_reported_as_unread() {
        let (mut client, socket, mut server) = connect();
        server.write_all(&[7; 100]).unwrap();
        server.flush().unwrap();
        let (mut out, mut drained) = ([0; 60], false);
        assert_eq!(client.read(&socket, &mut out, &mut drained).unwrap(), 60);
        assert!(drained && client.has_unread());
        assert_eq!(client.read(&socket, &mut out, &mut drained).unwrap(), 40);
        assert!(!client.has_unread());
    }

    /// The event for the new bytes may already have been consumed, and epoll does not repeat it.
    #[test]
    fn bytes_that_arrive_while_others_are_buffered_are_not_left_in_the_socket() {
        let (mut client, socket, mut server) = connect();
        server.write_all(&[7; 100]).unwrap();
        server.flush().unwrap();
        let (mut out, mut drained) = ([0; 60], false);
        let mut received = client.read(&socket, &mut out, &mut drained).unwrap();
        server.write_all(&[8; 10]).unwrap();
        server.flush().unwrap();
        while !drained || client.has_unread() {
            received += client.read(&socket, &mut out, &mut drained).unwrap();
        }
        assert_eq!(received, 110);
    }
}

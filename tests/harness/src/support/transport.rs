//! A client connection over the transport in `SLUICE_TESTS_TRANSPORT` (tcp, tls, ws or wss). It
//! uses rustls and tungstenite, not the broker's own code.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned};
use tempfile::TempDir;
use tungstenite::{ClientRequestBuilder, Message, WebSocket};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Tcp,
    Tls,
    Ws,
    Wss,
}

impl Transport {
    pub fn from_env() -> Transport {
        match std::env::var("SLUICE_TESTS_TRANSPORT").as_deref() {
            Err(_) | Ok("" | "tcp") => Transport::Tcp,
            Ok("tls") => Transport::Tls,
            Ok("ws") => Transport::Ws,
            Ok("wss") => Transport::Wss,
            Ok(other) => panic!("unknown SLUICE_TESTS_TRANSPORT: {other}"),
        }
    }

    /// The name of this transport's listener in settings, as in `LISTENER_SSL_ENABLED`.
    fn name(self) -> Option<&'static str> {
        match self {
            Transport::Tcp => None,
            Transport::Tls => Some("SSL"),
            Transport::Ws => Some("WS"),
            Transport::Wss => Some("WSS"),
        }
    }

    /// The name that a `TCP_NETTY_…` setting has for this listener.
    pub fn setting_for(self, setting: &str) -> Option<String> {
        let suffix = setting.strip_prefix("TCP_NETTY_")?;
        self.name().map(|name| format!("{name}_NETTY_{suffix}"))
    }

    /// Settings that enable the listener on this port.
    pub fn settings(self, port: u16) -> Vec<(String, String)> {
        let Some(name) = self.name() else { return Vec::new() };
        let mut settings = vec![
            ("ENABLED", "true".to_owned()),
            ("BIND_ADDRESS", "127.0.0.1".to_owned()),
            ("BIND_PORT", port.to_string()),
        ];
        if self != Transport::Ws {
            let certificate = server_certificate();
            settings.push(("PEM_CERT", certificate.file("server.pem")));
            settings.push(("PEM_KEY", certificate.file("server_key.pem")));
        }
        let to_variable = |(suffix, value)| (format!("LISTENER_{name}_{suffix}"), value);
        settings.into_iter().map(to_variable).collect()
    }
}

/// The certificate of the brokers in this test process. Test clients trust it.
pub struct ServerCertificate {
    folder: TempDir,
    pub cert: String,
}

pub fn server_certificate() -> &'static ServerCertificate {
    static CERTIFICATE: OnceLock<ServerCertificate> = OnceLock::new();
    CERTIFICATE.get_or_init(|| {
        let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
        let generated = rcgen::generate_simple_self_signed(names).unwrap();
        // A static value is never dropped, so the folder stays until `cargo clean`.
        let parent = crate::programs::sluice().with_file_name("test-certificates");
        std::fs::create_dir_all(&parent).unwrap();
        let (folder, cert) = (TempDir::new_in(parent).unwrap(), generated.cert.pem());
        let certificate = ServerCertificate { folder, cert };
        std::fs::write(certificate.path("server.pem"), &certificate.cert).unwrap();
        let key = generated.signing_key.serialize_pem();
        std::fs::write(certificate.path("server_key.pem"), key).unwrap();
        certificate
    })
}

impl ServerCertificate {
    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn file(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }
}

/// Configuration of a client that trusts these PEM certificates, and has none of its own.
pub fn tls_config(pem: &str) -> Arc<ClientConfig> {
    Arc::new(tls_config_builder(pem).with_no_client_auth())
}

/// Configuration of a client that trusts these PEM certificates.
pub fn tls_config_builder(pem: &str) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.unwrap()).unwrap();
    }
    #[expect(deprecated, reason = "the workspace builds no other provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    config.unwrap().with_root_certificates(roots)
}

type Encrypted = StreamOwned<ClientConnection, TcpStream>;

pub fn encrypt(stream: TcpStream, config: Arc<ClientConfig>) -> io::Result<Encrypted> {
    let name = ServerName::try_from("localhost").unwrap();
    let client = ClientConnection::new(config, name).map_err(io::Error::other)?;
    let mut encrypted = StreamOwned::new(client, stream);
    while encrypted.conn.is_handshaking() {
        encrypted.conn.complete_io(&mut encrypted.sock)?;
    }
    Ok(encrypted)
}

/// Reads and writes the payload of binary WebSocket messages.
pub struct WebSocketStream<S> {
    socket: WebSocket<S>,
    unread: Vec<u8>,
}

impl<S: Read + Write> WebSocketStream<S> {
    pub fn over(stream: S) -> WebSocketStream<S> {
        let uri = "ws://localhost/mqtt".parse().unwrap();
        let request = ClientRequestBuilder::new(uri).with_sub_protocol("mqtt");
        let (socket, _) = tungstenite::client(request, stream).expect("the upgrade is accepted");
        WebSocketStream { socket, unread: Vec::new() }
    }
}

fn io_result(error: tungstenite::Error) -> io::Result<usize> {
    use tungstenite::Error;
    use tungstenite::error::ProtocolError;
    match error {
        Error::ConnectionClosed | Error::AlreadyClosed => Ok(0),
        Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => {
            Err(ErrorKind::ConnectionReset.into())
        }
        Error::Io(error) => Err(error),
        other => Err(io::Error::other(other)),
    }
}

impl<S: Read + Write> Read for WebSocketStream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            match self.socket.read() {
                Ok(Message::Binary(bytes)) => self.unread = bytes.into(),
                Ok(Message::Ping(_) | Message::Pong(_)) => {}
                Ok(Message::Close(_)) => return Ok(0),
                Ok(other) => panic!("the broker sent {other:?}"),
                Err(error) => return io_result(error),
            }
        }
        let taken = buffer.len().min(self.unread.len());
        buffer[..taken].copy_from_slice(&self.unread[..taken]);
        self.unread.drain(..taken);
        Ok(taken)
    }
}

impl<S: Read + Write> Write for WebSocketStream<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.socket.send(Message::binary(bytes.to_vec())) {
            Ok(()) => Ok(bytes.len()),
            Err(error) => match io_result(error)? {
                0 => Err(ErrorKind::BrokenPipe.into()),
                taken => Ok(taken),
            },
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.socket.flush() {
            Ok(()) => Ok(()),
            Err(error) => io_result(error).map(|_| ()),
        }
    }
}

pub enum ClientStream {
    Tcp(TcpStream),
    Tls(Box<Encrypted>),
    Ws(Box<WebSocketStream<TcpStream>>),
    Wss(Box<WebSocketStream<Encrypted>>),
}

impl ClientStream {
    /// Performs the handshakes of the transport on an open TCP connection.
    pub fn over(stream: TcpStream, transport: Transport) -> ClientStream {
        let encrypted = |stream| {
            encrypt(stream, tls_config(&server_certificate().cert))
                .expect("the TLS handshake succeeds")
        };
        match transport {
            Transport::Tcp => ClientStream::Tcp(stream),
            Transport::Tls => ClientStream::Tls(Box::new(encrypted(stream))),
            Transport::Ws => ClientStream::Ws(Box::new(WebSocketStream::over(stream))),
            Transport::Wss => ClientStream::Wss(Box::new(WebSocketStream::over(encrypted(stream)))),
        }
    }

    /// The TCP connection, for its timeouts and options.
    pub fn socket(&self) -> &TcpStream {
        match self {
            ClientStream::Tcp(stream) => stream,
            ClientStream::Tls(stream) => &stream.sock,
            ClientStream::Ws(stream) => stream.socket.get_ref(),
            ClientStream::Wss(stream) => &stream.socket.get_ref().sock,
        }
    }
}

impl Read for ClientStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = match self {
            ClientStream::Tcp(stream) => stream.read(buffer),
            ClientStream::Tls(stream) => stream.read(buffer),
            ClientStream::Ws(stream) => stream.read(buffer),
            ClientStream::Wss(stream) => stream.read(buffer),
        };
        match read {
            // A broken connection sends no TLS close_notify.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(0),
            read => read,
        }
    }
}

impl Write for ClientStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = match self {
            ClientStream::Tcp(stream) => stream.write(bytes),
            ClientStream::Tls(stream) => stream.write(bytes),
            ClientStream::Ws(stream) => stream.write(bytes),
            ClientStream::Wss(stream) => stream.write(bytes),
        };
        match written {
            Ok(0) if !bytes.is_empty() => Err(ErrorKind::WouldBlock.into()),
            written => written,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            ClientStream::Tcp(stream) => stream.flush(),
            ClientStream::Tls(stream) => stream.flush(),
            ClientStream::Ws(stream) => stream.flush(),
            ClientStream::Wss(stream) => stream.flush(),
        }
    }
}

//! An HTTP or HTTPS server for tests of services that the broker calls.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

use crate::certificate_authority::Authority;
use crate::support::TIMEOUT;

/// A received request.
#[derive(Clone, Debug, Default)]
pub struct HttpRequest {
    /// `POST /path HTTP/1.1`.
    pub line: String,
    /// Header names are in lower case.
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl HttpRequest {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

type Responder = dyn Fn(&HttpRequest) -> (u16, String) + Send + Sync;

/// The server. It stops when it is dropped.
pub struct HttpService {
    port: u16,
    shared: Arc<Shared>,
}

struct Shared {
    respond: Box<Responder>,
    tls: Option<Arc<ServerConfig>>,
    /// Header lines for all responses.
    headers: Mutex<String>,
    requests: Mutex<Vec<HttpRequest>>,
    open: Mutex<Vec<TcpStream>>,
    stopped: AtomicBool,
}

impl HttpService {
    pub fn start(
        respond: impl Fn(&HttpRequest) -> (u16, String) + Send + Sync + 'static,
    ) -> HttpService {
        HttpService::serve(0, None, Box::new(respond))
    }

    /// Starts the server on a port that a previous server has used.
    pub fn start_at(
        port: u16,
        respond: impl Fn(&HttpRequest) -> (u16, String) + Send + Sync + 'static,
    ) -> HttpService {
        HttpService::serve(port, None, Box::new(respond))
    }

    /// Starts an HTTPS server that requires a client certificate issued by `authority`.
    pub fn start_tls(
        authority: &Authority,
        respond: impl Fn(&HttpRequest) -> (u16, String) + Send + Sync + 'static,
    ) -> HttpService {
        HttpService::start_tls_at(0, authority, respond)
    }

    /// Like `start_tls`, but on a port that a previous server has used.
    pub fn start_tls_at(
        port: u16,
        authority: &Authority,
        respond: impl Fn(&HttpRequest) -> (u16, String) + Send + Sync + 'static,
    ) -> HttpService {
        let (server, mut roots) = (authority.server(), RootCertStore::empty());
        roots.add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap()).unwrap();
        #[expect(deprecated, reason = "the workspace builds no other provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
        let key = PrivateKeyDer::try_from(server.key.serialize_der()).unwrap();
        let chain = vec![CertificateDer::from_pem_slice(server.pem.as_bytes()).unwrap()];
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier.build().unwrap())
            .with_single_cert(chain, key)
            .unwrap();
        HttpService::serve(port, Some(Arc::new(config)), Box::new(respond))
    }

    fn serve(port: u16, tls: Option<Arc<ServerConfig>>, respond: Box<Responder>) -> HttpService {
        // The previous server may still hold the port.
        let deadline = Instant::now() + TIMEOUT;
        let listener = loop {
            match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
                Err(error) if Instant::now() > deadline => panic!("port {port}: {error}"),
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
                Ok(listener) => break listener,
            }
        };
        let port = listener.local_addr().unwrap().port();
        let shared = Arc::new(Shared {
            respond,
            tls,
            headers: Mutex::default(),
            requests: Mutex::default(),
            open: Mutex::default(),
            stopped: AtomicBool::new(false),
        });
        let serving = Arc::clone(&shared);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                if serving.stopped.load(Ordering::SeqCst) {
                    return;
                }
                serving.open.lock().push(stream.try_clone().unwrap());
                let shared = Arc::clone(&serving);
                std::thread::spawn(move || shared.handle(stream));
            }
        });
        HttpService { port, shared }
    }

    /// Adds a header, such as `Retry-After: 1`, to all later responses.
    pub fn add_header(&self, line: &str) {
        self.shared.headers.lock().push_str(&format!("{line}\r\n"));
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn requests(&self) -> Vec<HttpRequest> {
        self.shared.requests.lock().clone()
    }

    pub fn connections(&self) -> usize {
        self.shared.open.lock().len()
    }
}

impl Drop for HttpService {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        for stream in self.shared.open.lock().drain(..) {
            let _result = stream.shutdown(Shutdown::Both);
        }
        // Wakes the accepting thread.
        let _woken = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
    }
}

impl Shared {
    fn handle(&self, stream: TcpStream) {
        match &self.tls {
            None => self.respond_to_all(stream),
            Some(config) => {
                let connection = ServerConnection::new(Arc::clone(config)).unwrap();
                self.respond_to_all(StreamOwned::new(connection, stream));
            }
        }
    }

    /// Answers all requests on this connection.
    fn respond_to_all(&self, stream: impl Read + Write) {
        let mut stream = BufReader::new(stream);
        while let Some(request) = read_request(&mut stream) {
            self.requests.lock().push(request.clone());
            let (status, body) = (self.respond)(&request);
            let length = body.len();
            let headers = self.headers.lock().clone();
            let head =
                format!("HTTP/1.1 {status} Test\r\n{headers}Content-Length: {length}\r\n\r\n");
            let stream = stream.get_mut();
            if stream.write_all((head + &body).as_bytes()).and_then(|()| stream.flush()).is_err() {
                return;
            }
        }
    }
}

fn read_request(stream: &mut impl BufRead) -> Option<HttpRequest> {
    let mut request = HttpRequest::default();
    stream.read_line(&mut request.line).ok().filter(|count| *count > 0)?;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).ok().filter(|count| *count > 0)?;
        let Some((name, value)) = line.trim_end().split_once(':') else { break };
        request.headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
    }
    let length = request.header("content-length").and_then(|text| text.parse().ok()).unwrap_or(0);
    let mut body = vec![0; length];
    stream.read_exact(&mut body).ok()?;
    request.body = String::from_utf8(body).ok()?;
    request.line = request.line.trim_end().to_owned();
    Some(request)
}

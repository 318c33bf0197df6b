//! A minimal TLS server, with rustls but without MQTT. `benches/listeners` uses it as the baseline
//! for the broker's TLS handshakes.
//!
//! `cargo bench --bench bare_tls -- CERTIFICATE KEY` prints its port and process id, and exits when
//! its standard input is closed.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a benchmark may print and panic")]

use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::NoServerSessionStorage;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

/// Each thread serves one client at a time, so this must exceed the number of concurrent clients.
const THREADS: usize = 128;

fn config(cert: &Path, key: &Path) -> Arc<ServerConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let chain = CertificateDer::pem_file_iter(cert).unwrap().map(Result::unwrap).collect();
    let mut config = builder.with_single_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap());
    let config = config.as_mut().unwrap();
    // Like the broker, resume TLS sessions with tickets instead of a session cache.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.ticketer = rustls::crypto::ring::Ticketer::new().unwrap();
    Arc::new(config.clone())
}

/// Serves one client until it closes the connection.
fn serve(stream: TcpStream, config: &Arc<ServerConfig>) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let connection = ServerConnection::new(Arc::clone(config)).map_err(std::io::Error::other)?;
    let mut stream = StreamOwned::new(connection, stream);
    let mut buffer = [0; 1024];
    while stream.read(&mut buffer)? > 0 {}
    Ok(())
}

fn main() {
    // `cargo bench` adds `--bench`.
    let files: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    let [cert, key] = &files[..] else {
        println!("skipped: benches/listeners starts this server with a certificate and a key");
        return;
    };
    let config = config(Path::new(cert), Path::new(key));
    let listener = Arc::new(TcpListener::bind("127.0.0.1:0").unwrap());
    println!("{} {}", listener.local_addr().unwrap().port(), std::process::id());
    for _ in 0..THREADS {
        let (listener, config) = (Arc::clone(&listener), Arc::clone(&config));
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                drop(serve(stream, &config));
            }
        });
    }
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

//! The server's side of a handshake: adapts the record size to the client, and explains failures.

use std::io;
use std::sync::Arc;

use rustls::server::Acceptor;
use rustls::{Error, ServerConfig};
use sluice_telemetry::RejectReason;
use sluice_tls::{ClientHello, Peer, explain};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::{StartHandshake, TlsStream};

use super::pooled_reader::PooledReader;
use crate::transport::Transport;

/// The most that encryption adds to a record: the nonce and the tag of AES-GCM in TLS 1.2.
const ENCRYPTION_OVERHEAD: usize = 24;

/// A cause that the error from rustls does not reveal.
#[derive(Debug, thiserror::Error)]
enum Diagnosis {
    #[error("the client sent MQTT without TLS")]
    PlainMqtt,
    #[error("the client sent an unexpected PROXY header; see the listener's proxy_enabled")]
    ProxyHeader,
    #[error("the client supports only TLS 1.1 or older")]
    OldVersion,
    #[error(
        "no cipher suite is shared with the client; it needs an enabled suite with ECDHE, and with \
         AES-GCM or ChaCha20"
    )]
    NoSharedSuite,
    #[error(
        "the client closed the connection during the handshake; it may have rejected Sluice's \
         certificate, or run out of memory"
    )]
    Abandoned,
}

/// Calls `on_hello` when a valid ClientHello has arrived.
pub(super) async fn perform<S: Transport>(
    stream: S,
    config: Arc<ServerConfig>,
    on_hello: impl FnOnce(),
) -> io::Result<TlsStream<PooledReader<S>>> {
    // rustls limits the size of a ClientHello, and thereby that of the recording.
    let mut stream = PooledReader::recording(stream);
    let start = LazyConfigAcceptor::new(Acceptor::default(), &mut stream).await;
    let accepted = start.map(|start| start.accepted);
    let (record_limit, obstacle) = inspect(&stream.finish_recording(), &config);
    let diagnosed = |error: io::Error, diagnosis: Option<Diagnosis>| match diagnosis {
        Some(diagnosis) => io::Error::new(error.kind(), diagnosis),
        None => error,
    };
    let start = match accepted {
        Ok(accepted) => StartHandshake::from_parts(accepted, stream),
        Err(error) => return Err(diagnosed(error, obstacle)),
    };
    on_hello();
    start.into_stream(limit_records(config, record_limit)).await.map_err(|error| {
        // Many devices send no alert.
        let abandoned = inner::<Error>(&error).is_none().then_some(Diagnosis::Abandoned);
        diagnosed(error, obstacle.or(abandoned))
    })
}

/// Returns the client's record limit, and the reason why its handshake must fail, if any.
fn inspect(received: &[u8], config: &ServerConfig) -> (Option<usize>, Option<Diagnosis>) {
    const MQTT_CONNECT: u8 = 0x10;
    let hello = ClientHello::parse(received);
    let mut enabled = config.crypto_provider().cipher_suites.iter().map(|suite| suite.suite());
    let obstacle = match &hello {
        Some(hello) if hello.predates_tls_1_2() => Some(Diagnosis::OldVersion),
        Some(hello) if !enabled.any(|suite| hello.offers(suite)) => Some(Diagnosis::NoSharedSuite),
        None if received.starts_with(&[MQTT_CONNECT]) => Some(Diagnosis::PlainMqtt),
        None if crate::proxy::is_header(received) => Some(Diagnosis::ProxyHeader),
        Some(_) | None => None,
    };
    (hello.and_then(|hello| hello.record_limit()), obstacle)
}

/// rustls cannot confirm the client's extension, but a server may always send small records.
fn limit_records(mut config: Arc<ServerConfig>, limit: Option<usize>) -> Arc<ServerConfig> {
    if let Some(bytes) = limit {
        Arc::make_mut(&mut config).max_fragment_size = Some(bytes - ENCRYPTION_OVERHEAD);
    }
    config
}

fn inner<E: std::error::Error + 'static>(error: &io::Error) -> Option<&E> {
    error.get_ref()?.downcast_ref()
}

/// The reason under which to count a failed handshake.
pub(crate) fn reject_reason(error: &io::Error) -> RejectReason {
    match (inner(error), inner(error)) {
        (Some(Error::InvalidCertificate(_) | Error::NoCertificatesPresented), _) => {
            RejectReason::Certificate
        }
        (None, None | Some(Diagnosis::Abandoned)) => RejectReason::Closed,
        (Some(_), _) | (_, Some(_)) => RejectReason::Tls,
    }
}

/// Explains a failed handshake, with one of a fixed set of sentences. `None` for other errors, such
/// as that of a health check that only opens the port.
pub(crate) fn failure_cause(error: &io::Error) -> Option<String> {
    let diagnosis = inner(error).map(Diagnosis::to_string);
    diagnosis.or_else(|| Some(explain(inner(error)?, Peer::Client)))
}

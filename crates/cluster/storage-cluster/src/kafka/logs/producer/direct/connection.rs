//! A connection to one broker, with one request in flight.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{
    ApiVersionsRequest, RequestHeader, ResponseHeader, SaslAuthenticateRequest,
    SaslHandshakeRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request};
use rsasl::prelude::{Mechname, SASLClient, SASLConfig};
use rustls::CertificateError;
use sluice_outbound::kafka::WatchedSocket;
use sluice_outbound::{ConnectError, Endpoint};
use sluice_telemetry::Throttle;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::config::{Address, Config, Login, Unsupported};
use crate::kafka::health::KafkaHealth;

/// For each IP address of a broker.
const TCP_TIMEOUT: Duration = Duration::from_secs(5);
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest answers list the partitions of the logs, and are far smaller.
const MAX_ANSWER_BYTES: usize = 16 << 20;
/// Once a connection has worked, a failed handshake is probably a passing fault, such as a proxy with
/// the wrong certificate. librdkafka takes over only after this many, which take over a minute.
const MAX_UNSUPPORTED: u32 = 600;
const LENGTH_BYTES: usize = size_of::<u32>();

static FAILURES: Throttle = Throttle::per_minute();

/// The connection is of no more use.
#[derive(Debug)]
pub(super) enum Failure {
    Broken(String),
    /// Kafka does not accept the credentials.
    Rejected(String),
    Unsupported(String),
}

impl Failure {
    pub(super) fn broken(error: impl Display) -> Self {
        Self::Broken(error.to_string())
    }

    fn rejected(error: impl Display) -> Self {
        Self::Rejected(error.to_string())
    }

    /// OpenSSL accepts more algorithms and certificates than rustls, and verifies the broker too.
    fn of_handshake(error: ConnectError) -> Self {
        match error {
            ConnectError::Tls(rustls::Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => Self::broken(error),
            ConnectError::Tls(_) | ConnectError::ServerName => Self::Unsupported(error.to_string()),
            error => Self::broken(error),
        }
    }

    /// Returns `Ok` if another connection may work.
    pub(super) fn report(self, broker: &Address, health: &KafkaHealth) -> Result<(), Unsupported> {
        let Address { host, port } = broker;
        match self {
            Self::Unsupported(error) => return Err(Unsupported(format!("{host}:{port}: {error}"))),
            Self::Rejected(error) => health.set_rejected(&error),
            Self::Broken(error) => {
                if let Some(suppressed) = FAILURES.ready() {
                    tracing::info!(host, port, error, suppressed, "a request to Kafka has failed");
                }
            }
        }
        Ok(())
    }
}

pub(super) struct Connection<'a> {
    config: &'a Config,
    stream: BufReader<Box<dyn sluice_outbound::Connection>>,
    _watched: WatchedSocket,
    versions: Vec<ApiVersion>,
    correlation_id: i32,
    /// Shortly before the SASL session expires.
    expires: Option<Instant>,
    pub(super) max_answer_bytes: usize,
}

impl<'a> Connection<'a> {
    pub(super) async fn open(broker: &Address, config: &'a Config) -> Result<Self, Failure> {
        let (host, port, tls) = (broker.host.clone(), broker.port, config.tls.clone());
        let endpoint = Endpoint { host, port, tls, only_public_addresses: false };
        let open = async {
            let stream = connect_tcp(&endpoint).await?;
            let watched = WatchedSocket::new(&stream).map_err(Failure::broken)?;
            let stream = endpoint.start_tls(stream).await;
            let stream = BufReader::new(stream.map_err(Failure::of_handshake)?);
            let mut this = Self {
                config,
                stream,
                _watched: watched,
                versions: Vec::new(),
                correlation_id: 0,
                expires: None,
                max_answer_bytes: MAX_ANSWER_BYTES,
            };
            let versions = this.exchange(&ApiVersionsRequest::default(), 0).await?;
            check(versions.error_code).map_err(Failure::broken)?;
            this.versions = versions.api_keys;
            if let Some(login) = &config.login {
                this.log_in(login).await?;
            }
            Ok(this)
        };
        let opened = timeout(SETUP_TIMEOUT, open).await.map_err(Failure::broken)?;
        match (opened, &mut *config.unsupported.lock()) {
            (Ok(connection), unsupported) => {
                unsupported.get_or_insert_default().remove(broker);
                Ok(connection)
            }
            (Err(Failure::Unsupported(text)), Some(unsupported)) => {
                let count = unsupported.entry(broker.clone()).or_default();
                *count += 1;
                Err(if *count < MAX_UNSUPPORTED {
                    Failure::Broken(text)
                } else {
                    Failure::Unsupported(text)
                })
            }
            (Err(failure), _) => Err(failure),
        }
    }

    /// Whether the broker would soon close this connection at its next request.
    pub(super) fn has_expired(&self) -> bool {
        self.expires.is_some_and(|expires| expires <= Instant::now())
    }

    /// For a connection without a request in flight. Cancel safe: yes.
    pub(super) async fn closed(&mut self) {
        drop(self.stream.fill_buf().await);
    }

    /// Uses the highest of `versions` that the broker has. Cancel safe: no.
    pub(super) async fn call<R: Request>(
        &mut self,
        request: &R,
        versions: RangeInclusive<i16>,
    ) -> Result<R::Response, Failure> {
        let version = (self.versions.iter().find(|api| api.api_key == R::KEY))
            .and_then(|api| (api.min_version..=api.max_version).rfind(|it| versions.contains(it)))
            .ok_or_else(|| Failure::Unsupported(format!("no common version of API {}", R::KEY)))?;
        let answer = timeout(self.config.answer_timeout, self.exchange(request, version));
        answer.await.map_err(Failure::broken)?
    }

    async fn exchange<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<R::Response, Failure> {
        self.correlation_id = self.correlation_id.checked_add(1).unwrap_or(0);
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some(self.config.client_id.clone()));
        let mut frame = BytesMut::zeroed(LENGTH_BYTES);
        header.encode(&mut frame, R::header_version(version)).map_err(Failure::broken)?;
        frame.reserve(request.compute_size(version).map_err(Failure::broken)?);
        request.encode(&mut frame, version).map_err(Failure::broken)?;
        let length = (frame.len() - LENGTH_BYTES) as u32;
        frame[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());

        let mut answer = self.transfer(&frame).await.map_err(Failure::broken)?;
        let header = ResponseHeader::decode(&mut answer, R::Response::header_version(version));
        if header.map_err(Failure::broken)?.correlation_id != self.correlation_id {
            return Err(Failure::broken("the answer belongs to another request"));
        }
        R::Response::decode(&mut answer, version).map_err(Failure::broken)
    }

    async fn transfer(&mut self, frame: &[u8]) -> std::io::Result<Bytes> {
        self.stream.write_all(frame).await?;
        self.stream.flush().await?;
        let length = self.stream.read_u32().await? as usize;
        if length > self.max_answer_bytes {
            return Err(std::io::Error::other("the answer is invalid; check security.protocol"));
        }
        let mut answer = vec![0; length];
        self.stream.read_exact(&mut answer).await?;
        Ok(answer.into())
    }

    async fn log_in(&mut self, login: &Login) -> Result<(), Failure> {
        let handshake = SaslHandshakeRequest::default().with_mechanism(login.mechanism.into());
        check(self.call(&handshake, 1..=1).await?.error_code).map_err(Failure::rejected)?;
        let mechanism = Mechname::parse(login.mechanism.as_bytes()).map_err(Failure::rejected)?;
        let mut session =
            SASLConfig::with_credentials(None, login.username.clone(), login.password.clone())
                .and_then(|config| SASLClient::new(config).start_suggested(&[mechanism]))
                .map_err(Failure::rejected)?;
        let mut challenge: Option<Bytes> = None;
        loop {
            let mut token = Vec::new();
            let state =
                session.step(challenge.as_deref(), &mut token).map_err(Failure::rejected)?;
            if state.has_sent_message() {
                let sent = Instant::now();
                let request = SaslAuthenticateRequest::default().with_auth_bytes(token.into());
                let answer = self.call(&request, 0..=2).await?;
                let reason = answer.error_message.unwrap_or_default();
                check(answer.error_code)
                    .map_err(|error| Failure::Rejected(format!("{error}: {reason}")))?;
                self.expires = (u64::try_from(answer.session_lifetime_ms).ok())
                    .filter(|millis| *millis > 0)
                    .and_then(|millis| sent.checked_add(Duration::from_millis(millis / 5 * 4)));
                challenge = Some(answer.auth_bytes);
            }
            if state.is_finished() {
                return Ok(());
            }
        }
    }
}

/// A name can have several addresses, and one that stays silent must not hide the others.
async fn connect_tcp(endpoint: &Endpoint) -> Result<TcpStream, Failure> {
    let mut failure = Failure::broken("the name has no address");
    for address in endpoint.resolve().await.map_err(Failure::broken)? {
        let one = Endpoint { host: address.ip().to_string(), ..endpoint.clone() };
        failure = match timeout(TCP_TIMEOUT, one.connect_tcp()).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => Failure::broken(error),
            Err(elapsed) => Failure::broken(elapsed),
        };
    }
    Err(failure)
}

pub(super) fn check(error_code: i16) -> Result<(), ResponseError> {
    ResponseError::try_from_code(error_code).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use rdkafka::mocking::MockCluster;
    use rustls::pki_types::PrivatePkcs8KeyDer;
    use sluice_tls::{Pem, Trust, client_verifier};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::super::config::tests::config;
    use super::*;

    #[tokio::test]
    async fn tls_is_verified_and_only_a_lasting_failure_needs_librdkafka() {
        let [server, client] = ["127.0.0.1", "client"]
            .map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap());
        let clients = Arc::new(Trust::read(&Pem::Text(client.cert.pem())).unwrap());
        let mock = MockCluster::new(1).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::new("127.0.0.1", listener.local_addr().unwrap().port());
        let ca = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca, server.cert.pem()).unwrap();
        let config = config(&[
            ("security.protocol", "SSL"),
            ("ssl.ca.location", ca.path().to_str().unwrap()),
            ("ssl.certificate.pem", &client.cert.pem()),
            ("ssl.key.pem", &client.signing_key.serialize_pem()),
        ]);
        let config = config.unwrap();
        let open = async |presented: &rcgen::CertifiedKey<rcgen::KeyPair>| {
            let key = PrivatePkcs8KeyDer::from(presented.signing_key.serialize_der());
            let tls = rustls::ServerConfig::builder_with_provider(sluice_tls::provider().into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_client_cert_verifier(client_verifier(Arc::clone(&clients), true))
                .with_single_cert(vec![presented.cert.der().clone()], key.into());
            let acceptor = TlsAcceptor::from(Arc::new(tls.unwrap()));
            let forward = async {
                let mut outer = acceptor.accept(listener.accept().await?.0).await?;
                let mut inner = TcpStream::connect(mock.bootstrap_servers()).await?;
                tokio::io::copy_bidirectional(&mut outer, &mut inner).await
            };
            tokio::join!(async { Connection::open(&address, &config).await.map(drop) }, forward).0
        };
        assert_matches!(open(&client).await, Err(Failure::Unsupported(_)));
        for failures in [2, MAX_UNSUPPORTED - 1] {
            open(&server).await.unwrap();
            for _ in 0..failures {
                assert_matches!(open(&client).await, Err(Failure::Broken(_)));
            }
        }
        assert_matches!(open(&client).await, Err(Failure::Unsupported(_)));
    }
}

//! Authenticates clients at CONNECT, with an exchange of AUTH packets if the client requests one,
//! and handles re-authentication (MQTT 5 section 4.12). The `sluice-security` crate makes the
//! decisions.

use std::sync::Arc;
use std::time::Duration;

use sluice_limits::AUTHENTICATION_TIMEOUT_MS;
use sluice_mqtt::codec::{self, Auth, Connect, DecodeError, Packet, Peer};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ProtocolVersion, ReasonCode};
use sluice_security::{
    AuthError, ClientCertificate, ConnectAttempt, Evidence, Grant, PeerIdentity, ScramExchange,
    Security,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::handshake_stream::{HALF_CLOSE_GRACE, HandshakeStream, NoPacket};
use crate::client::conn::{Conn, EndReason, mount_of};
use crate::client::incoming::{Evicted, PeerInfo};

const NO_METHOD: DecodeError =
    DecodeError::protocol("AUTH without an authentication method in CONNECT (MQTT-4.12.0-7)");
const METHOD_CHANGED: DecodeError =
    DecodeError::protocol("AUTH with a different method than CONNECT (MQTT-4.12.0-5)");
const UNEXPECTED_AUTH: DecodeError =
    DecodeError::protocol("AUTH outside of an authentication exchange (MQTT 5 section 4.12)");

/// Why a client was refused.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) reason: ReasonCode,
    /// Details for administrators. They are never sent to the client.
    pub(super) detail: Option<String>,
    /// The `security` crate has refused the client, and not because the login database fails.
    pub(super) is_authentication: bool,
    /// A storm would cause more events than anybody can store.
    pub(super) is_unrecorded: bool,
    /// Decides in whose timeline the refusal appears.
    pub(super) mount: Mount,
}

impl Refusal {
    /// The details begin with the name of the reason code, as they do without a cause.
    pub(super) fn because(reason: ReasonCode, cause: &str) -> Self {
        Self { detail: Some(format!("{}: {cause}", reason.text())), ..reason.into() }
    }

    pub(super) fn without_topic_service() -> Self {
        Self::because(ReasonCode::ServerUnavailable, "the topic service gives no answer")
    }
}

impl From<ReasonCode> for Refusal {
    fn from(reason: ReasonCode) -> Self {
        let mount = Mount::default();
        Self { reason, detail: None, is_authentication: false, is_unrecorded: false, mount }
    }
}

impl From<AuthError> for Refusal {
    fn from(error: AuthError) -> Self {
        let is_authentication = !error.is_database_outage();
        let mount = error.tenant.as_ref().map(Mount::tenant).unwrap_or_default();
        Self { detail: Some(error.detail), is_authentication, mount, ..error.reason.into() }
    }
}

/// An authenticated client.
#[derive(Debug)]
pub(super) struct Authenticated {
    /// The client's permissions. `None` for an anonymous client, which can use all topics except
    /// the client events under `$SYS`.
    pub(super) grant: Option<Arc<Grant>>,
    pub(super) evidence: Arc<Evidence>,
    /// The Authentication Method for CONNACK.
    pub(super) method: Option<String>,
    /// The Authentication Data for CONNACK: the last message of the SCRAM exchange.
    pub(super) data: Option<Vec<u8>>,
}

/// Returns the client's listener, address and TLS certificate, as the transport reports them.
pub(super) fn peer_identity(peer: &PeerInfo) -> PeerIdentity {
    let certificate =
        peer.tls.as_ref().and_then(|tls| ClientCertificate::of_chain(&tls.chain, &tls.lineage));
    PeerIdentity {
        listener: peer.listener.clone(),
        address: peer.address.map(|address| address.ip()),
        may_be_remote: peer.may_be_remote,
        is_foreign_page: peer.is_foreign_page,
        secure: peer.tls.is_some(),
        certificate: certificate.map(Arc::new),
        server_name: peer.tls.as_ref().and_then(|tls| tls.server_name.clone()),
    }
}

/// Authenticates the client of a CONNECT. `evicted` completes if the listener evicts this
/// connection to make room for a newer handshake.
pub(super) async fn authenticate<R, W>(
    security: &Security,
    connect: &Connect,
    attempt: &ConnectAttempt<'_>,
    stream: &mut HandshakeStream<R, W>,
    evicted: Evicted,
) -> Result<Authenticated, Refusal>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let Some(method) = connect.properties.authentication_method.as_deref() else {
        // Dropping `evicted` releases the handshake permit (`listener.max_handshakes`).
        // Otherwise, slow password checks would keep other clients from connecting.
        drop(evicted);
        let started = Instant::now();
        let (grant, evidence) = security.admission.admit(attempt).await?;
        // A client that has given up may have reconnected already. This attempt would take over its
        // session, and then publish the Will.
        if started.elapsed() > HALF_CLOSE_GRACE && stream.is_abandoned() {
            let attempt =
                ConnectAttempt { tenant: mount_of(grant.as_deref()).tenant_name(), ..*attempt };
            return Err(security.admission.record_abandoned(&attempt).into());
        }
        return Ok(Authenticated { grant, evidence: Arc::new(evidence), method: None, data: None });
    };
    // SCRAM has exactly one challenge and one response.
    let data = connect.properties.authentication_data.as_deref();
    let exchange = security.admission.begin_scram(method, data, attempt)?;
    let challenge = auth_packet(ReasonCode::ContinueAuthentication, method, exchange.challenge());
    let time_limit = Duration::from_millis(AUTHENTICATION_TIMEOUT_MS);
    let response = tokio::select! {
        biased;
        response = timeout(time_limit, send_challenge(stream, &challenge)) => {
            response.unwrap_or(Err(ReasonCode::NotAuthorized))
        }
        () = evicted => Err(ReasonCode::ServerBusy),
    };
    let response = response
        .map_err(|reason| Refusal::because(reason, "no valid answer to the SCRAM challenge"))?;
    if response.authentication_method.as_deref() != Some(method) {
        return Err(ReasonCode::ProtocolError.into());
    }
    let data = response.authentication_data.as_deref();
    let (grant, evidence, data) = security.admission.finish_scram(&exchange, data, attempt)?;
    let (evidence, method) = (Arc::new(evidence), Some(method.to_owned()));
    Ok(Authenticated { grant: Some(grant), evidence, method, data: Some(data) })
}

/// Sends a challenge and reads the response. The only other packet that the client may send at this
/// point is DISCONNECT (MQTT-3.1.2-30), which ends the handshake, too.
async fn send_challenge<R, W>(
    stream: &mut HandshakeStream<R, W>,
    challenge: &Packet<'_>,
) -> Result<Auth, ReasonCode>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let v5 = ProtocolVersion::V5;
    let mut bytes = Vec::new();
    codec::encode(challenge, v5, &mut bytes).map_err(|_| ReasonCode::UnspecifiedError)?;
    stream.trace_sent(&bytes);
    let write_failed = |_| ReasonCode::UnspecifiedError;
    stream.write.write_all(&bytes).await.map_err(write_failed)?;
    stream.write.flush().await.map_err(write_failed)?;
    let length = stream.next_packet(Some(v5)).await.map_err(|error| match error {
        NoPacket::Closed => ReasonCode::UnspecifiedError,
        NoPacket::Malformed(error) => error.reason,
    })?;
    let packet = codec::decode(&stream.buffer.unread()[..length], Some(v5), Peer::Client);
    let packet = packet.map_err(|error| error.reason)?;
    let Packet::Auth(response) = packet else { return Err(ReasonCode::ProtocolError) };
    if response.reason != ReasonCode::ContinueAuthentication {
        return Err(ReasonCode::ProtocolError);
    }
    stream.buffer.consume(length);
    Ok(response)
}

/// Handles an AUTH packet of a connected client. `pending` is the exchange in progress.
pub(super) fn reauthenticate(
    security: &Security,
    conn: &Conn,
    pending: &mut Option<Box<ScramExchange>>,
    packet: &Auth,
) -> Result<(), EndReason> {
    let Some((method, grant)) = conn.method.as_deref().zip(conn.grant.as_ref()) else {
        return Err(EndReason::ProtocolError(NO_METHOD));
    };
    if packet.authentication_method.as_deref() != Some(method) {
        return Err(EndReason::ProtocolError(METHOD_CHANGED));
    }
    let peer = peer_identity(&conn.peer);
    let attempt = ConnectAttempt {
        client_id: conn.own_id(),
        tenant: conn.mount().tenant_name(),
        username: None,
        password: None,
        peer: &peer,
    };
    let data = packet.authentication_data.as_deref();
    // DISCONNECT cannot have the reason code Banned (MQTT 5 table 2-6).
    let end_reason = |error: AuthError| match error.reason {
        ReasonCode::Banned => EndReason::Server(ReasonCode::AdministrativeAction),
        reason => conn.explained(EndReason::Server(reason), error.detail),
    };
    match (packet.reason, pending.take()) {
        (ReasonCode::ReAuthenticate, None) => {
            let exchange =
                security.admission.begin_scram(method, data, &attempt).map_err(end_reason)?;
            let reason = ReasonCode::ContinueAuthentication;
            conn.outbox.control(&auth_packet(reason, method, exchange.challenge()));
            *pending = Some(Box::new(exchange));
            Ok(())
        }
        (ReasonCode::ContinueAuthentication, Some(exchange)) => {
            let finished = security.admission.repeat_scram(&exchange, data, &attempt, grant);
            let data = finished.map_err(end_reason)?;
            conn.outbox.control(&auth_packet(ReasonCode::Success, method, &data));
            Ok(())
        }
        _ => Err(EndReason::ProtocolError(UNEXPECTED_AUTH)),
    }
}

fn auth_packet(reason: ReasonCode, method: &str, data: &[u8]) -> Packet<'static> {
    Packet::Auth(Auth {
        reason,
        authentication_method: Some(method.to_owned()),
        authentication_data: Some(data.to_vec()),
        reason_string: None,
        user_properties: Vec::new(),
    })
}

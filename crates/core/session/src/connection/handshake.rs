//! The handshake of a connection, from its first byte to CONNACK.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use sluice_delivery::{DeliveryConfig, OutboxSettings};
use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::codec::{
    self, Connack, ConnackProperties, Connect, DecodeError, EncodeLimits, MAX_PACKET_SIZE, Packet,
    Peer, connack_v3_code, encode_within,
};
use sluice_mqtt::disallowed::is_disallowed;
use sluice_mqtt::mount::{Mount, tenant_of_client};
use sluice_mqtt::{ClientId, ProtocolVersion, ReasonCode};
use sluice_rules::RuleStore;
use sluice_security::{ClientType, ConnectAttempt, Grant, PeerIdentity, Security, TopicService};
use sluice_storage::is_integration;
use sluice_telemetry::{Direction, DropReason, RejectReason, Throttle, clock, metrics};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::authentication::{Authenticated, Refusal, authenticate, peer_identity};
use super::handshake_stream::{HALF_CLOSE_GRACE, HandshakeStream, NoPacket};
use super::large_packets::reason_string;
use super::will::WillChecks;
use crate::claim::attempt::Attempt;
use crate::claim::connect::{ConnectError, Connector};
use crate::client::conn::{Conn, mount_of};
use crate::client::incoming::{Evicted, IncomingConnection, PeerInfo};
use crate::client::read_buffer::ReadBuffer;
use crate::client::receiving::receive_permissions;
use crate::client::request::ConnectRequest;
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::drain::Drain;
use crate::publish::server::ADMINISTRATION_CLIENT_ID;
use crate::row::format::NEVER;
use crate::row::will::WillRow;
use crate::state::events::Events;
use crate::state::reporter::RefusedConnect;
use crate::subscribe::change::Subscribing;
use crate::trace::tap::Tap;
use crate::trace::traces::Traces;

static DISALLOWED_CLIENT_ID_LOG: Throttle = Throttle::per_minute();
static LONG_CLIENT_ID_LOG: Throttle = Throttle::per_minute();

/// Accepts or refuses new clients.
pub(crate) struct Handshakes {
    config: Config,
    delivery: Arc<DeliveryConfig>,
    security: Arc<Security>,
    rules: Arc<RuleStore>,
    wills: WillChecks,
    drain: Arc<Drain>,
    events: Arc<Events>,
    subscribing: Arc<Subscribing>,
    traces: Arc<Traces>,
    connector: Connector,
}

impl Handshakes {
    pub(crate) fn new(
        dependencies: &Dependencies,
        drain: &Arc<Drain>,
        events: &Arc<Events>,
        subscribing: &Arc<Subscribing>,
        traces: &Arc<Traces>,
        connector: Connector,
    ) -> Self {
        Self {
            config: dependencies.config.clone(),
            delivery: Arc::clone(&dependencies.delivery),
            security: Arc::clone(&dependencies.security),
            rules: Arc::clone(&dependencies.rules),
            wills: WillChecks::new(dependencies),
            drain: Arc::clone(drain),
            events: Arc::clone(events),
            subscribing: Arc::clone(subscribing),
            traces: Arc::clone(traces),
            connector,
        }
    }

    /// Accepts a client. When this returns a connection, CONNACK is in its outbox. Returns `None`
    /// if the client was rejected and its connection closed. A shutdown waits until the returned
    /// token is dropped.
    pub(super) async fn accept<R, W>(
        &self,
        stream: &mut HandshakeStream<R, W>,
        incoming: IncomingConnection,
    ) -> Option<(Arc<Conn>, TaskTrackerToken)>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        let IncomingConnection { peer, connect_by, mut evicted, .. } = incoming;
        stream.tap = self.traces.is_active().then(|| self.traces.tap(&peer, None));
        let connect = tokio::select! {
            biased;
            // The listener has evicted this connection, because `listener.max_handshakes` is
            // reached.
            () = &mut evicted => Err(ReadConnectError::from(RejectReason::Evicted)),
            connect = timeout_at(connect_by, read_connect(stream)) => {
                connect.unwrap_or(Err(RejectReason::Timeout.into()))
            }
        };
        let (connack, detail) = match connect {
            Ok(connect) => {
                let version = connect.version;
                let maximum_packet_size = connect.properties.maximum_packet_size;
                // A refusal must not appear in the timeline of a client that it has merely named.
                let own_id = Some(connect.client_id.clone()).filter(|id| !self.names_tenant(id));
                let username = connect.username.clone();
                let address = peer.address.map(|address| address.ip());
                let Refusal { reason, detail, is_authentication, is_unrecorded, mount } =
                    match self.answer(stream, connect, peer.clone(), evicted).await {
                        Ok(accepted) => return Some(accepted),
                        Err(refusal) => refusal,
                    };
                let client_id = global_id(&mount, &own_id.unwrap_or_default());
                let client_id = client_id.unwrap_or_else(|_| mount.client_id(""));
                let detail = detail.unwrap_or_else(|| reason.text().to_owned());
                self.identify(&mut stream.tap, |traced| traced == client_id.as_str());
                if !is_unrecorded {
                    self.events.reporter().refused(&RefusedConnect {
                        client_id: &client_id,
                        username: username.as_deref(),
                        peer: &peer,
                        version,
                        reason,
                        detail: &detail,
                        is_authentication,
                    });
                    self.events.record_event(ClientEvent {
                        mqtt_version: Some(version.level()),
                        username: username.map(Into::into),
                        address,
                        reason: Some(detail.as_str().into()),
                        reason_code: Some(reason.byte()),
                        ..self.events.event(ClientEventKind::Refused, &client_id)
                    });
                }
                (Some(ErrorConnack { version, reason, maximum_packet_size }), detail)
            }
            Err(ReadConnectError { reason, connack }) => {
                drop(evicted);
                peer.listener.kind().connection_rejected(reason);
                let reason = reason.text();
                tracing::debug!(%peer, reason, "connection rejected before CONNECT");
                // Without a login, the client belongs to no tenant.
                let start = stream.buffer.unread();
                let is_client =
                    |id: &str| codec::is_connect_of(start, id) && !self.names_tenant(id);
                self.identify(&mut stream.tap, is_client);
                (connack, format!("rejected before a valid CONNECT, with the reason {reason:?}"))
            }
        };
        metrics::CONNECTION_REFUSED.inc();
        let version = connack.map(|connack| connack.version);
        let connack = connack.map(|connack| connack.encode(stream.max_bytes()));
        stream.trace_refusal(version.zip(connack.as_deref()), &detail);
        stream.close(connack).await;
        None
    }

    /// Keeps the tap of a handshake only if its client is traced. The first call decides.
    fn identify(&self, tap: &mut Option<Arc<Tap>>, is_client: impl Fn(&str) -> bool) {
        tap.take_if(|tap| !self.traces.identify(tap, is_client));
    }

    /// Answers a CONNECT. The first failed step determines the reason code in CONNACK. The steps
    /// have the same numbers as in the crate documentation, "Steps of a CONNECT".
    async fn answer<R, W>(
        &self,
        stream: &mut HandshakeStream<R, W>,
        mut connect: Box<Connect>,
        peer: PeerInfo,
        evicted: Evicted,
    ) -> Result<(Arc<Conn>, TaskTrackerToken), Refusal>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        let arrived = Instant::now();

        // Step 5: check the limits of this node. From here on, a shutdown waits for this
        // connection.
        let tracker_token = self.drain.token();
        let needs_id = connect.client_id.is_empty();
        let identity = peer_identity(&peer);
        let own_id = self.client_id(&mut connect, &peer, &identity)?;
        check_early_packets(&self.config, &stream.buffer, &connect, stream.max_packet_bytes)?;
        self.check_limits(&connect)?;
        self.wills.check_early(&connect)?;

        // Step 6: authenticate the client.
        let will = connect.will.take();
        let attempt = connect_attempt(&own_id, &connect, &identity);
        let authenticated =
            authenticate(&self.security, &connect, &attempt, stream, evicted).await?;
        let mount = mount_of(authenticated.grant.as_deref()).clone();
        let in_mount = |refusal| Refusal { mount: mount.clone(), ..refusal };
        let client_id = global_id(&mount, own_id.as_str()).map_err(in_mount)?;
        self.identify(&mut stream.tap, |traced| traced == client_id.as_str());
        let (grant, asked_at) = (authenticated.grant.as_deref(), Instant::now());
        let will =
            self.wills.admit(will, &client_id, &peer, &authenticated).await.map_err(in_mount)?;
        if let Some(grant) = grant.filter(|grant| grant.has_topic_service()) {
            if !connect.clean_start
                && !Box::pin(self.subscribing.ask_about_stored(&client_id, grant)).await
            {
                return Err(in_mount(Refusal::without_topic_service()));
            }
            // A client that has given up may have reconnected, and must not lose its session.
            if asked_at.elapsed() > HALF_CLOSE_GRACE && stream.is_abandoned() {
                let cause = "the client gave up waiting for the topic service";
                return Err(in_mount(Refusal::because(ReasonCode::ServerBusy, cause)));
            }
        }

        // Step 7: decide the session expiry and the keep alive, and prepare CONNACK.
        let request = self.connect_request(&connect, &client_id, will, peer, &authenticated);
        let request = ConnectRequest { tap: stream.tap.clone(), ..request };
        let mut connack =
            connack(&self.config, &connect, &request, authenticated, stream.max_packet_bytes);
        connack.properties.assigned_client_id = needs_id.then(|| own_id.to_string());

        // Steps 8 to 11: claim the session, and put CONNACK into the outbox.
        let turn = self.connector.wait_for_turn(&request, stream.abandoned()).await;
        let turn = turn.map_err(explain_failed_claim).map_err(in_mount)?;
        // The node may have begun to stop meanwhile.
        self.check_limits(&connect).map_err(in_mount)?;
        let mut is_abandoned = || stream.is_abandoned();
        let claiming = Attempt { arrived, is_abandoned: &mut is_abandoned };
        let claimed = self.connector.claim(request, connack, turn, claiming).await;
        if let Err(ConnectError::Other(ReasonCode::NotAuthorized)) = &claimed {
            let attempt = ConnectAttempt { tenant: mount.tenant_name(), ..attempt };
            self.security.admission.record_session_owner_mismatch(&attempt);
        }
        Ok((claimed.map_err(explain_failed_claim).map_err(in_mount)?, tracker_token))
    }

    /// If the listener uses user names as client IDs, this also replaces the ID in `connect`.
    fn client_id(
        &self,
        connect: &mut Connect,
        peer: &PeerInfo,
        identity: &PeerIdentity,
    ) -> Result<ClientId, Refusal> {
        self.check_client_id(connect, peer)?;
        let requested = requested_or_generated_id(connect);
        let attempt = connect_attempt(&requested, connect, identity);
        let Some(id) = self.security.admission.replacement_client_id(&attempt)? else {
            return Ok(requested);
        };
        connect.client_id = id;
        self.check_client_id(connect, peer)?;
        Ok(ClientId::new(&connect.client_id))
    }

    fn check_client_id(&self, connect: &Connect, peer: &PeerInfo) -> Result<(), Refusal> {
        if self.names_tenant(&connect.client_id) {
            let cause = "the prefix $tenant/ is reserved";
            return Err(Refusal::because(ReasonCode::ClientIdentifierNotValid, cause));
        }
        check_client_id_size(&self.config, connect, peer)?;
        check_client_id_text(&connect.client_id, peer)
    }

    /// It does not matter whether that tenant exists, or clients could probe for names.
    fn names_tenant(&self, own_id: &str) -> bool {
        tenant_of_client(own_id).is_some() && !self.security.tenants().is_empty()
    }

    /// Checks the CONNECT against this node's limits and state, which the codec cannot do.
    fn check_limits(&self, connect: &Connect) -> Result<(), Refusal> {
        if self.drain.is_stopping() || self.drain.is_isolated() {
            // CONNACK has no reason code for a shutdown (MQTT 5 table 3-1).
            return Err(Refusal::because(
                ReasonCode::ServerUnavailable,
                "the node is stopping, or cannot reach Kafka",
            ));
        }
        if self.drain.is_draining() {
            return Err(Refusal::because(ReasonCode::UseAnotherServer, "the node is draining"));
        }
        let v31 = connect.version == ProtocolVersion::V31;
        if v31 && connect.client_id.chars().count() > self.config.v31_max_client_id_chars {
            return Err(Refusal::because(
                ReasonCode::ClientIdentifierNotValid,
                "it is too long for MQTT 3.1",
            ));
        }
        // Sender properties would make this client's messages look like those of the REST API.
        if connect.client_id == ADMINISTRATION_CLIENT_ID
            && !self.rules.current().sender().is_empty()
        {
            return Err(Refusal::because(
                ReasonCode::ClientIdentifierNotValid,
                "it is reserved for the REST API",
            ));
        }
        // Client IDs that start with `$integration/` are reserved.
        if is_integration(&connect.client_id) {
            return Err(Refusal::because(
                ReasonCode::ClientIdentifierNotValid,
                "its prefix is reserved for integrations",
            ));
        }
        Ok(())
    }

    fn connect_request(
        &self,
        connect: &Connect,
        client_id: &ClientId,
        will: Option<Box<WillRow>>,
        peer: PeerInfo,
        Authenticated { grant, evidence, method, .. }: &Authenticated,
    ) -> ConnectRequest {
        let expiry_s = effective_expiry(&self.config, connect);
        let client_type = grant.as_ref().map(|grant| grant.client_type());
        let granted_username = grant.as_ref().and_then(|grant| grant.username());
        let username = connect.username.as_deref();
        ConnectRequest {
            client_id: client_id.clone(),
            is_bridge: connect.is_bridge,
            clean_start: connect.clean_start,
            expiry_s,
            keep_alive_s: effective_keep_alive(&self.config, connect),
            application: expiry_s > 0 && client_type == Some(ClientType::Application),
            settings: outbox_settings(
                &self.delivery,
                client_id.clone(),
                connect,
                grant.as_ref(),
                self.security.config().topic_service.as_ref(),
            ),
            will,
            peer,
            grant: grant.clone(),
            evidence: Arc::clone(evidence),
            unverified_username: username.filter(|_| username != granted_username).map(Box::from),
            method: method.clone(),
            tap: None,
        }
    }
}

/// Records store the length of a client ID in 16 bits.
fn global_id(mount: &Mount, own: &str) -> Result<ClientId, Refusal> {
    let global = mount.client_id(own);
    if global.as_str().len() > usize::from(u16::MAX) {
        let cause = "it is too long together with the tenant's name";
        return Err(Refusal::because(ReasonCode::ClientIdentifierNotValid, cause));
    }
    Ok(global)
}

fn explain_failed_claim(error: ConnectError) -> Refusal {
    let reason = match error {
        ConnectError::Other(reason) => reason,
        ConnectError::Busy => {
            return Refusal { is_unrecorded: true, ..ReasonCode::ServerBusy.into() };
        }
        ConnectError::Overtaken => {
            let cause = "the client has given up, or may have connected again";
            let refusal = Refusal::because(ReasonCode::ServerUnavailable, cause);
            return Refusal { is_unrecorded: true, ..refusal };
        }
        ConnectError::Quota(quota) => {
            return Refusal::because(ReasonCode::QuotaExceeded, &quota.to_string());
        }
    };
    let cause = if reason == ReasonCode::NotAuthorized {
        "the session with this client ID belongs to another user"
    } else if reason == ReasonCode::QuotaExceeded {
        "a limit on the number or the memory of sessions is reached"
    } else {
        "the session could not be stored in time"
    };
    Refusal::because(reason, cause)
}

fn connect_attempt<'a>(
    client_id: &'a ClientId,
    connect: &'a Connect,
    peer: &'a PeerIdentity,
) -> ConnectAttempt<'a> {
    ConnectAttempt {
        client_id: client_id.as_str(),
        tenant: None,
        username: connect.username.as_deref(),
        password: connect.password.as_deref(),
        peer,
    }
}

/// MQTT allows packets that are 5 bytes larger, but Paho refuses a CONNACK that says so.
const MAX_ANNOUNCED_PACKET_BYTES: u32 = 268_435_455;

/// Returns the CONNACK that accepts the client. It contains the session expiry and the keep alive
/// only if they differ from the values in CONNECT.
fn connack(
    config: &Config,
    connect: &Connect,
    request: &ConnectRequest,
    Authenticated { method, data, .. }: Authenticated,
    max_packet_bytes: u32,
) -> Connack {
    let requested_expiry_s = connect.properties.session_expiry_s.unwrap_or(0);
    Connack {
        // `claim` sets this flag.
        session_present: false,
        code: ReasonCode::Success.byte(),
        properties: ConnackProperties {
            session_expiry_s: Some(request.expiry_s).filter(|s| *s != requested_expiry_s),
            receive_maximum: Some(config.receive_maximum),
            maximum_packet_size: Some(max_packet_bytes.min(MAX_ANNOUNCED_PACKET_BYTES)),
            topic_alias_maximum: Some(config.topic_alias_max).filter(|max| *max > 0),
            server_keep_alive_s: Some(request.keep_alive_s).filter(|s| *s != connect.keep_alive_s),
            response_information: response_information(config, connect),
            shared_subscription_available: (!config.shared_subscriptions).then_some(false),
            authentication_method: method,
            authentication_data: data,
            ..ConnackProperties::default()
        },
    }
}

/// The client sent no valid CONNECT.
struct ReadConnectError {
    reason: RejectReason,
    /// The response, or `None` if the connection is closed without one.
    connack: Option<ErrorConnack>,
}

impl From<RejectReason> for ReadConnectError {
    fn from(reason: RejectReason) -> Self {
        Self { reason, connack: None }
    }
}

async fn read_connect<R, W>(
    stream: &mut HandshakeStream<R, W>,
) -> Result<Box<Connect>, ReadConnectError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let malformed = |unread: &[u8], error| ReadConnectError {
        reason: RejectReason::InvalidConnect,
        connack: connack_for_malformed(unread, error),
    };
    let length = match stream.next_packet(None).await {
        Ok(length) => length,
        Err(NoPacket::Closed) => return Err(RejectReason::Closed.into()),
        Err(NoPacket::Malformed(error)) => return Err(malformed(stream.buffer.unread(), error)),
    };
    let unread = stream.buffer.unread();
    let packet = codec::decode(&unread[..length], None, Peer::Client);
    let packet = packet.map_err(|error| malformed(unread, error))?;
    let Packet::Connect(mut connect) = packet else {
        return Err(RejectReason::InvalidConnect.into());
    };
    stream.buffer.consume(length);
    metrics::RECEIVED_PACKETS.inc();
    // Release unused memory: thousands of clients can be waiting for authentication or storage at
    // the same time.
    connect.properties.user_properties = Vec::new();
    stream.buffer.shrink();
    Ok(connect)
}

/// Returns the response to a malformed CONNECT. A v5 client receives the reason code. A v3.x client
/// receives a response only if MQTT 3.x has a return code for the error. If the packet is not a
/// CONNECT, there is no response.
fn connack_for_malformed(unread: &[u8], error: DecodeError) -> Option<ErrorConnack> {
    tracing::debug!(%error, "malformed CONNECT");
    let level = codec::peek_protocol_level(unread)?;
    // Convert the MQTT 3.x return codes 1 and 2 into the equivalent reason codes.
    let reason = match error.connack_v3 {
        None if level < 5 => return None,
        Some(1) => ReasonCode::UnsupportedProtocolVersion,
        Some(2) => ReasonCode::ClientIdentifierNotValid,
        Some(_) | None => error.reason,
    };
    let version = if level >= 5 { ProtocolVersion::V5 } else { ProtocolVersion::V311 };
    Some(ErrorConnack { version, reason, maximum_packet_size: None })
}

/// Every stored message and subscription contains a copy of its client's ID, and most limits do not
/// count these copies.
fn check_client_id_size(
    config: &Config,
    connect: &Connect,
    peer: &PeerInfo,
) -> Result<(), Refusal> {
    let (bytes, limit) = (connect.client_id.len(), config.max_client_id_bytes);
    if bytes <= limit {
        return Ok(());
    }
    if let Some(suppressed) = LONG_CLIENT_ID_LOG.ready() {
        tracing::warn!(
            %peer,
            bytes,
            limit,
            suppressed,
            "rejecting client: the client ID is too long; shorten the ID or increase \
             MQTT_MAX_CLIENT_ID_BYTES"
        );
    }
    let detail =
        format!("the client ID has {bytes} bytes, but MQTT_MAX_CLIENT_ID_BYTES is {limit}");
    Err(Refusal { detail: Some(detail), ..ReasonCode::ClientIdentifierNotValid.into() })
}

/// A client ID becomes part of topics and properties that other clients receive.
fn check_client_id_text(client_id: &str, peer: &PeerInfo) -> Result<(), Refusal> {
    if !is_disallowed(client_id) {
        return Ok(());
    }
    let cause = "the client ID contains a control character or a non-character";
    if let Some(suppressed) = DISALLOWED_CLIENT_ID_LOG.ready() {
        tracing::warn!(client_id, %peer, suppressed, "rejecting client: {cause}");
    }
    Err(Refusal::because(ReasonCode::ClientIdentifierNotValid, cause))
}

/// Rejects a client that sent too many packets without waiting for CONNACK (MET-3).
/// Only the packets that were read together with the CONNECT are counted.
fn check_early_packets(
    config: &Config,
    buffer: &ReadBuffer,
    connect: &Connect,
    max_packet_bytes: u32,
) -> Result<(), Refusal> {
    let mut rest = buffer.unread();
    let mut packets = 0;
    let next_frame =
        |rest| codec::frame_length(rest, Some(connect.version), Peer::Client, max_packet_bytes);
    // A malformed packet ends the connection later, when it is decoded.
    while let Ok(Some(frame)) = next_frame(rest)
        && let Some(following) = rest.get(frame.total..)
    {
        packets += 1;
        rest = following;
    }
    if packets <= config.pre_connect_packets {
        return Ok(());
    }
    sluice_telemetry::record_dropped(
        DropReason::QuotaExceeded,
        Direction::Inbound,
        &connect.client_id,
        "",
        packets as u64,
    );
    Err(Refusal::because(ReasonCode::QuotaExceeded, "too many packets before CONNACK"))
}

/// Returns the client ID in CONNECT. If that is empty, generates one from 128 random bits.
fn requested_or_generated_id(connect: &Connect) -> ClientId {
    if !connect.client_id.is_empty() {
        return ClientId::new(&connect.client_id);
    }
    // `RandomState` gets its keys from the operating system.
    let bits = || RandomState::new().hash_one(clock::wall_ms());
    ClientId::new(&format!("auto-{:016x}{:016x}", bits(), bits()))
}

/// Returns the Session Expiry Interval. A v5 client gets the interval that it requested, up to the
/// limit. For a v3.x client, the interval follows from the clean session flag.
fn effective_expiry(config: &Config, connect: &Connect) -> u32 {
    if connect.version.is_v5() {
        return config.capped_expiry_s(connect.properties.session_expiry_s.unwrap_or(0));
    }
    if connect.clean_start { 0 } else { config.v3_session_ttl_secs.unwrap_or(NEVER) }
}

/// Returns the keep alive to use. The configured maximum applies only to v5 clients that request a
/// longer keep alive, or none (MQTT-3.2.2-21).
fn effective_keep_alive(config: &Config, connect: &Connect) -> u16 {
    match config.max_keep_alive_secs {
        Some(max) if connect.version.is_v5() => match connect.keep_alive_s {
            0 => max,
            requested => requested.min(max),
        },
        Some(_) | None => connect.keep_alive_s,
    }
}

fn response_information(config: &Config, connect: &Connect) -> Option<String> {
    let is_requested = connect.properties.request_response_information == Some(true);
    config.response_info.as_ref().filter(|_| is_requested).map(|info| info.to_string())
}

fn outbox_settings(
    delivery: &DeliveryConfig,
    client_id: ClientId,
    connect: &Connect,
    grant: Option<&Arc<Grant>>,
    service: Option<&Arc<TopicService>>,
) -> OutboxSettings {
    let requested = &connect.properties;
    let default_receive_maximum =
        if connect.version.is_v5() { u16::MAX } else { delivery.v3_receive_maximum };
    OutboxSettings {
        client_id,
        version: connect.version,
        receive_maximum: requested.receive_maximum.unwrap_or(default_receive_maximum),
        maximum_packet_size: requested.maximum_packet_size,
        topic_alias_maximum: requested.topic_alias_maximum.unwrap_or(0),
        problem_information: requested.request_problem_information.unwrap_or(true),
        mount: mount_of(grant.map(Arc::as_ref)).clone(),
        permissions: grant.map(|grant| receive_permissions(grant, service)),
    }
}

/// A CONNACK that rejects the client.
#[derive(Clone, Copy, Debug)]
struct ErrorConnack {
    version: ProtocolVersion,
    reason: ReasonCode,
    maximum_packet_size: Option<u32>,
}

impl ErrorConnack {
    /// Encodes the packet for the client's protocol version. Returns no bytes if the packet exceeds
    /// the client's Maximum Packet Size. `max_bytes` is the broker's limit for a CONNECT.
    fn encode(self, max_bytes: u32) -> Vec<u8> {
        let Self { version, reason, maximum_packet_size } = self;
        let code = if version.is_v5() { reason.byte() } else { connack_v3_code(reason) };
        let reason_string =
            version.is_v5().then(|| reason_string(reason, reason.text(), max_bytes));
        let properties = ConnackProperties { reason_string, ..ConnackProperties::default() };
        let connack = Connack { session_present: false, code, properties };
        let limits = EncodeLimits {
            maximum_packet_size: maximum_packet_size.unwrap_or(MAX_PACKET_SIZE),
            problem_information: true,
        };
        let mut bytes = Vec::new();
        let packet = Packet::Connack(Box::new(connack));
        match encode_within(&packet, version, limits, &mut bytes) {
            Ok(()) => bytes,
            Err(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A CONNECT with one empty user property, followed by a PINGREQ.
    const PACKETS: &[u8] = b"\x10\x13\0\x04MQTT\x05\x02\0\0\x05\x26\0\0\0\0\0\x01c\xC0\0";

    #[tokio::test]
    async fn an_unauthenticated_client_holds_no_unused_memory() {
        let mut stream = HandshakeStream {
            read: PACKETS,
            write: tokio::io::sink(),
            buffer: ReadBuffer::default(),
            max_packet_bytes: 1024,
            tap: None,
        };
        let Ok(connect) = read_connect(&mut stream).await else { panic!("CONNECT rejected") };
        assert_eq!(connect.properties.user_properties.capacity(), 0);
        assert_eq!(stream.buffer.unread().len(), 2);
        stream.close(Some(Vec::new())).await;
        assert!(stream.buffer.unread().is_empty());
    }
}

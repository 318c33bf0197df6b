//! A connection to the other broker, as those who write to it see it.
//!
//! The sender and the receiver can share one connection. Both write packets here, and wait here for
//! the responses, which the connection's only reader passes on.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::codec::{self, Ack, AckKind, Connack, Connect, Disconnect, Packet};
use sluice_mqtt::{PacketId, ProtocolVersion, QoS, ReasonCode};
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::error::BridgeError;
use super::questions::Questions;

/// The timeout for each response from the broker and each write to it.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits the unacknowledged messages, so that neither side has to buffer many acknowledgements.
const MAX_IN_FLIGHT: usize = 1000;

/// The in-flight limit for MQTT 3.x, where a broker cannot announce its own. By default, Mosquitto
/// closes a connection that exceeds this number.
const MAX_IN_FLIGHT_V3: usize = 20;

/// An idle connection sends a PINGREQ at least this often, regardless of the Keep Alive.
const MAX_PING_INTERVAL: Duration = Duration::from_secs(20);

/// Messages have lower packet IDs. SUBSCRIBE and UNSUBSCRIBE have this one and the higher ones.
pub(super) const FIRST_SUBSCRIPTION_ID: u16 = 60_000;

pub(super) type Stream = Box<dyn sluice_outbound::Connection>;

/// What CONNECT and CONNACK have agreed on.
pub(super) struct Terms {
    pub(super) version: ProtocolVersion,
    /// Whether subscriptions keep the RETAIN flag, and the bridge's own messages can be kept out.
    pub(super) supports_bridges: bool,
    pub(super) is_persistent: bool,
    pub(super) session_present: bool,
    /// Set if the broker has changed the requested Session Expiry Interval.
    pub(super) session_expiry_s: Option<u32>,
    /// After this time without a write, a PINGREQ is due.
    pub(super) ping_interval: Duration,
    pub(super) max_in_flight: usize,
    pub(super) max_packet_bytes: usize,
    pub(super) max_qos: QoS,
    pub(super) retain_available: bool,
    pub(super) has_subscription_ids: bool,
}

impl Terms {
    pub(super) fn new(connect: &Connect, connack: &Connack) -> Self {
        let granted = &connack.properties;
        let is_v5 = connect.version.is_v5();
        let max_in_flight = if is_v5 { MAX_IN_FLIGHT } else { MAX_IN_FLIGHT_V3 };
        let receive_maximum = granted.receive_maximum.map_or(usize::MAX, usize::from);
        Self {
            version: connect.version,
            supports_bridges: is_v5 || connect.is_bridge,
            is_persistent: !connect.clean_start,
            session_present: connack.session_present,
            session_expiry_s: granted.session_expiry_s,
            ping_interval: match granted.server_keep_alive_s.unwrap_or(connect.keep_alive_s) {
                0 => MAX_PING_INTERVAL,
                seconds => MAX_PING_INTERVAL.min(Duration::from_secs(seconds.into()) / 2),
            },
            max_in_flight: max_in_flight.min(receive_maximum),
            max_packet_bytes: granted.maximum_packet_size.map_or(usize::MAX, |max| max as usize),
            max_qos: granted.maximum_qos.unwrap_or(QoS::ExactlyOnce),
            retain_available: granted.retain_available.unwrap_or(true),
            has_subscription_ids: is_v5 && granted.subscription_ids_available.unwrap_or(true),
        }
    }

    /// Whether the broker may have resumed a session. A CONNACK of MQTT 3.1 does not say.
    pub(super) fn may_have_resumed(&self) -> bool {
        self.session_present || (self.is_persistent && self.version == ProtocolVersion::V31)
    }
}

#[derive(Default)]
pub(super) struct Responses {
    /// The acknowledgements of sent messages. If too many wait, the connection fails.
    pub(super) acks: Vec<(AckKind, Ack)>,
    /// The newest SUBACK or UNSUBACK.
    pub(super) subscription: Option<(PacketId, Vec<ReasonCode>)>,
    pub(super) pongs: u64,
}

pub(super) struct Connection {
    terms: Terms,
    /// It is taken out of the `Option` during a write, so that nothing can follow half a packet.
    stream: tokio::sync::Mutex<Option<WriteHalf<Stream>>>,
    last_write: Mutex<Instant>,
    pings: AtomicU64,
    /// Counts SUBSCRIBEs and UNSUBSCRIBEs. It is locked while one awaits its response.
    subscription_requests: tokio::sync::Mutex<u16>,
    questions: Questions,
    responses: watch::Sender<Responses>,
    /// Why the connection has ended. Only the first reason is kept.
    error: watch::Sender<Option<BridgeError>>,
}

impl Connection {
    pub(super) fn new(stream: WriteHalf<Stream>, terms: Terms) -> Self {
        Self {
            terms,
            stream: Some(stream).into(),
            last_write: Mutex::new(Instant::now()),
            pings: AtomicU64::new(0),
            subscription_requests: tokio::sync::Mutex::new(0),
            questions: Questions::default(),
            responses: watch::Sender::new(Responses::default()),
            error: watch::Sender::new(None),
        }
    }

    pub(super) fn terms(&self) -> &Terms {
        &self.terms
    }

    pub(super) fn questions(&self) -> &Questions {
        &self.questions
    }

    /// Ends the connection for all its users, without a DISCONNECT.
    pub(super) fn fail(&self, error: BridgeError) {
        self.error.send_modify(|first| *first = first.take().or(Some(error)));
        // If a write holds the lock, that write drops the stream.
        if let Ok(mut stream) = self.stream.try_lock() {
            *stream = None;
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.error.borrow().is_none()
    }

    /// Waits until the connection has ended. Cancel safe: yes.
    pub(super) async fn closed(&self) -> BridgeError {
        let mut changes = self.error.subscribe();
        let error = changes.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
        error.unwrap_or(BridgeError::Abandoned)
    }

    pub(super) async fn disconnect(&self) {
        // The connection is closed in any case.
        self.write(&[Packet::Disconnect(Disconnect::new(ReasonCode::Success))]).await.ok();
        self.fail(BridgeError::Abandoned);
    }

    pub(super) async fn write(&self, packets: &[Packet<'_>]) -> Result<(), BridgeError> {
        let mut bytes = Vec::new();
        for packet in packets {
            encode(packet, self.terms.version, &mut bytes)?;
        }
        self.write_bytes(&bytes).await
    }

    /// The timeout starts again after each write, so a large batch can cross a slow network.
    pub(super) async fn write_bytes(&self, mut bytes: &[u8]) -> Result<(), BridgeError> {
        if bytes.is_empty() {
            return Ok(());
        }
        let write = async {
            let mut slot = self.stream.lock().await;
            let mut stream = slot.take().ok_or(BridgeError::Abandoned)?;
            while !bytes.is_empty() {
                if with_timeout(stream.write_buf(&mut bytes)).await?? == 0 {
                    return Err(std::io::Error::from(std::io::ErrorKind::WriteZero).into());
                }
                *self.last_write.lock() = Instant::now();
            }
            // The TLS layer may have buffered the last bytes.
            with_timeout(stream.flush()).await??;
            *slot = Some(stream);
            Ok(())
        };
        tokio::select! {
            biased;
            error = self.closed() => Err(error),
            written = write => written,
        }
    }

    /// When the next PINGREQ is due. Incoming data does not postpone it, because only packets from
    /// the client reset the Keep Alive timer (MQTT-3.1.2-20).
    pub(super) fn ping_due(&self) -> Instant {
        *self.last_write.lock() + self.terms.ping_interval
    }

    /// Sends a PINGREQ, and returns its number.
    pub(super) async fn start_ping(&self) -> Result<u64, BridgeError> {
        let number = self.pings.fetch_add(1, Ordering::SeqCst) + 1;
        self.write(&[Packet::Pingreq]).await.map(|()| number)
    }

    /// A broker handles packets in order. So when this returns, it has received all earlier ones.
    pub(super) async fn ping(&self) -> Result<(), BridgeError> {
        let number = self.start_ping().await?;
        with_timeout(self.response(|responses| (responses.pongs >= number).then_some(()))).await?
    }

    /// Waits for acknowledgements, without a timeout. Cancel safe: yes.
    pub(super) async fn acks(&self) -> Result<Vec<(AckKind, Ack)>, BridgeError> {
        self.response(|all| (!all.acks.is_empty()).then(|| std::mem::take(&mut all.acks))).await
    }

    /// Sends a SUBSCRIBE or an UNSUBSCRIBE, and returns the reason codes of the response.
    pub(super) async fn change_subscriptions(
        &self,
        packet: impl FnOnce(PacketId) -> Packet<'static>,
    ) -> Result<Vec<ReasonCode>, BridgeError> {
        let mut number = self.subscription_requests.lock().await;
        let id = FIRST_SUBSCRIPTION_ID + *number % (u16::MAX - FIRST_SUBSCRIPTION_ID);
        *number = number.wrapping_add(1);
        let id = PacketId::new(id).expect("the ID is above 0");
        self.write(&[packet(id)]).await?;
        let response = self.response(|all| all.subscription.take_if(|(of, _)| *of == id));
        Ok(with_timeout(response).await??.1)
    }

    pub(super) fn add_responses(&self, new: Responses) {
        if new.acks.is_empty() && new.subscription.is_none() && new.pongs == 0 {
            return;
        }
        self.responses.send_modify(|all| {
            all.acks.extend(new.acks);
            all.subscription = new.subscription.or(all.subscription.take());
            all.pongs += new.pongs;
        });
        if self.responses.borrow().acks.len() > 2 * MAX_IN_FLIGHT {
            self.fail(BridgeError::Invalid("more acknowledgements than messages".into()));
        }
    }

    /// Waits until `take` finds a response. Responses from before a failure are still returned.
    async fn response<T>(
        &self,
        mut take: impl FnMut(&mut Responses) -> Option<T>,
    ) -> Result<T, BridgeError> {
        let mut changes = self.responses.subscribe();
        let mut try_take = || {
            let mut taken = None;
            self.responses.send_if_modified(|responses| {
                taken = take(responses);
                false
            });
            taken
        };
        loop {
            if let Some(taken) = try_take() {
                return Ok(taken);
            }
            tokio::select! {
                _ = changes.changed() => {}
                error = self.closed() => return try_take().ok_or(error),
            }
        }
    }
}

pub(super) fn encode(
    packet: &Packet<'_>,
    version: ProtocolVersion,
    bytes: &mut Vec<u8>,
) -> Result<(), BridgeError> {
    codec::encode(packet, version, bytes).map_err(|error| BridgeError::Encode(packet.name(), error))
}

pub(super) async fn with_timeout<T>(operation: impl Future<Output = T>) -> Result<T, BridgeError> {
    timeout(IO_TIMEOUT, operation).await.map_err(|_| BridgeError::Timeout)
}

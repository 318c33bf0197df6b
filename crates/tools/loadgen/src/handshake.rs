//! Uses `mqttbytes` to encode and decode the packets that each connection needs only once: CONNECT,
//! SUBSCRIBE, their responses, and the template for PUBLISH.

use bytes::{Bytes, BytesMut};
use mqttbytes::{QoS, v4, v5};

use super::packet::PublishTemplate;
use super::plan::{ClientRole, LoadPlan, Version};

/// Maximum size of a CONNACK or SUBACK.
const MAX_RESPONSE_BYTES: usize = 256 * 1024;
/// With MQTT 5, the broker deletes a persistent session after this time if the benchmark does not.
const SESSION_EXPIRY_SECS: u32 = 3600;
/// The packet ID of the only SUBSCRIBE.
const SUBSCRIBE_ID: u16 = 1;

fn qos(level: u8) -> QoS {
    match level {
        0 => QoS::AtMostOnce,
        1 => QoS::AtLeastOnce,
        _ => QoS::ExactlyOnce,
    }
}

fn encoded(write: impl FnOnce(&mut BytesMut) -> Result<usize, mqttbytes::Error>) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    // Encoding should not fail, because the command-line arguments have been validated.
    if write(&mut bytes).is_err() {
        bytes.clear();
    }
    bytes.to_vec()
}

/// The CONNECT of a connection. With `clean`, the broker deletes an existing session.
pub(super) fn connect(plan: &LoadPlan, role: ClientRole, clean: bool) -> Vec<u8> {
    let client_id = plan.client_id(role);
    let insert_client_number = |text: &String| plan.insert_client_number(role, text);
    let user = plan.args.connection.username.as_ref().map(insert_client_number);
    let password =
        plan.args.connection.password.as_ref().map(insert_client_number).unwrap_or_default();
    match plan.version {
        Version::V4 => {
            let mut packet = v4::Connect::new(client_id);
            packet.keep_alive = plan.args.connection.keep_alive;
            packet.clean_session = clean;
            packet.login = user.map(|username| v4::Login { username, password });
            encoded(|out| packet.write(out))
        }
        Version::V5 => {
            let mut packet = v5::Connect::new(client_id);
            packet.keep_alive = plan.args.connection.keep_alive;
            packet.clean_session = clean;
            packet.login = user.map(|username| v5::Login { username, password });
            if !clean {
                packet.properties = Some(v5::ConnectProperties {
                    session_expiry_interval: Some(SESSION_EXPIRY_SECS),
                    receive_maximum: plan.receive_maximum(),
                    max_packet_size: None,
                    topic_alias_max: None,
                    request_response_info: None,
                    request_problem_info: None,
                    user_properties: Vec::new(),
                    authentication_method: None,
                    authentication_data: None,
                });
            }
            encoded(|out| packet.write(out))
        }
    }
}

pub(super) fn subscribe(plan: &LoadPlan, filter: &str) -> Vec<u8> {
    let level = qos(plan.args.qos);
    match plan.version {
        Version::V4 => {
            let mut packet = v4::Subscribe::new(filter, level);
            packet.pkid = SUBSCRIBE_ID;
            encoded(|out| packet.write(out))
        }
        Version::V5 => {
            let mut packet = v5::Subscribe::new(filter, level);
            packet.pkid = SUBSCRIBE_ID;
            encoded(|out| packet.write(out))
        }
    }
}

/// The PUBLISH that a publisher sends repeatedly.
pub(super) fn template(plan: &LoadPlan, publisher: u32) -> PublishTemplate {
    let topic = plan.topic(publisher);
    let payload = Bytes::from(random_bytes(plan.args.payload as usize));
    let topic_bytes = topic.len();
    let payload_bytes = payload.len();
    let level = qos(plan.args.qos);
    // A placeholder: each message gets its own packet ID when it is sent.
    let pkid = u16::from(plan.args.qos > 0);
    let bytes = match plan.version {
        Version::V4 => {
            let packet = v4::Publish { pkid, ..v4::Publish::from_bytes(topic, level, payload) };
            encoded(|out| packet.write(out))
        }
        Version::V5 => {
            let packet = v5::Publish { pkid, ..v5::Publish::from_bytes(topic, level, payload) };
            encoded(|out| packet.write(out))
        }
    };
    PublishTemplate::new(bytes, topic_bytes, payload_bytes)
}

/// Returns pseudo-random bytes, the same on every call. A single payload is then incompressible, so
/// a broker gains nothing by compressing each message separately.
fn random_bytes(count: usize) -> Vec<u8> {
    // The xorshift64 generator, with an arbitrary seed.
    let mut state = 0x2545_F491_4F6C_DD1D_u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    (0..count).map(|_| next()).collect()
}

/// The limits in a CONNACK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConnackLimits {
    pub(super) receive_maximum: u16,
    /// `Some` if the broker overrides the Keep Alive.
    pub(super) keep_alive: Option<u16>,
}

/// Returns the limits of a successful CONNACK.
pub(super) fn connack(version: Version, packet_bytes: &[u8]) -> Result<ConnackLimits, String> {
    let defaults = ConnackLimits { receive_maximum: u16::MAX, keep_alive: None };
    let mut bytes = BytesMut::from(packet_bytes);
    match version {
        Version::V4 => match v4::read(&mut bytes, MAX_RESPONSE_BYTES) {
            Ok(v4::Packet::ConnAck(ack)) if ack.code == v4::ConnectReturnCode::Success => {
                Ok(defaults)
            }
            Ok(v4::Packet::ConnAck(ack)) => Err(format!("connection refused: {:?}", ack.code)),
            packet => Err(format!("connection refused: {packet:?}")),
        },
        Version::V5 => match v5::read(&mut bytes, MAX_RESPONSE_BYTES) {
            Ok(v5::Packet::ConnAck(ack)) if ack.code == v5::ConnectReturnCode::Success => {
                Ok(ack.properties.map_or(defaults, |properties| ConnackLimits {
                    receive_maximum: properties.receive_max.unwrap_or(u16::MAX),
                    keep_alive: properties.server_keep_alive,
                }))
            }
            Ok(v5::Packet::ConnAck(ack)) => Err(format!("connection refused: {:?}", ack.code)),
            packet => Err(format!("connection refused: {packet:?}")),
        },
    }
}

/// Returns the granted QoS of a successful SUBACK.
pub(super) fn suback(version: Version, packet_bytes: &[u8]) -> Result<u8, String> {
    let mut bytes = BytesMut::from(packet_bytes);
    let refusal = || {
        let code = packet_bytes.last().unwrap_or(&0);
        format!("subscription refused with code {code:#04x}; check the user's topic rules")
    };
    match version {
        Version::V4 => match v4::read(&mut bytes, MAX_RESPONSE_BYTES) {
            Ok(v4::Packet::SubAck(ack)) => match ack.return_codes.first() {
                Some(v4::SubscribeReasonCode::Success(granted)) => Ok(*granted as u8),
                _ => Err(refusal()),
            },
            packet => Err(format!("not a SUBACK: {packet:?}")),
        },
        Version::V5 => match v5::read(&mut bytes, MAX_RESPONSE_BYTES) {
            Ok(v5::Packet::SubAck(ack)) => match ack.return_codes.first() {
                Some(v5::SubscribeReasonCode::QoS0) => Ok(0),
                Some(v5::SubscribeReasonCode::QoS1) => Ok(1),
                Some(v5::SubscribeReasonCode::QoS2) => Ok(2),
                _ => Err(refusal()),
            },
            packet => Err(format!("not a SUBACK: {packet:?}")),
        },
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::args::BenchArgs;
    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        bench: BenchArgs,
    }

    fn plan(words: &[&str]) -> LoadPlan {
        let words = std::iter::once("bench").chain(words.iter().copied());
        LoadPlan::new(CommandLine::try_parse_from(words).unwrap().bench, 42).unwrap()
    }

    #[test]
    fn persistent_sessions_are_requested_in_both_versions() {
        let mqtt3 = plan(&["--persistent", "--username", "u", "--password", "p"]);
        let bytes = connect(&mqtt3, ClientRole::Subscriber(1), false);
        let decoded = v4::read(&mut BytesMut::from(&bytes[..]), 1000).unwrap();
        let v4::Packet::Connect(packet) = decoded else { panic!("{decoded:?}") };
        assert!(!packet.clean_session && packet.login.is_some());
        let mqtt5 = plan(&["--persistent", "--mqtt-version", "5"]);
        let bytes = connect(&mqtt5, ClientRole::Subscriber(1), false);
        let decoded = v5::read(&mut BytesMut::from(&bytes[..]), 1000).unwrap();
        let v5::Packet::Connect(packet) = decoded else { panic!("{decoded:?}") };
        let expiry = packet.properties.and_then(|properties| properties.session_expiry_interval);
        assert_eq!(expiry, Some(SESSION_EXPIRY_SECS));
        assert!(mqtt5.keeps_session(ClientRole::Subscriber(0)));
        assert!(!mqtt5.keeps_session(ClientRole::Publisher(0)));
    }

    #[test]
    fn limits_and_errors_are_decoded() {
        assert_eq!(connack(Version::V4, &[0x20, 2, 0, 0]).unwrap().receive_maximum, u16::MAX);
        assert!(connack(Version::V4, &[0x20, 2, 0, 5]).unwrap_err().contains("NotAuthorized"));
        // Property 0x21 is Receive Maximum, and 0x13 is Server Keep Alive.
        let mqtt5 = [0x20, 9, 0, 0, 6, 0x21, 0, 20, 0x13, 0, 30];
        let limits = ConnackLimits { receive_maximum: 20, keep_alive: Some(30) };
        assert_eq!(connack(Version::V5, &mqtt5), Ok(limits));
        assert_eq!(suback(Version::V4, &[0x90, 3, 0, 1, 1]), Ok(1));
        assert!(suback(Version::V4, &[0x90, 3, 0, 1, 0x80]).is_err());
        assert_eq!(suback(Version::V5, &[0x90, 4, 0, 1, 0, 2]), Ok(2));
        assert!(suback(Version::V5, &[0x90, 4, 0, 1, 0, 0x87]).unwrap_err().contains("0x87"));
    }

    #[test]
    fn each_client_belongs_to_one_thread() {
        let plan = plan(&["fan-in", "--clients", "7", "--threads", "3"]);
        let mut roles: Vec<ClientRole> = (0..3).flat_map(|thread| plan.roles(thread)).collect();
        roles.sort_by_key(|role| format!("{role:?}"));
        let mut expected: Vec<ClientRole> = (0..7).map(ClientRole::Publisher).collect();
        expected.push(ClientRole::Subscriber(0));
        assert_eq!(roles, expected);
        assert_eq!((plan.connections(), plan.subscribers_per_message()), (8, 1));
        assert_eq!(plan.sources(0), 0..7);
    }
}

//! Describes packets for people, without their secrets. Unlike the decoder, this lists the fields in
//! their order on the wire, and needs only the start of a packet.

use super::frame::{BRIDGE_BIT, PacketType};
use super::properties::id;
use super::reader::PacketReader;
use crate::{ProtocolVersion, ReasonCode};

/// The protocol names of CONNECT, each with its length.
const PROTOCOL_NAMES: [&[u8]; 2] = [b"\0\x04MQTT", b"\0\x06MQIsdp"];

/// [`connect_starts`] recognizes a CONNECT by at most this many bytes: its fixed header and its
/// protocol name.
pub const CONNECT_MARK_BYTES: usize = 5 + PROTOCOL_NAMES[1].len();

const V3_RETURN_CODES: [&str; 6] = [
    "accepted",
    "unacceptable protocol version",
    "identifier rejected",
    "server unavailable",
    "bad user name or password",
    "not authorized",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldValue {
    Number(u32),
    Flag(bool),
    Text(String),
    /// A secret, or a part of a message that the reader may not see.
    Hidden,
}

#[derive(Debug, Default)]
pub struct Description<'a> {
    pub fields: Vec<(&'static str, FieldValue)>,
    /// The start of the payload of a PUBLISH, if the reader may see it.
    pub payload: Option<&'a [u8]>,
    /// The size of the whole payload of a PUBLISH.
    pub payload_len: Option<usize>,
    /// The packet has further fields.
    pub is_partial: bool,
}

/// The name of the packet type in `first_byte`.
pub fn packet_name(first_byte: u8) -> &'static str {
    let names = "RESERVED CONNECT CONNACK PUBLISH PUBACK PUBREC PUBREL PUBCOMP SUBSCRIBE SUBACK \
                 UNSUBSCRIBE UNSUBACK PINGREQ PINGRESP DISCONNECT AUTH";
    names.split(' ').nth(usize::from(first_byte >> 4)).unwrap_or_default()
}

/// Describes a valid packet. In an invalid one, any field could contain a secret: use
/// [`visible_bytes`] instead. `with_payloads` includes payloads, and the properties of messages.
pub fn describe(start: &[u8], version: ProtocolVersion, with_payloads: bool) -> Description<'_> {
    let start = before_inner_connect(start);
    let Some((header_len, remaining)) = fixed_header(start) else { return Description::default() };
    let Some(kind) = PacketType::of(start[0]) else { return Description::default() };
    let body = &start[header_len..];
    let mut walk = Walk { kind, version, with_payloads, found: Description::default() };
    let mut reader = PacketReader::new(body);
    let is_complete = walk.packet(start[0], &mut reader).is_some();
    let mut found = walk.found;
    if kind == PacketType::Publish && is_complete {
        found.payload_len = Some(remaining.saturating_sub(body.len() - reader.len()));
        found.payload = with_payloads.then(|| reader.rest());
    } else {
        found.is_partial = !is_complete || (kind != PacketType::Connect && body.len() < remaining);
    }
    found
}

/// The first bytes of an invalid packet from this client, as far as they cannot be a secret. Any
/// length in the packet may be wrong, so without `with_payloads`, they cannot be a payload either.
pub fn visible_bytes<'a>(start: &'a [u8], client_id: &str, with_payloads: bool) -> &'a [u8] {
    let start = before_inner_connect(start);
    let (header_len, _) = fixed_header(start).unwrap_or((start.len().min(5), 0));
    let len = match start.first().and_then(|first| PacketType::of(*first)) {
        // A password looks like this if the Remaining Length of its CONNECT has left it out.
        None => header_len.min(2),
        Some(PacketType::Connect) => visible_len_of_connect(start, client_id).unwrap_or(header_len),
        Some(kind) if kind == PacketType::Auth || !with_payloads => header_len,
        Some(_) => start.len(),
    };
    &start[..len]
}

/// Ends after the client ID, or after the identifier of the first property that is not a number.
fn visible_len_of_connect(connect: &[u8], client_id: &str) -> Option<usize> {
    let from = keep_alive_end(connect)?;
    let Some(end) = client_id_end(connect, client_id) else { return Some(from) };
    let properties = &connect[from..end - 2 - client_id.len()];
    let mut reader = PacketReader::new(properties);
    if !reader.is_empty() {
        reader.varint().ok()?;
    }
    while let Ok(property) = reader.u8() {
        let len = match property {
            id::REQUEST_PROBLEM_INFORMATION | id::REQUEST_RESPONSE_INFORMATION => 1,
            id::RECEIVE_MAXIMUM | id::TOPIC_ALIAS_MAXIMUM => 2,
            id::SESSION_EXPIRY | id::MAXIMUM_PACKET_SIZE => 4,
            _ => return Some(from + properties.len() - reader.len()),
        };
        reader.take(len.min(reader.len())).ok()?;
    }
    Some(end)
}

/// Whether these bytes are the start of a CONNECT with this client ID, even of an invalid one.
pub fn is_connect_of(start: &[u8], client_id: &str) -> bool {
    client_id_end(start, client_id).is_some()
}

/// The length of the fixed header, and the Remaining Length.
fn fixed_header(start: &[u8]) -> Option<(usize, usize)> {
    let digits = start.get(1..)?;
    let digits = &digits[..=digits.iter().take(4).position(|byte| byte & 0x80 == 0)?];
    let remaining = digits.iter().rev().fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
    Some((1 + digits.len(), remaining))
}

/// The positions at which a CONNECT starts, regardless of the boundaries of packets.
pub fn connect_starts(bytes: &[u8]) -> impl Iterator<Item = usize> {
    let is_connect = |rest: &[u8]| {
        PacketType::of(rest[0]) == Some(PacketType::Connect)
            && fixed_header(rest).is_some_and(|(header_len, _)| {
                PROTOCOL_NAMES.iter().any(|name| rest[header_len..].starts_with(name))
            })
    };
    (0..bytes.len()).filter(move |at| is_connect(&bytes[*at..]))
}

/// A device that starts over in the middle of a packet makes its CONNECT a part of that packet.
fn before_inner_connect(packet: &[u8]) -> &[u8] {
    &packet[..connect_starts(packet).find(|at| *at > 0).unwrap_or(packet.len())]
}

fn keep_alive_end(connect: &[u8]) -> Option<usize> {
    let (header_len, _) = fixed_header(connect)?;
    let mut reader = PacketReader::new(&connect[header_len..]);
    // A longer name could reach into the password.
    reader.binary().ok().filter(|name| name.len() <= "MQIsdp".len())?;
    reader.take(4).ok()?;
    (PacketType::of(connect[0]) == Some(PacketType::Connect)).then(|| connect.len() - reader.len())
}

/// Looks with and without properties, because the protocol level may be the mistake.
fn client_id_end(connect: &[u8], client_id: &str) -> Option<usize> {
    let rest = &connect[keep_alive_end(connect)?..];
    [false, true].into_iter().find_map(|has_properties| {
        let mut reader = PacketReader::new(rest);
        if has_properties {
            let len = reader.varint().ok()?;
            reader.take(len as usize).ok()?;
        }
        (reader.binary().ok()? == client_id.as_bytes()).then(|| connect.len() - reader.len())
    })
}

/// Bytes as pairs of hexadecimal digits, separated by spaces.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ")
}

fn text(bytes: &[u8]) -> FieldValue {
    FieldValue::Text(std::str::from_utf8(bytes).map_or_else(|_| hex(bytes), str::to_owned))
}

/// Some devices send a JSON Web Token as their user name.
fn has_token(name: &[u8]) -> bool {
    let start = name.windows(3).position(|part| part == b"eyJ");
    start.is_some_and(|start| name[start..].split(|byte| *byte == b'.').count() >= 3)
}

/// Its methods return `None` where the bytes end too early.
struct Walk<'a> {
    kind: PacketType,
    version: ProtocolVersion,
    with_payloads: bool,
    found: Description<'a>,
}

impl Walk<'_> {
    fn add(&mut self, name: &'static str, value: FieldValue) {
        self.found.fields.push((name, value));
    }

    fn number(&mut self, name: &'static str, value: impl Into<u32>) {
        self.add(name, FieldValue::Number(value.into()));
    }

    fn flag_if_set(&mut self, name: &'static str, bits: u8) {
        if bits != 0 {
            self.add(name, FieldValue::Flag(true));
        }
    }

    fn of_message(&self, value: FieldValue) -> FieldValue {
        if self.with_payloads { value } else { FieldValue::Hidden }
    }

    fn packet(&mut self, first_byte: u8, reader: &mut PacketReader<'_>) -> Option<()> {
        match self.kind {
            PacketType::Connect => self.connect(reader)?,
            PacketType::Connack => {
                let flags = reader.u8().ok()?;
                self.reason(reader.u8().ok()?);
                self.add("sessionPresent", FieldValue::Flag(flags & 1 != 0));
                self.properties(reader)?;
            }
            PacketType::Publish => {
                let qos = first_byte >> 1 & 0b11;
                self.add("topic", text(reader.binary().ok()?));
                self.number("qos", qos);
                self.flag_if_set("retain", first_byte & 0b0001);
                self.flag_if_set("dup", first_byte & 0b1000);
                if qos > 0 {
                    self.number("packetId", reader.u16().ok()?);
                }
                self.properties(reader)?;
            }
            PacketType::Puback | PacketType::Pubrec | PacketType::Pubrel | PacketType::Pubcomp => {
                self.number("packetId", reader.u16().ok()?);
                self.optional_reason(reader)?;
            }
            PacketType::Disconnect | PacketType::Auth => self.optional_reason(reader)?,
            PacketType::Subscribe | PacketType::Unsubscribe => {
                self.number("packetId", reader.u16().ok()?);
                self.properties(reader)?;
                while !reader.is_empty() {
                    self.filter(reader)?;
                }
            }
            PacketType::Suback | PacketType::Unsuback => {
                self.number("packetId", reader.u16().ok()?);
                self.properties(reader)?;
                while let Ok(code) = reader.u8() {
                    self.reason(code);
                }
            }
            PacketType::Pingreq | PacketType::Pingresp => {}
        }
        Some(())
    }

    fn connect(&mut self, reader: &mut PacketReader<'_>) -> Option<()> {
        reader.binary().ok()?;
        let (level, flags) = (reader.u8().ok()?, reader.u8().ok()?);
        self.version = ProtocolVersion::from_level(level & !BRIDGE_BIT)?;
        let version = match self.version {
            ProtocolVersion::V31 => "3.1",
            ProtocolVersion::V311 => "3.1.1",
            ProtocolVersion::V5 => "5.0",
        };
        self.add("version", FieldValue::Text(version.into()));
        self.flag_if_set("bridge", level & BRIDGE_BIT);
        self.add("cleanStart", FieldValue::Flag(flags & 0x02 != 0));
        self.number("keepAlive", reader.u16().ok()?);
        self.properties(reader)?;
        self.add("clientId", text(reader.binary().ok()?));
        if flags & 0x04 != 0 {
            self.number("willQos", flags >> 3 & 0b11);
            self.flag_if_set("willRetain", flags & 0x20);
            // The properties of a Will are those of a message.
            self.kind = PacketType::Publish;
            self.properties(reader)?;
            self.add("willTopic", text(reader.binary().ok()?));
            self.add("willPayload", self.of_message(text(reader.binary().ok()?)));
        }
        // MQTT 3.1 lets a packet end before these fields.
        let may_end = self.version == ProtocolVersion::V31;
        if flags & 0x80 != 0 && !(may_end && reader.is_empty()) {
            let name = reader.binary().ok()?;
            self.add("userName", if has_token(name) { FieldValue::Hidden } else { text(name) });
        }
        if flags & 0x40 != 0 && !(may_end && reader.is_empty()) {
            self.add("password", FieldValue::Hidden);
        }
        Some(())
    }

    fn filter(&mut self, reader: &mut PacketReader<'_>) -> Option<()> {
        self.add("filter", text(reader.binary().ok()?));
        if self.kind == PacketType::Subscribe {
            let options = reader.u8().ok()?;
            self.number("qos", options & 0b11);
            self.flag_if_set("noLocal", options & 0x04);
            self.flag_if_set("retainAsPublished", options & 0x08);
            if options >> 4 != 0 {
                self.number("retainHandling", options >> 4);
            }
        }
        Some(())
    }

    /// MQTT 5 lets a packet leave out its properties, and then also the reason code 0.
    fn optional_reason(&mut self, reader: &mut PacketReader<'_>) -> Option<()> {
        if self.version.is_v5() {
            self.reason(reader.u8().unwrap_or(0));
        }
        if reader.is_empty() { Some(()) } else { self.properties(reader) }
    }

    fn reason(&mut self, code: u8) {
        let name = match (self.kind, code) {
            (PacketType::Connack, _) if !self.version.is_v5() => {
                V3_RETURN_CODES.get(usize::from(code)).copied()
            }
            (PacketType::Suback, 0) => Some("granted QoS 0"),
            (PacketType::Disconnect, 0) => Some("normal disconnection"),
            _ => ReasonCode::from_byte(code).map(ReasonCode::text),
        };
        self.add("reason", FieldValue::Text(format!("0x{code:02X} {}", name.unwrap_or("unknown"))));
    }

    fn properties(&mut self, reader: &mut PacketReader<'_>) -> Option<()> {
        if !self.version.is_v5() {
            return Some(());
        }
        let len = reader.varint().ok()? as usize;
        let present = len.min(reader.len());
        let mut block = PacketReader::new(reader.take(present).ok()?);
        while !block.is_empty() {
            let (name, value) = self.property(&mut block)?;
            self.add(name, value);
        }
        (present == len).then_some(())
    }

    fn property(&self, block: &mut PacketReader<'_>) -> Option<(&'static str, FieldValue)> {
        let property = block.u8().ok()?;
        let of_one_byte = match property {
            id::PAYLOAD_FORMAT => Some("payloadFormat"),
            id::REQUEST_PROBLEM_INFORMATION => Some("requestProblemInformation"),
            id::REQUEST_RESPONSE_INFORMATION => Some("requestResponseInformation"),
            id::MAXIMUM_QOS => Some("maximumQos"),
            id::RETAIN_AVAILABLE => Some("retainAvailable"),
            id::WILDCARD_SUBSCRIPTION_AVAILABLE => Some("wildcardSubscriptionAvailable"),
            id::SUBSCRIPTION_IDS_AVAILABLE => Some("subscriptionIdsAvailable"),
            id::SHARED_SUBSCRIPTION_AVAILABLE => Some("sharedSubscriptionAvailable"),
            _ => None,
        };
        if let Some(name) = of_one_byte {
            return Some((name, FieldValue::Number(block.u8().ok()?.into())));
        }
        let short = |value: u16| FieldValue::Number(value.into());
        let long = FieldValue::Number;
        Some(match property {
            id::SERVER_KEEP_ALIVE => ("serverKeepAlive", short(block.u16().ok()?)),
            id::RECEIVE_MAXIMUM => ("receiveMaximum", short(block.u16().ok()?)),
            id::TOPIC_ALIAS_MAXIMUM => ("topicAliasMaximum", short(block.u16().ok()?)),
            id::TOPIC_ALIAS => ("topicAlias", short(block.u16().ok()?)),
            id::MESSAGE_EXPIRY => ("messageExpiry", long(block.u32().ok()?)),
            id::SESSION_EXPIRY => ("sessionExpiry", long(block.u32().ok()?)),
            id::WILL_DELAY => ("willDelay", long(block.u32().ok()?)),
            id::MAXIMUM_PACKET_SIZE => ("maximumPacketSize", long(block.u32().ok()?)),
            id::SUBSCRIPTION_ID => ("subscriptionId", long(block.varint().ok()?)),
            _ => self.string_property(property, block)?,
        })
    }

    fn string_property(
        &self,
        property: u8,
        block: &mut PacketReader<'_>,
    ) -> Option<(&'static str, FieldValue)> {
        let value = block.binary().ok()?;
        // Other brokers take tokens from the User Properties of a login.
        let is_login = matches!(self.kind, PacketType::Connect | PacketType::Auth);
        Some(match property {
            id::ASSIGNED_CLIENT_ID => ("assignedClientId", text(value)),
            id::AUTHENTICATION_METHOD => ("authenticationMethod", text(value)),
            id::AUTHENTICATION_DATA => ("authenticationData", FieldValue::Hidden),
            id::RESPONSE_INFORMATION => ("responseInformation", text(value)),
            id::SERVER_REFERENCE => ("serverReference", text(value)),
            id::REASON_STRING if is_login => ("reasonString", FieldValue::Hidden),
            id::REASON_STRING => ("reasonString", text(value)),
            id::CONTENT_TYPE => ("contentType", self.of_message(text(value))),
            id::RESPONSE_TOPIC => ("responseTopic", self.of_message(text(value))),
            id::CORRELATION_DATA => ("correlationData", self.of_message(text(value))),
            id::USER_PROPERTY => {
                let (name, value) = (value, block.binary().ok()?);
                let value = if is_login { b"(hidden)".as_slice() } else { value };
                ("userProperty", self.of_message(text(&[name, b": ", value].concat())))
            }
            _ => return None,
        })
    }
}

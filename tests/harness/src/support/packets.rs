//! Encodes client packets without validating them, so that tests can send invalid ones, too.

/// The protocol version. It determines the format of all packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    V31,
    V311,
    V5,
}

impl Level {
    pub const ALL: [Level; 3] = [Level::V31, Level::V311, Level::V5];

    pub fn is_v5(self) -> bool {
        self == Level::V5
    }

    /// Protocol name and version at the start of CONNECT.
    fn head(self) -> Vec<u8> {
        match self {
            Level::V31 => wire::concat(&[&wire::text("MQIsdp"), &[3]]),
            Level::V311 => wire::concat(&[&wire::text("MQTT"), &[4]]),
            Level::V5 => wire::concat(&[&wire::text("MQTT"), &[5]]),
        }
    }
}

/// Decodes hex digits. Spaces are ignored.
pub fn hex(digits: &str) -> Vec<u8> {
    let digits: Vec<u32> = digits.chars().filter_map(|c| c.to_digit(16)).collect();
    assert!(digits.len().is_multiple_of(2), "an odd number of hex digits");
    digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect()
}

/// Encodes properties: identifier and value.
pub mod prop {
    use super::wire;

    pub fn byte(id: u8, value: u8) -> Vec<u8> {
        vec![id, value]
    }

    pub fn u16(id: u8, value: u16) -> Vec<u8> {
        wire::concat(&[&[id], &value.to_be_bytes()])
    }

    pub fn u32(id: u8, value: u32) -> Vec<u8> {
        wire::concat(&[&[id], &value.to_be_bytes()])
    }

    /// A string or binary data: both have the same format.
    pub fn text(id: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
        wire::concat(&[&[id], &wire::text(value)])
    }

    pub fn user(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Vec<u8> {
        wire::concat(&[&[0x26], &wire::text(key), &wire::text(value)])
    }

    pub fn subscription_id(id: usize) -> Vec<u8> {
        wire::concat(&[&[0x0B], &wire::varint(id)])
    }

    pub fn message_expiry(seconds: u32) -> Vec<u8> {
        u32(0x02, seconds)
    }

    pub fn session_expiry(seconds: u32) -> Vec<u8> {
        u32(0x11, seconds)
    }

    pub fn receive_maximum(value: u16) -> Vec<u8> {
        u16(0x21, value)
    }
}

/// Encodes packets and their fields.
pub mod wire {
    use super::Level;

    pub fn concat(parts: &[&[u8]]) -> Vec<u8> {
        parts.concat()
    }

    /// A length of two bytes, then the bytes.
    pub fn text(value: impl AsRef<[u8]>) -> Vec<u8> {
        let value = value.as_ref();
        concat(&[&(value.len() as u16).to_be_bytes(), value])
    }

    pub fn varint(mut value: usize) -> Vec<u8> {
        let mut out = Vec::new();
        loop {
            let low = (value % 128) as u8;
            value /= 128;
            out.push(if value > 0 { low | 0x80 } else { low });
            if value == 0 {
                return out;
            }
        }
    }

    /// A packet with its Remaining Length.
    pub fn frame(first: u8, body: &[u8]) -> Vec<u8> {
        concat(&[&[first], &varint(body.len()), body])
    }

    /// Encodes a property block, with its length prefix. Returns nothing for MQTT 3.
    pub fn block(level: Level, properties: &[u8]) -> Vec<u8> {
        if !level.is_v5() {
            assert!(properties.is_empty(), "properties need MQTT 5");
            return Vec::new();
        }
        concat(&[&varint(properties.len()), properties])
    }

    // The flags in the fixed header of a PUBLISH.
    pub const QOS_0: u8 = 0;
    pub const QOS_1: u8 = 0b0010;
    pub const QOS_2: u8 = 0b0100;
    pub const RETAIN: u8 = 0b0001;
    pub const DUP: u8 = 0b1000;

    pub fn publish(
        level: Level,
        flags: u8,
        topic: impl AsRef<[u8]>,
        id: u16,
        properties: &[u8],
        payload: impl AsRef<[u8]>,
    ) -> Vec<u8> {
        let id = if flags & 0x06 == 0 { Vec::new() } else { id.to_be_bytes().to_vec() };
        let properties = block(level, properties);
        frame(0x30 | flags, &concat(&[&text(topic), &id, &properties, payload.as_ref()]))
    }

    /// SUBSCRIBE to filters, each with its options.
    pub fn subscribe(level: Level, id: u16, properties: &[u8], filters: &[(&[u8], u8)]) -> Vec<u8> {
        let mut body = concat(&[&id.to_be_bytes(), &block(level, properties)]);
        for (filter, options) in filters {
            body.extend(text(filter));
            body.push(*options);
        }
        frame(0x82, &body)
    }

    pub fn unsubscribe(level: Level, id: u16, filters: &[&[u8]]) -> Vec<u8> {
        let mut body = concat(&[&id.to_be_bytes(), &block(level, &[])]);
        filters.iter().for_each(|filter| body.extend(text(filter)));
        frame(0xA2, &body)
    }

    /// PUBACK (4), PUBREC (5), PUBREL (6) or PUBCOMP (7), in the short form that all versions
    /// allow.
    pub fn ack(kind: u8, id: u16) -> Vec<u8> {
        let flags = if kind == 6 { 2 } else { 0 };
        frame(kind << 4 | flags, &id.to_be_bytes())
    }

    pub const PINGREQ: [u8; 2] = [0xC0, 0];
    pub const DISCONNECT: [u8; 2] = [0xE0, 0];
}

/// The Will in CONNECT.
#[derive(Clone, Debug)]
pub struct Will {
    pub topic: Vec<u8>,
    pub payload: Vec<u8>,
    pub qos: u8,
    pub retain: bool,
    pub properties: Vec<u8>,
}

impl Will {
    pub fn new(topic: impl AsRef<[u8]>, payload: impl AsRef<[u8]>) -> Self {
        let (topic, payload) = (topic.as_ref().to_vec(), payload.as_ref().to_vec());
        Will { topic, payload, qos: 0, retain: false, properties: Vec::new() }
    }

    pub fn qos(mut self, qos: u8) -> Self {
        self.qos = qos;
        self
    }

    pub fn retain(mut self) -> Self {
        self.retain = true;
        self
    }

    pub fn delay(self, seconds: u32) -> Self {
        self.with(prop::u32(0x18, seconds))
    }

    pub fn with(mut self, property: Vec<u8>) -> Self {
        self.properties.extend(property);
        self
    }
}

/// A CONNECT packet.
#[derive(Clone, Debug)]
pub struct Connect {
    pub level: Level,
    id: Vec<u8>,
    clean: bool,
    keep_alive: u16,
    user: Option<Vec<u8>>,
    password: Option<Vec<u8>>,
    will: Option<Will>,
    properties: Vec<u8>,
}

impl Connect {
    pub fn client_id(&self) -> String {
        String::from_utf8_lossy(&self.id).into_owned()
    }

    /// Clean start (clean session 1), without keep alive.
    pub fn new(level: Level, id: impl AsRef<[u8]>) -> Self {
        Connect {
            level,
            id: id.as_ref().to_vec(),
            clean: true,
            keep_alive: 0,
            user: None,
            password: None,
            will: None,
            properties: Vec::new(),
        }
    }

    pub fn v311(id: impl AsRef<[u8]>) -> Self {
        Connect::new(Level::V311, id)
    }

    pub fn v5(id: impl AsRef<[u8]>) -> Self {
        Connect::new(Level::V5, id)
    }

    /// Resumes the session, and keeps it after the connection: clean session 0, and in MQTT 5 a
    /// Session Expiry Interval of 300 s.
    pub fn persistent(self) -> Self {
        if self.level.is_v5() { self.resume().expiry(300) } else { self.resume() }
    }

    /// Clean start 0 (clean session 0).
    pub fn resume(mut self) -> Self {
        self.clean = false;
        self
    }

    pub fn expiry(self, seconds: u32) -> Self {
        self.with(prop::session_expiry(seconds))
    }

    pub fn keep_alive(mut self, seconds: u16) -> Self {
        self.keep_alive = seconds;
        self
    }

    pub fn user(mut self, user: impl AsRef<[u8]>) -> Self {
        self.user = Some(user.as_ref().to_vec());
        self
    }

    pub fn password(mut self, password: impl AsRef<[u8]>) -> Self {
        self.password = Some(password.as_ref().to_vec());
        self
    }

    pub fn will(mut self, will: Will) -> Self {
        self.will = Some(will);
        self
    }

    pub fn with(mut self, property: Vec<u8>) -> Self {
        self.properties.extend(property);
        self
    }

    pub fn id(&self) -> &[u8] {
        &self.id
    }

    pub fn flags(&self) -> u8 {
        let will = self.will.as_ref();
        let will = will.map_or(0, |will| 4 | will.qos << 3 | u8::from(will.retain) << 5);
        u8::from(self.clean) << 1
            | will
            | u8::from(self.password.is_some()) << 6
            | u8::from(self.user.is_some()) << 7
    }

    pub fn bytes(&self) -> Vec<u8> {
        self.bytes_with(self.flags(), &[])
    }

    /// The packet with these flags instead of the correct ones, and with `surplus` appended.
    pub fn bytes_with(&self, flags: u8, surplus: &[u8]) -> Vec<u8> {
        let mut body = self.level.head();
        body.push(flags);
        body.extend(self.keep_alive.to_be_bytes());
        body.extend(wire::block(self.level, &self.properties));
        body.extend(wire::text(&self.id));
        if let Some(will) = &self.will {
            body.extend(wire::block(self.level, &will.properties));
            body.extend(wire::text(&will.topic));
            body.extend(wire::text(&will.payload));
        }
        for field in [&self.user, &self.password].into_iter().flatten() {
            body.extend(wire::text(field));
        }
        body.extend(surplus);
        wire::frame(0x10, &body)
    }
}

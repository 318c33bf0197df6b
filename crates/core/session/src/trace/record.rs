//! What a connection has noted for a trace, and the description that the reader gets.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_mqtt::ProtocolVersion;
use sluice_mqtt::codec::{self, FieldValue, Peer};
use sluice_telemetry::clock;

/// A trace keeps this much of each packet.
pub(super) const KEPT_BYTES: usize = 4096;
/// An invalid packet shows at most this many of its bytes.
const SHOWN_BYTES: usize = 512;
/// The memory of a record without its bytes.
const RECORD_BYTES: usize = 160;

#[derive(Debug)]
pub(crate) struct Record {
    time_ms: u64,
    /// The number of the connection on this node.
    connection: Option<u64>,
    pub(super) event: Event,
}

#[derive(Debug)]
pub(super) enum Event {
    Opened(String),
    Packet(Packet),
    Closed(String),
    Notice(&'static str),
    Skipped(u64),
}

#[derive(Debug)]
pub(super) struct Packet {
    pub(super) from: Peer,
    pub(super) version: ProtocolVersion,
    /// At least one byte, and at most [`KEPT_BYTES`]. They can contain a password.
    pub(super) start: Box<[u8]>,
    pub(super) size: usize,
    /// The rule that the packet breaks.
    pub(super) error: Option<&'static str>,
}

impl Record {
    pub(super) fn new(connection: Option<u64>, event: Event) -> Self {
        Self { time_ms: clock::wall_ms(), connection, event }
    }

    pub(super) fn memory(&self) -> usize {
        RECORD_BYTES
            + match &self.event {
                Event::Opened(text) | Event::Closed(text) => text.len(),
                Event::Packet(packet) => packet.start.len(),
                Event::Notice(_) | Event::Skipped(_) => 0,
            }
    }

    /// How many entries the reader misses without this record.
    pub(crate) fn weight(&self) -> u64 {
        if let Event::Skipped(count) = self.event { count } else { 1 }
    }

    /// `own_id` is the ID that the client knows.
    pub(crate) fn describe(&self, own_id: &str, with_payloads: bool) -> TraceEntry {
        let entry = match &self.event {
            Event::Opened(text) => TraceEntry::new(TraceEntryKind::Opened, text),
            Event::Closed(text) => TraceEntry::new(TraceEntryKind::Closed, text),
            Event::Notice(text) => TraceEntry::new(TraceEntryKind::Notice, text),
            Event::Skipped(count) => TraceEntry::skipped(*count),
            Event::Packet(packet) => packet.describe(own_id, with_payloads),
        };
        TraceEntry { time: self.time_ms, connection: self.connection, ..entry }
    }
}

impl Packet {
    fn describe(&self, own_id: &str, with_payloads: bool) -> TraceEntry {
        let from = if self.from == Peer::Client { "CLIENT" } else { "BROKER" };
        let entry = TraceEntry {
            from: Some(from.to_owned()),
            packet: Some(codec::packet_name(self.start[0]).to_owned()),
            size: Some(self.size),
            ..TraceEntry::default()
        };
        if let Some(error) = self.error {
            let visible = codec::visible_bytes(&self.start, own_id, with_payloads);
            let visible = &visible[..visible.len().min(SHOWN_BYTES)];
            return TraceEntry {
                error: Some(error.to_owned()),
                bytes: Some(codec::hex(visible)),
                omitted_bytes: Some(self.size - visible.len()),
                ..entry
            };
        }
        let found = codec::describe(&self.start, self.version, with_payloads);
        TraceEntry {
            fields: found.fields.into_iter().map(Field::new).collect(),
            payload: found.payload.map(|payload| STANDARD.encode(payload)),
            payload_size: found.payload_len,
            text: found.is_partial.then(|| "further fields are not shown".to_owned()),
            ..entry
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum TraceEntryKind {
    Started,
    Opened,
    #[default]
    Packet,
    Closed,
    Skipped,
    /// A node takes no part in the trace, or begins to, or packets are withheld.
    Notice,
    Ended,
}

/// One line of a trace, as the REST API sends it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TraceEntry {
    #[serde(rename = "type")]
    kind: TraceEntryKind,
    pub(crate) time: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) connection: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    packet: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<usize>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fields: Vec<Field>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_size: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted_bytes: Option<usize>,
}

impl TraceEntry {
    pub fn new(kind: TraceEntryKind, text: &str) -> Self {
        Self { kind, time: clock::wall_ms(), text: Some(text.to_owned()), ..Self::default() }
    }

    pub(crate) fn skipped(count: u64) -> Self {
        let text = format!("entries skipped: {count} (they came faster than they can be shown)");
        Self { count: Some(count), ..Self::new(TraceEntryKind::Skipped, &text) }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Field {
    name: String,
    /// Null if it is hidden.
    value: Value,
}

impl Field {
    fn new((name, value): (&str, FieldValue)) -> Self {
        let value = match value {
            FieldValue::Number(number) => number.into(),
            FieldValue::Flag(flag) => flag.into(),
            FieldValue::Text(text) => text.into(),
            FieldValue::Hidden => Value::Null,
        };
        Self { name: name.to_owned(), value }
    }
}

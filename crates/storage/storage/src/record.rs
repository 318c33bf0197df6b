//! The format in which messages are stored.
//!
//! A batch contains messages under one header, typically all those of one read from a publisher's
//! socket. The log, the dispatcher and the outboxes can then do their work once per batch. Layout,
//! little endian:
//!
//! ```text
//! batch:   version u8 · reserved u8 · client ID length u16 · session incarnation u64
//!          · epoch u64 · received ms u64 · client ID · message …
//! message: flags u8 · packet ID u16 (0: none) · expiry s u32 (if flagged) · topic length u16
//!          · properties length u32 · payload length u32 · topic · properties · payload
//! ```
//! `properties` are the MQTT 5 properties that are forwarded unchanged and in order: payload
//! format, content type, response topic, correlation data and user properties. They are encoded as
//! in section 2.2.2.2 of the standard. This crate does not parse them.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use sluice_mqtt::{ClientId, PacketId, QoS};
use sluice_telemetry::{clock, running_time};

use crate::codec::FieldReader;
use crate::ids::{Epoch, Incarnation, LogOffset};
use crate::operation::StorageError;

/// The only supported version of the batch format.
pub const BATCH_VERSION: u8 = 1;

/// The size of the fields before the client ID.
const HEADER_BYTES: usize = 28;
/// The largest size of the fields before a message's topic.
const MESSAGE_HEADER_BYTES: usize = 17;
/// Batches of at least this size release their unused capacity.
const MIN_SHRINK_BYTES: usize = 4096;

// The flags of a message.
const QOS: u8 = 0b0000_0011;
const RETAIN: u8 = 0b0000_0100;
const WILL: u8 = 0b0000_1000;
const RELEASE: u8 = 0b0001_0000;
const EXPIRES: u8 = 0b0010_0000;
const UNUSED_FLAGS: u8 = 0b1100_0000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publisher {
    pub client_id: ClientId,
    /// Identifies the session. It is the epoch of the session's first connection.
    pub incarnation: Incarnation,
    /// Identifies the connection, or is [`Epoch::NONE`].
    pub epoch: Epoch,
}

impl Publisher {
    /// Whether `other` is a later connection of the same client. `false` if either has no
    /// connection.
    pub fn is_before(&self, other: &Publisher) -> bool {
        self.client_id == other.client_id && self.epoch.is_before(other.epoch)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    Publish,
    /// A Will. The dispatcher ignores a second Will with the same client and epoch.
    Will,
    /// PUBREL: ends the QoS 2 exchange of its packet ID.
    Release,
}

/// The decoded header of a message.
#[derive(Clone, Copy)]
struct BatchEntry {
    /// The offset of the topic in the batch. Properties and payload follow it.
    topic_at: u32,
    properties_len: u32,
    payload_len: u32,
    expiry_s: u32,
    topic_len: u16,
    packet_id: u16,
    flags: u8,
}

/// An immutable batch of messages: the encoded bytes, and where each message starts in them.
#[derive(Clone)]
pub struct Batch {
    publisher: Arc<Publisher>,
    received_at_ms: u64,
    body: Bytes,
    entries: Box<[BatchEntry]>,
    stored_at: OnceLock<StoredAt>,
}

/// The record of a single node's log that contains the bytes of a batch's messages. Copies of the
/// messages can refer to this record instead of repeating them. It may have been deleted since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredAt {
    pub offset: LogOffset,
    /// The index of each message in that record. `None`: the same as in the batch.
    pub indices: Option<Arc<[u32]>>,
}

impl StoredAt {
    /// The offset of the record, and the index in it, of the batch's message `index`.
    pub fn place(&self, index: usize) -> (LogOffset, u32) {
        (self.offset, self.indices.as_ref().map_or(index as u32, |indices| indices[index]))
    }
}

/// A message that borrows from its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageView<'a> {
    pub kind: MessageKind,
    pub qos: QoS,
    pub retain: bool,
    /// The publisher's packet ID. Set for its QoS 1 and 2 messages, and for PUBRELs.
    pub packet_id: Option<PacketId>,
    /// The Message Expiry Interval in seconds, counted from [`Batch::received_at_ms`].
    pub expiry_s: Option<u32>,
    pub topic: &'a str,
    pub properties: &'a [u8],
    pub payload: &'a [u8],
}

impl MessageView<'_> {
    /// The size of topic, properties and payload.
    pub fn bytes(&self) -> usize {
        self.topic.len() + self.properties.len() + self.payload.len()
    }
}

/// A reference to one message. It keeps the whole batch in memory.
#[derive(Clone)]
pub struct MessageRef {
    batch: Arc<Batch>,
    index: u32,
}

// === impl Batch ===

impl Batch {
    pub fn publisher(&self) -> &Arc<Publisher> {
        &self.publisher
    }

    /// When the batch arrived, by the receiving node's wall clock, as Unix time in milliseconds.
    pub fn received_at_ms(&self) -> u64 {
        self.received_at_ms
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// The encoded batch.
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    pub fn stored_at(&self) -> Option<&StoredAt> {
        self.stored_at.get()
    }

    /// Returns this batch with its location set, or an equal batch if it already has another one.
    #[must_use]
    pub fn with_stored_at(self: Arc<Self>, at: StoredAt) -> Arc<Self> {
        match self.stored_at.set(at) {
            Err(at) if self.stored_at() != Some(&at) => {
                Arc::new(Self { stored_at: at.into(), ..Self::clone(&self) })
            }
            Ok(()) | Err(_) => self,
        }
    }

    /// Combines messages that have the same publisher and time of receipt. If they are a whole
    /// batch, nothing is copied. Returns `None` if there are none.
    pub fn of_messages(messages: &[MessageRef]) -> Option<Arc<Self>> {
        let first = messages.first()?.batch();
        let is_in_place = |(index, message): (usize, &MessageRef)| {
            Arc::ptr_eq(&message.batch, first) && message.index() == index
        };
        let is_whole =
            messages.len() == first.len() && messages.iter().enumerate().all(is_in_place);
        Some(if is_whole { Arc::clone(first) } else { first.copy_of(messages) })
    }

    /// Copies messages into a new batch that has the header of this one.
    fn copy_of(&self, messages: &[MessageRef]) -> Arc<Self> {
        let bytes = messages.iter().map(|message| message.batch.message_bytes(message.index()));
        let publisher = Arc::clone(&self.publisher);
        let mut builder = BatchBuilder::with_capacity(publisher, self.received_at_ms, bytes.sum());
        messages.iter().for_each(|message| builder.push(&message.view()));
        let batch = builder.finish();
        let Some(&StoredAt { offset, .. }) = self.stored_at() else { return batch };
        let index = |message: &MessageRef| {
            message.stored_at().filter(|place| place.0 == offset).map(|place| place.1)
        };
        match messages.iter().map(index).collect() {
            Some(indices) => batch.with_stored_at(StoredAt { offset, indices: Some(indices) }),
            None => batch,
        }
    }

    /// The header, and the encoded messages in this range. Together, they form a valid batch.
    pub fn encoded_parts(&self, messages: Range<usize>) -> [&[u8]; 2] {
        let header_bytes = HEADER_BYTES + self.publisher.client_id.as_str().len();
        let end_of =
            |index: usize| self.entries[index].topic_at as usize + self.message_bytes(index);
        let start_of = |index: usize| index.checked_sub(1).map_or(header_bytes, end_of);
        [&self.body[..header_bytes], &self.body[start_of(messages.start)..start_of(messages.end)]]
    }

    #[inline]
    pub fn view(&self, index: usize) -> MessageView<'_> {
        let entry = &self.entries[index];
        let properties_at = entry.topic_at as usize + usize::from(entry.topic_len);
        let payload_at = properties_at + entry.properties_len as usize;
        let topic = &self.body[entry.topic_at as usize..properties_at];
        #[expect(unsafe_code, reason = "validating the topic again slows a flood by a twentieth")]
        // SAFETY: `BatchBuilder::push` has copied exactly this range from a `str`, or
        // `BatchEntry::read` has validated it, and the body never changes.
        let topic = unsafe { std::str::from_utf8_unchecked(topic) };
        MessageView {
            kind: entry.kind(),
            qos: QoS::from_bits(entry.flags & QOS).unwrap_or(QoS::ExactlyOnce),
            retain: entry.flags & RETAIN != 0,
            packet_id: PacketId::new(entry.packet_id),
            expiry_s: (entry.flags & EXPIRES != 0).then_some(entry.expiry_s),
            topic,
            properties: &self.body[properties_at..payload_at],
            payload: &self.body[payload_at..payload_at + entry.payload_len as usize],
        }
    }

    #[inline]
    pub fn kind(&self, index: usize) -> MessageKind {
        self.entries[index].kind()
    }

    /// The size of topic, properties and payload.
    #[inline]
    pub fn message_bytes(&self, index: usize) -> usize {
        let entry = &self.entries[index];
        usize::from(entry.topic_len) + entry.properties_len as usize + entry.payload_len as usize
    }

    /// Whether messages of this total size are less than a quarter of the batch. A reference to a
    /// message keeps the whole batch in memory, so code that holds such messages for a long time
    /// copies them with [`MessageRef::detached`]. The header with the client ID does not count,
    /// because each copy repeats it.
    pub fn is_much_larger_than(&self, message_bytes: usize) -> bool {
        let header_bytes = HEADER_BYTES + self.publisher.client_id.as_str().len();
        message_bytes * 4 + header_bytes < self.body.len()
    }

    /// The payload as a slice of the batch, without a copy.
    pub fn payload(&self, index: usize) -> Bytes {
        let entry = &self.entries[index];
        let offset =
            entry.topic_at as usize + usize::from(entry.topic_len) + entry.properties_len as usize;
        self.body.slice(offset..offset + entry.payload_len as usize)
    }

    /// How much memory to count for a reference to the payload: the payload's share of the batch,
    /// including the overhead of the allocator.
    pub fn payload_memory(&self, index: usize) -> usize {
        let payload = self.entries[index].payload_len as usize;
        let entry_bytes = std::mem::size_of_val(&*self.entries);
        payload * (allocated(self.body.len()) + entry_bytes) / self.body.len().max(1)
    }

    /// Memory used by the whole batch.
    pub fn memory(&self) -> usize {
        let publisher = size_of::<Publisher>() + self.publisher.client_id.as_str().len();
        let entry_bytes = std::mem::size_of_val(&*self.entries);
        size_of::<Self>() + publisher + allocated(self.body.len()) + allocated(entry_bytes)
    }

    pub fn views(&self) -> impl Iterator<Item = MessageView<'_>> {
        (0..self.len()).map(|index| self.view(index))
    }

    /// When the message expires (MQTT-3.3.2-5), as Unix time in milliseconds.
    #[inline]
    pub fn expires_at_ms(&self, index: usize) -> Option<u64> {
        let entry = &self.entries[index];
        let expires = entry.flags & EXPIRES != 0;
        expires.then(|| self.received_at_ms.saturating_add(u64::from(entry.expiry_s) * 1000))
    }

    pub fn parse(body: Bytes) -> Result<Self, StorageError> {
        let mut reader = FieldReader::open("batch", &body, BATCH_VERSION)?;
        let _reserved = reader.u8()?;
        let id_len = reader.u16()?;
        let incarnation = Incarnation::new(reader.u64()?);
        let epoch = Epoch::new(reader.u64()?);
        let received_at_ms = reader.u64()?;
        let client_id = ClientId::new(read_text(&mut reader, id_len)?);
        let mut entries = Vec::new();
        while !reader.is_empty() {
            entries.push(BatchEntry::read(&mut reader, body.len())?);
        }
        let publisher = Arc::new(Publisher { client_id, incarnation, epoch });
        let entries = entries.into_boxed_slice();
        Ok(Self { publisher, received_at_ms, body, entries, stored_at: OnceLock::new() })
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch({}, {} messages)", self.publisher.client_id, self.len())
    }
}

impl BatchEntry {
    fn kind(&self) -> MessageKind {
        if self.flags & RELEASE != 0 {
            MessageKind::Release
        } else if self.flags & WILL != 0 {
            MessageKind::Will
        } else {
            MessageKind::Publish
        }
    }
}

/// An estimate of the memory that an allocation uses. Allocators round sizes up; this assumes four
/// size classes between two powers of two, and one more page for large allocations.
fn allocated(bytes: usize) -> usize {
    const LARGE: usize = 16 * 1024;
    const PAGE: usize = 4096;
    const SMALLEST: usize = 128;
    let below = bytes.max(SMALLEST) - 1;
    let step = 1 << (below.ilog2() - 2);
    let rounded = below / step * step + step;
    if rounded < LARGE { rounded } else { rounded + PAGE }
}

// === impl MessageRef ===

impl MessageRef {
    pub fn new(batch: Arc<Batch>, index: usize) -> Self {
        Self { batch, index: index as u32 }
    }

    pub fn batch(&self) -> &Arc<Batch> {
        &self.batch
    }

    pub fn index(&self) -> usize {
        self.index as usize
    }

    pub fn view(&self) -> MessageView<'_> {
        self.batch.view(self.index())
    }

    pub fn expires_at_ms(&self) -> Option<u64> {
        self.batch.expires_at_ms(self.index())
    }

    /// Whether a queued copy with this expiry time has expired. The message's own expiry follows the
    /// wall clock, and the time to live of a queue follows the running time.
    pub fn has_expired(&self, expires_at_ms: Option<u64>) -> bool {
        let Some(at_ms) = expires_at_ms.filter(|at_ms| *at_ms <= clock::wall_ms()) else {
            return false;
        };
        let lifetime_ms = at_ms.saturating_sub(self.batch.received_at_ms);
        self.expires_at_ms().is_some() || at_ms <= running_time::expiry_ms(lifetime_ms)
    }

    /// See [`StoredAt::place`].
    pub fn stored_at(&self) -> Option<(LogOffset, u32)> {
        self.batch.stored_at().map(|at| at.place(self.index()))
    }

    /// Copies the message into a batch of its own, so that it does not keep a larger one in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self { batch: self.batch.copy_of(std::slice::from_ref(self)), index: 0 }
    }
}

impl fmt::Debug for MessageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MessageRef({}[{}])", self.batch.publisher.client_id, self.index)
    }
}

// === impl BatchBuilder ===

/// Encodes messages directly into the bytes that are written to the log.
pub struct BatchBuilder {
    publisher: Arc<Publisher>,
    received_at_ms: u64,
    body: Vec<u8>,
    entries: Vec<BatchEntry>,
}

impl BatchBuilder {
    pub fn new(publisher: Arc<Publisher>, received_at_ms: u64) -> Self {
        Self::with_capacity(publisher, received_at_ms, 0)
    }

    /// Like [`Self::new`], but reserves space for one message whose topic, properties and payload
    /// total `message_bytes`.
    pub fn with_capacity(
        publisher: Arc<Publisher>,
        received_at_ms: u64,
        message_bytes: usize,
    ) -> Self {
        let id = publisher.client_id.as_str().as_bytes();
        let mut body =
            Vec::with_capacity(HEADER_BYTES + id.len() + MESSAGE_HEADER_BYTES + message_bytes);
        body.extend_from_slice(&[BATCH_VERSION, 0]);
        body.extend_from_slice(&(id.len() as u16).to_le_bytes());
        body.extend_from_slice(&publisher.incarnation.get().to_le_bytes());
        body.extend_from_slice(&publisher.epoch.get().to_le_bytes());
        body.extend_from_slice(&received_at_ms.to_le_bytes());
        body.extend_from_slice(id);
        // Most batches have one message. With more capacity, `finish` would have to reallocate.
        Self { publisher, received_at_ms, body, entries: Vec::with_capacity(1) }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// The encoded size so far.
    pub fn bytes(&self) -> usize {
        self.body.len()
    }

    /// Reserves capacity for further messages.
    pub fn reserve(&mut self, bytes: usize, messages: usize) {
        self.body.reserve(bytes);
        self.entries.reserve(messages);
    }

    pub fn push(&mut self, message: &MessageView<'_>) {
        let mut flags = message.qos.bits();
        flags |= if message.retain { RETAIN } else { 0 };
        flags |= match message.kind {
            MessageKind::Publish => 0,
            MessageKind::Will => WILL,
            MessageKind::Release => RELEASE,
        };
        flags |= if message.expiry_s.is_some() { EXPIRES } else { 0 };
        let packet_id = message.packet_id.map_or(0, PacketId::get);
        let topic_len = u16::try_from(message.topic.len()).expect("topics are validated");
        let properties_len = message.properties.len();
        self.body.reserve(MESSAGE_HEADER_BYTES + message.bytes());
        self.body.push(flags);
        self.body.extend_from_slice(&packet_id.to_le_bytes());
        if let Some(expiry_s) = message.expiry_s {
            self.body.extend_from_slice(&expiry_s.to_le_bytes());
        }
        self.body.extend_from_slice(&topic_len.to_le_bytes());
        self.body.extend_from_slice(&(properties_len as u32).to_le_bytes());
        self.body.extend_from_slice(&(message.payload.len() as u32).to_le_bytes());
        self.entries.push(BatchEntry {
            topic_at: u32::try_from(self.body.len()).expect("batches are far below 4 GiB"),
            properties_len: properties_len as u32,
            payload_len: message.payload.len() as u32,
            expiry_s: message.expiry_s.unwrap_or_default(),
            topic_len,
            packet_id,
            flags,
        });
        self.body.extend_from_slice(message.topic.as_bytes());
        self.body.extend_from_slice(message.properties);
        self.body.extend_from_slice(message.payload);
    }

    /// Adds a PUBREL for `packet_id`.
    pub fn push_release(&mut self, packet_id: PacketId) {
        self.push(&MessageView {
            kind: MessageKind::Release,
            qos: QoS::ExactlyOnce,
            retain: false,
            packet_id: Some(packet_id),
            expiry_s: None,
            topic: "",
            properties: &[],
            payload: &[],
        });
    }

    pub fn finish(mut self) -> Arc<Batch> {
        // Queues and slow clients can keep the batch for a long time, so its unused capacity is
        // freed. Only large batches are shrunk: they shrink in place, whereas a small one would be
        // copied.
        if self.body.len() >= MIN_SHRINK_BYTES {
            self.body.shrink_to_fit();
        }
        Arc::new(Batch {
            publisher: self.publisher,
            received_at_ms: self.received_at_ms,
            body: Bytes::from(self.body),
            entries: self.entries.into_boxed_slice(),
            stored_at: OnceLock::new(),
        })
    }
}

impl fmt::Debug for BatchBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BatchBuilder({}, {} messages)", self.publisher.client_id, self.entries.len())
    }
}

// === reading ===

impl BatchEntry {
    /// `batch_len` is the size of the whole batch.
    fn read(reader: &mut FieldReader<'_>, batch_len: usize) -> Result<Self, StorageError> {
        let flags = reader.u8()?;
        if flags & QOS == QOS || flags & UNUSED_FLAGS != 0 {
            return Err(reader.damaged(&format!("unknown message flags {flags:#04x}")));
        }
        let packet_id = reader.u16()?;
        let expiry_s = if flags & EXPIRES != 0 { reader.u32()? } else { 0 };
        let topic_len = reader.u16()?;
        let properties_len = reader.u32()?;
        let payload_len = reader.u32()?;
        let topic_at = u32::try_from(batch_len - reader.len())
            .map_err(|_| reader.damaged("the batch is too large"))?;
        read_text(reader, topic_len)?;
        reader.take(properties_len as usize)?;
        reader.take(payload_len as usize)?;
        Ok(Self { topic_at, properties_len, payload_len, expiry_s, topic_len, packet_id, flags })
    }
}

fn read_text<'a>(reader: &mut FieldReader<'a>, len: u16) -> Result<&'a str, StorageError> {
    let taken = reader.take(usize::from(len))?;
    std::str::from_utf8(taken).map_err(|_| reader.damaged("a string is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> BatchBuilder {
        let client_id = ClientId::new("a{b}");
        let publisher = Arc::new(Publisher {
            client_id,
            incarnation: Incarnation::new(7),
            epoch: Epoch::new(9),
        });
        let mut builder = BatchBuilder::new(publisher, 1_000);
        builder.push(&MessageView {
            kind: MessageKind::Publish,
            qos: QoS::ExactlyOnce,
            retain: true,
            packet_id: PacketId::new(5),
            expiry_s: Some(10),
            topic: "t/x",
            properties: &[1, 1],
            payload: b"hello",
        });
        builder.push_release(PacketId::MAX);
        builder
    }

    #[test]
    fn batches_are_decoded_as_they_were_encoded() {
        let batch = sample().finish();
        let parsed = Batch::parse(batch.body().clone()).expect("parses");
        assert_eq!(parsed.publisher(), batch.publisher());
        assert_eq!(parsed.received_at_ms(), 1_000);
        assert!(parsed.views().eq(batch.views()));
        assert_eq!(parsed.expires_at_ms(0), Some(11_000));
        assert_eq!(parsed.view(1).kind, MessageKind::Release);
        let message = MessageRef::new(Arc::new(parsed), 0);
        assert_eq!(message.detached().view(), message.view());
    }

    /// A detached copy repeats the header, so it would use more memory instead of less.
    #[test]
    fn a_long_client_id_does_not_make_a_batch_much_larger_than_its_messages() {
        let client_id = ClientId::new(&"i".repeat(1024));
        let publisher = Arc::new(Publisher {
            client_id,
            incarnation: Incarnation::new(7),
            epoch: Epoch::new(9),
        });
        for (count, expected) in [(2, false), (4, true)] {
            let mut builder = BatchBuilder::new(Arc::clone(&publisher), 1_000);
            for _ in 0..count {
                builder.push(&MessageView { payload: &[0; 100], ..sample().finish().view(0) });
            }
            let batch = builder.finish();
            assert_eq!(batch.is_much_larger_than(batch.message_bytes(0)), expected, "{count}");
        }
    }

    /// OUT-1: the memory counted for payloads matches what they really use.
    #[test]
    fn payloads_share_the_memory_of_their_batch() {
        for (bytes, expected) in [(1, 128), (129, 160), (8300, 10_240), (16_384, 20_480)] {
            assert_eq!(allocated(bytes), expected, "{bytes}");
        }
        assert_eq!((allocated(20_481), allocated(65_537)), (28_672, 86_016));
        let mut builder = sample();
        let payload = vec![0; 9000];
        (0..3).for_each(|n| {
            builder.push(&MessageView { payload: &payload[n..], ..sample().finish().view(0) });
        });
        let batch = builder.finish();
        let parts: usize = (0..batch.len()).map(|index| batch.payload_memory(index)).sum();
        let body_memory = allocated(batch.body.len());
        // The sum of the shares is more than the size of the three large payloads, but at most the
        // memory of the body and the five entries.
        assert!(
            parts > 27_000 && parts <= body_memory + 5 * size_of::<BatchEntry>(),
            "{parts} of {body_memory}"
        );
    }

    #[test]
    fn truncated_batches_and_unknown_versions_are_rejected() {
        let body = sample().finish().body().clone();
        for len in 0..body.len() {
            let parsed = Batch::parse(body.slice(..len));
            let ends_between_messages = parsed.as_ref().is_ok_and(|batch| batch.len() < 2);
            assert!(parsed.is_err() || ends_between_messages, "cut at {len} of {}", body.len());
        }
        let mut other = body.to_vec();
        other[0] = 2;
        assert!(Batch::parse(Bytes::from(other)).is_err());
    }
}

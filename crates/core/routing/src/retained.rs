//! The retained messages in memory. They are updated from the rows of `Table::Retained` in the log.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use sluice_limits::{Adjustable, DataLimit, Growth, SharedResource, Shares, Tally};
use sluice_mqtt::ClientId;
use sluice_mqtt::mount::{Mount, tenant_of_client};
use sluice_storage::{
    LogOffset, MessageRef, MessageView, Position, Row, StorageError, Table, TableObserver,
    retained_message,
};
use sluice_telemetry::{Direction, DropReason, clock, metrics, record_dropped};
use sluice_topic_index::{Retained, RetainedCursor};
use tokio::time::Instant;

/// How many messages are read per lock acquisition. Limited so that writers do not have to wait for
/// long.
const PAGE: usize = 256;
/// How many expired messages are collected per lock acquisition.
const EXPIRE_PAGE: usize = 1024;

/// All retained messages. A message that would exceed the configured limits is refused with reason
/// code 0x97 (Quota exceeded).
#[derive(Debug)]
pub struct RetainedTable {
    messages: RwLock<Retained<EncodedMessage>>,
    pending: Mutex<PendingRetained>,
    publishers: Mutex<Publishers>,
    tenants: TenantUsage,
    /// Orders appends to the log. See [`Self::with_shared_order_lock`] and
    /// [`Self::with_exclusive_order_lock`].
    log_order: RwLock<()>,
    max_count: Adjustable<Option<DataLimit>>,
    max_bytes: Adjustable<Option<DataLimit>>,
}

/// An encoded message. It is decoded when it is read, because a decoded one needs almost twice the
/// memory.
#[derive(Clone, Debug)]
struct EncodedMessage {
    bytes: Arc<[u8]>,
    /// The position of its row. In a cluster: the control position at which it was matched.
    position: LogOffset,
}

fn decode(value: &EncodedMessage) -> Result<MessageRef, StorageError> {
    retained_message(&Bytes::from_owner(Arc::clone(&value.bytes)))
}

/// Whose part of a [`DataLimit`] a client uses. All clients of a tenant share one, because a tenant
/// can have any number of client IDs.
pub(crate) fn limit_holder(client: &ClientId) -> ClientId {
    let mount = Mount::of_client(client.as_str());
    if mount.is_root() { client.clone() } else { mount.client_id("") }
}

/// The number and size of each publisher's retained messages, keyed by a hash of its
/// [`limit_holder`].
#[derive(Debug)]
struct Publishers(HashMap<u64, RetainedUsage, ahash::RandomState>, TenantUsage);

/// The stored and pending messages of each tenant.
#[derive(Clone, Debug)]
struct TenantUsage {
    tally: Arc<Tally>,
    count: Arc<Shares>,
    bytes: Arc<Shares>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RetainedUsage {
    count: u64,
    bytes: u64,
}

impl RetainedUsage {
    fn of(message: &MessageRef) -> Self {
        let view = message.view();
        let bytes = view.topic.len() + view.properties.len() + view.payload.len();
        Self { count: 1, bytes: bytes as u64 }
    }

    fn plus(self, other: Self) -> Self {
        Self { count: self.count + other.count, bytes: self.bytes + other.bytes }
    }

    fn minus(self, other: Self) -> Self {
        Self { count: self.count - other.count, bytes: self.bytes - other.bytes }
    }
}

impl Publishers {
    fn hash(&self, client_id: &ClientId) -> u64 {
        self.0.hasher().hash_one(limit_holder(client_id))
    }

    fn usage(&self, client_id: &ClientId) -> RetainedUsage {
        self.0.get(&self.hash(client_id)).copied().unwrap_or_default()
    }

    fn add(&mut self, message: &MessageRef) {
        let publisher = &message.batch().publisher().client_id;
        self.replace(publisher, RetainedUsage::default(), RetainedUsage::of(message));
    }

    fn remove(&mut self, value: &EncodedMessage) {
        let Ok(message) = decode(value) else { return };
        let publisher = &message.batch().publisher().client_id;
        self.replace(publisher, RetainedUsage::of(&message), RetainedUsage::default());
    }

    /// Subtracts `old` from a publisher's usage, and adds `new`.
    fn replace(&mut self, client_id: &ClientId, old: RetainedUsage, new: RetainedUsage) {
        self.1.tally.add(client_id, new.count);
        self.1.tally.remove(client_id, old.count);
        self.1.count.replace(client_id, old.count, new.count);
        self.1.bytes.replace(client_id, old.bytes, new.bytes);
        let publisher = self.hash(client_id);
        let usage = self.0.entry(publisher).or_default();
        *usage = usage.plus(new).minus(old);
        if *usage == RetainedUsage::default() {
            self.0.remove(&publisher);
        }
    }
}

/// The messages that were admitted, but are not in the table yet. They already count towards the
/// limits. Their number cannot exceed the number of messages that publishers may have in flight.
#[derive(Debug)]
struct PendingRetained {
    topics: HashMap<Box<str>, PendingTopic, ahash::RandomState>,
    /// How much the table will grow when these messages are stored, in total and by publisher.
    growth: RetainedUsage,
    publishers: Publishers,
}

#[derive(Debug)]
struct PendingTopic {
    /// The number of pending messages for this topic.
    count: u32,
    /// The size of the largest pending message. Sizes are not added up, because each message
    /// replaces the previous one.
    max_bytes: u64,
    growth: RetainedUsage,
    /// The publisher of the first pending message. `growth` counts towards its limits.
    publisher: ClientId,
    /// The publisher of the last pending message, if that is another one.
    last_publisher: Option<ClientId>,
}

impl PendingRetained {
    /// `stored_bytes` is the size of the topic's message in the table.
    fn add(&mut self, publisher: &ClientId, topic: &str, bytes: u64, stored_bytes: Option<u64>) {
        if !self.topics.contains_key(topic) {
            let (growth, publisher) = (RetainedUsage::default(), publisher.clone());
            let first =
                PendingTopic { count: 0, max_bytes: 0, growth, publisher, last_publisher: None };
            self.topics.insert(topic.into(), first);
        }
        let Some(pending) = self.topics.get_mut(topic) else { return };
        pending.count += 1;
        pending.last_publisher = (pending.publisher != *publisher).then(|| publisher.clone());
        pending.max_bytes = pending.max_bytes.max(bytes);
        self.update_growth(topic, stored_bytes);
    }

    /// Removes a pending message once it is stored, or known not to be stored.
    fn remove(&mut self, topic: &str, stored_bytes: Option<u64>) {
        let Some(pending) = self.topics.get_mut(topic) else { return };
        pending.count -= 1;
        if pending.count > 0 {
            return self.update_growth(topic, stored_bytes);
        }
        self.growth = self.growth.minus(pending.growth);
        self.publishers.replace(&pending.publisher, pending.growth, RetainedUsage::default());
        self.topics.remove(topic);
    }

    /// `stored_bytes` is the size of the topic's message in the table.
    fn update_growth(&mut self, topic: &str, stored_bytes: Option<u64>) {
        let Some(pending) = self.topics.get_mut(topic) else { return };
        let growth = RetainedUsage {
            count: stored_bytes.is_none().into(),
            bytes: pending.max_bytes.saturating_sub(stored_bytes.unwrap_or(0)),
        };
        self.growth = self.growth.plus(growth).minus(pending.growth);
        self.publishers.replace(&pending.publisher, pending.growth, growth);
        pending.growth = growth;
    }

    fn max_bytes(&self, topic: &str) -> Option<u64> {
        self.topics.get(topic).map(|pending| pending.max_bytes)
    }
}

impl RetainedTable {
    pub fn new(max_count: Option<DataLimit>, max_bytes: Option<DataLimit>) -> Self {
        let tenants = TenantUsage {
            tally: Arc::default(),
            count: Shares::new(SharedResource::RetainedMessages),
            bytes: Shares::new(SharedResource::RetainedBytes),
        };
        let publishers = || Publishers(HashMap::default(), tenants.clone());
        let (topics, growth) = Default::default();
        Self {
            messages: RwLock::new(Retained::new()),
            pending: Mutex::new(PendingRetained { topics, growth, publishers: publishers() }),
            publishers: Mutex::new(publishers()),
            tenants,
            log_order: RwLock::default(),
            max_count: max_count.into(),
            max_bytes: max_bytes.into(),
        }
    }

    /// Counts the messages by publisher, including those that are being stored.
    pub fn tally(&self) -> &Arc<Tally> {
        &self.tenants.tally
    }

    pub fn count_shares(&self) -> &Arc<Shares> {
        &self.tenants.count
    }

    pub fn byte_shares(&self) -> &Arc<Shares> {
        &self.tenants.bytes
    }

    /// Stored messages remain, even if they exceed the new limits.
    pub fn set_limits(&self, max_count: Option<DataLimit>, max_bytes: Option<DataLimit>) {
        self.max_count.set(max_count);
        self.max_bytes.set(max_bytes);
    }

    /// Whether the limits allow a message. If so, this reserves any space that it needs, and the
    /// caller must either store it or call [`Self::release`].
    #[inline]
    pub fn reserve(&self, publisher: &ClientId, message: &MessageView<'_>) -> bool {
        let bytes = message.payload.len() + message.properties.len();
        !needs_space(message) || self.admit(publisher, message.topic, bytes)
    }

    /// Like [`Self::reserve`], if no publisher can be told of a refusal: it counts as a drop.
    pub fn reserve_or_count_drop(&self, publisher: &ClientId, message: &MessageView<'_>) -> bool {
        let fits = self.reserve(publisher, message);
        if !fits {
            let reason = DropReason::QuotaExceeded;
            record_dropped(reason, Direction::Inbound, publisher.as_str(), message.topic, 1);
        }
        fits
    }

    /// Undoes [`Self::reserve`] for a message that was not stored.
    pub fn release(&self, message: &MessageView<'_>) {
        if needs_space(message) {
            self.abandon(message.topic);
        }
    }

    /// `bytes` is the size of the payload and the properties.
    fn admit(&self, publisher: &ClientId, topic: &str, bytes: usize) -> bool {
        let messages = self.messages.read();
        let mut pending = self.pending.lock();
        let stored_bytes = messages.bytes_of(topic);
        // The size already counted for this topic. A message that is not larger is always accepted.
        let counted = stored_bytes.max(pending.max_bytes(topic));
        let publisher_usage =
            self.publishers.lock().usage(publisher).plus(pending.publishers.usage(publisher));
        let count = messages.len() as u64 + pending.growth.count;
        // An explicit limit lets one client use all of it, but a tenant must leave room for others.
        let part = |max: DataLimit| match tenant_of_client(publisher.as_str()) {
            Some(_) => max.per_client.min(max.total.div_ceil(2)),
            None => max.per_client,
        };
        let is_full = |max: DataLimit| {
            count >= max.total
                || publisher_usage.count >= part(max)
                || !self.tenants.count.admits(publisher, 1, max.total, Growth::New)
        };
        if counted.is_none() && self.max_count.get().is_some_and(is_full) {
            return false;
        }
        let bytes = (topic.len() + bytes) as u64;
        let added = bytes.saturating_sub(counted.unwrap_or(0));
        let total = messages.bytes() + pending.growth.bytes + added;
        let growth = if counted.is_some() { Growth::OfExisting } else { Growth::New };
        let exceeds_limit = |max: DataLimit| {
            total > max.total
                || publisher_usage.bytes + added > part(max)
                || !self.tenants.bytes.admits(publisher, added, max.total, growth)
        };
        if added > 0 && self.max_bytes.get().is_some_and(exceeds_limit) {
            return false;
        }
        if counted.is_none() && !self.tenants.tally.admits(publisher) {
            return false;
        }
        pending.add(publisher, topic, bytes, stored_bytes);
        true
    }

    fn abandon(&self, topic: &str) {
        let messages = self.messages.read();
        self.pending.lock().remove(topic, messages.bytes_of(topic));
    }

    /// Runs `append`, which writes a retained PUBLISH and then its row in the table. Nothing that
    /// is written through [`Self::with_exclusive_order_lock`] comes between the two in the log.
    pub fn with_shared_order_lock<T>(&self, append: impl FnOnce() -> T) -> T {
        let _order = self.log_order.read();
        append()
    }

    /// Runs `append`, which writes records that must not come between a retained PUBLISH and its
    /// row: subscriptions, copies of retained messages, and deletions. So if a retained PUBLISH
    /// precedes such a record in the log, its row also precedes that record.
    pub fn with_exclusive_order_lock<T>(&self, append: impl FnOnce() -> T) -> T {
        let _order = self.log_order.write();
        append()
    }

    /// Decodes the value of a stored row, and adds the message to the table.
    pub fn load(&self, value: &[u8]) -> Result<(), StorageError> {
        let value = EncodedMessage { bytes: value.into(), position: LogOffset::ZERO };
        let message = decode(&value)?;
        self.insert(value, &message);
        Ok(())
    }

    /// Adds `value`, which encodes `message`, and releases the space that [`Self::admit`] may have
    /// reserved for it.
    fn insert(&self, value: EncodedMessage, message: &MessageRef) {
        let view = message.view();
        let bytes = (view.payload.len() + view.properties.len()) as u64;
        let mut messages = self.messages.write();
        let old = messages.set(view.topic, value, bytes, message.expires_at_ms());
        self.pending.lock().remove(view.topic, messages.bytes_of(view.topic));
        let mut publishers = self.publishers.lock();
        publishers.add(message);
        if let Some(old) = old {
            publishers.remove(&old);
        }
        update_metrics(&messages);
    }

    fn remove(&self, topic: &str) {
        let mut messages = self.messages.write();
        if let Some(old) = messages.remove(topic) {
            self.publishers.lock().remove(&old);
            self.pending.lock().update_growth(topic, None);
        }
        update_metrics(&messages);
    }

    /// Returns the retained message of a topic.
    pub fn get(&self, topic: &str) -> Option<MessageRef> {
        let value = self.messages.read().get(topic, clock::wall_ms()).cloned()?;
        decode(&value).ok()
    }

    /// The publisher of the last message for this topic that is admitted, but not in the table yet.
    pub fn pending_publisher(&self, topic: &str) -> Option<ClientId> {
        let pending = self.pending.lock();
        let topic = pending.topics.get(topic)?;
        Some(topic.last_publisher.as_ref().unwrap_or(&topic.publisher).clone())
    }

    /// Like [`Self::get`], but also returns an expired message until its deletion is applied.
    pub fn get_including_expired(&self, topic: &str) -> Option<MessageRef> {
        self.get_before(topic, LogOffset::MAX)
    }

    /// Like [`Self::get_including_expired`], but only if the message precedes a subscription that
    /// began at `since`.
    pub fn get_before(&self, topic: &str, since: LogOffset) -> Option<MessageRef> {
        let value = self.messages.read().get(topic, 0).cloned();
        decode(&value.filter(|value| value.position < since)?).ok()
    }

    /// Returns one page of the messages that match a non-shared filter, and where the next page
    /// begins. Without a filter, all messages match.
    pub fn page(
        &self,
        filter: Option<&str>,
        from: Option<&RetainedCursor>,
    ) -> (Vec<MessageRef>, Option<RetainedCursor>) {
        self.page_before(filter, from, LogOffset::MAX)
    }

    /// Like [`Self::page`], but only the messages that precede a subscription that began at
    /// `since`. The subscription receives later ones live.
    pub fn page_before(
        &self,
        filter: Option<&str>,
        from: Option<&RetainedCursor>,
        since: LogOffset,
    ) -> (Vec<MessageRef>, Option<RetainedCursor>) {
        let started = Instant::now();
        let mut values = Vec::new();
        let messages = self.messages.read();
        let visit = |_: &str, value: &EncodedMessage| {
            if value.position < since {
                values.push(value.clone());
            }
        };
        let next = match filter {
            Some(filter) => messages.page(filter, from, PAGE, clock::wall_ms(), visit),
            None => messages.page_of_all(from, PAGE, clock::wall_ms(), visit),
        };
        drop(messages);
        // Decoding cannot fail, because each message was decoded before it was inserted.
        let page = values.iter().filter_map(|value| decode(value).ok()).collect();
        metrics::RETAINED_LOOKUP.observe(started.elapsed());
        (page, next)
    }

    /// Runs `append`, which writes [`Self::next_expiry_rows`] to the log. Returns whether there
    /// were any. Waiting publishers get the order lock before the next call does.
    pub fn expire_page(&self, append: impl FnOnce(Vec<Row>)) -> bool {
        let order = self.log_order.write();
        let rows = self.next_expiry_rows();
        let has_expired = !rows.is_empty();
        if has_expired {
            append(rows);
        }
        RwLockWriteGuard::unlock_fair(order);
        has_expired
    }

    /// Returns the rows that delete the next `EXPIRE_PAGE` expired messages. The messages stay in
    /// memory until the rows are applied, so that the dispatcher sees the same table in a replay.
    /// Each row is returned only once.
    ///
    /// A single node must use [`Self::expire_page`], which holds the order lock. An expired message
    /// is kept while a new message for its topic is pending. Otherwise, the deletion would follow
    /// the new message in the log, and delete it as well.
    pub fn next_expiry_rows(&self) -> Vec<Row> {
        let mut messages = self.messages.write();
        let pending = self.pending.lock();
        let keep = |topic: &str| pending.topics.contains_key(topic);
        let expired = messages.next_expired(clock::wall_ms(), EXPIRE_PAGE, keep);
        drop(pending);
        RwLockWriteGuard::unlock_fair(messages);
        let row = |topic: String| Row {
            table: Table::Retained,
            key: Bytes::from(topic.into_bytes()),
            value: None,
        };
        expired.into_iter().map(row).collect()
    }
}

fn update_metrics(messages: &Retained<EncodedMessage>) {
    metrics::RETAINED_MESSAGES.set(messages.len() as i64);
    metrics::RETAINED_BYTES.set(messages.bytes() as i64);
    metrics::RETAIN_TRIE_SIZE.set(messages.len() as i64);
}

impl TableObserver for RetainedTable {
    fn apply(&self, position: Position, row: &Row) {
        let Some(value) = &row.value else {
            if let Ok(topic) = std::str::from_utf8(&row.key) {
                self.remove(topic);
            }
            return;
        };
        let value = EncodedMessage { bytes: value[..].into(), position: position.offset };
        match decode(&value) {
            Ok(message) if message.view().payload.is_empty() => self.remove(message.view().topic),
            Ok(message) => self.insert(value, &message),
            Err(error) => {
                tracing::error!(%error, "skipping a retained message that cannot be decoded");
            }
        }
    }

    /// Ignores a message if the topic's current message is from a later connection of the same
    /// client. A row without a value always takes effect, because it does not name the publisher.
    fn accept(&self, position: Position, row: &Row) -> bool {
        let Some(Ok(message)) = row.value.as_ref().map(retained_message) else {
            self.apply(position, row);
            return true;
        };
        let topic = message.view().topic;
        let publisher = message.batch().publisher();
        let is_later = |known: &EncodedMessage| {
            decode(known).is_ok_and(|known| publisher.is_before(known.batch().publisher()))
        };
        // Time 0 makes the lookup include expired messages, which a late message must not replace
        // either.
        let is_late = self.messages.read().get(topic, 0).is_some_and(is_later);
        match is_late {
            // A deletion has not reserved any space.
            true if message.view().payload.is_empty() => {}
            true => self.abandon(topic),
            false => self.apply(position, row),
        }
        !is_late
    }
}

/// A retained message without a payload is a deletion.
#[inline]
fn needs_space(message: &MessageView<'_>) -> bool {
    message.retain && !message.payload.is_empty()
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::QoS;
    use sluice_storage::{
        Batch, BatchBuilder, Epoch, MessageKind, MessageView, Publisher, retained_row,
        retained_row_with_publisher,
    };

    use super::*;
    use crate::test_support::FIRST;

    fn batch(
        kind: MessageKind,
        client: &str,
        epoch: u64,
        topic: &str,
        payload: &str,
    ) -> Arc<Batch> {
        let publisher = Publisher {
            client_id: ClientId::new(client),
            incarnation: FIRST,
            epoch: Epoch::new(epoch),
        };
        let mut builder = BatchBuilder::new(Arc::new(publisher), 0);
        builder.push(&MessageView {
            kind,
            qos: QoS::AtLeastOnce,
            retain: true,
            packet_id: None,
            expiry_s: None,
            topic,
            properties: &[],
            payload: payload.as_bytes(),
        });
        builder.finish()
    }

    /// The row of a retained PUBLISH. With an empty payload, it deletes the topic's message.
    fn row(client: &str, epoch: u64, topic: &str, payload: &str) -> Row {
        retained_row(&MessageRef::new(
            batch(MessageKind::Publish, client, epoch, topic, payload),
            0,
        ))
    }

    /// RET-18, CLU-1.
    #[test]
    fn a_late_deletion_does_not_remove_a_message_of_a_later_connection() {
        let table = RetainedTable::new(None, None);
        // Each message, and whether the topic has a retained message afterwards.
        for (kind, client, epoch, payload, is_retained) in [
            (MessageKind::Publish, "p", 2, "online", true),
            (MessageKind::Will, "p", 1, "", true),
            (MessageKind::Publish, "p", 1, "", true),
            (MessageKind::Will, "p", 2, "", false),
            (MessageKind::Publish, "p", 3, "online", true),
            (MessageKind::Will, "q", 1, "", false),
        ] {
            let message = MessageRef::new(batch(kind, client, epoch, "t", payload), 0);
            table.accept(Position::default(), &retained_row_with_publisher(&message));
            assert_eq!(
                table.get("t").is_some(),
                is_retained,
                "{kind:?} of {client}, epoch {epoch}"
            );
        }
    }

    /// RET-18, CLU-1.
    #[test]
    fn a_late_message_does_not_replace_one_of_a_later_connection() {
        let table = RetainedTable::new(None, None);
        let accept = |row: Row| table.accept(Position::default(), &row);
        assert!(accept(row("p", 2, "t", "new")));
        assert!(!accept(row("p", 1, "t", "late")));
        assert_eq!(table.get("t").expect("it is retained").view().payload, b"new");
        assert!(accept(row("p", 2, "t", "newer")));
        assert!(accept(row("q", 1, "t", "from another client")));
        assert!(accept(row("p", 1, "t", "")));
        assert!(table.get("t").is_none());
    }

    /// MEM-8.
    #[test]
    fn a_deletion_does_not_release_the_space_of_a_pending_message() {
        let table = RetainedTable::new(None, None);
        table.apply(Position::default(), &row("p", 2, "t", "online"));
        assert!(table.admit(&ClientId::new("q"), "t", 1));
        for (epoch, is_accepted) in [(1, false), (2, true)] {
            let will = MessageRef::new(batch(MessageKind::Will, "p", epoch, "t", ""), 0);
            assert_eq!(
                table.accept(Position::default(), &retained_row_with_publisher(&will)),
                is_accepted
            );
            assert_eq!(table.pending.lock().max_bytes("t"), Some(2));
        }
    }

    /// MEM-8: several messages for one topic can be pending.
    #[test]
    fn a_topic_counts_once_while_its_messages_are_pending() {
        let limit = Some(DataLimit { total: 10, per_client: 10 });
        let table = RetainedTable::new(limit, limit);
        let admit = |topic: &str, bytes| table.admit(&ClientId::new("p"), topic, bytes);
        // The topic name counts towards the size, so these two messages use all 10 bytes.
        assert_eq!([admit("a", 5), admit("b", 3)], [true, true]);
        assert_eq!([admit("a", 5), admit("a", 6), admit("c", 1)], [true, false, false]);
        let set = |topic, payload| table.apply(Position::default(), &row("p", 1, topic, payload));
        set("a", "55555");
        set("b", "333");
        assert!(admit("a", 1));
        assert!(!admit("c", 1), "the second message for topic a is still pending");
        set("a", "55555");
        set("a", "1");
        assert_eq!([admit("c", 3), admit("d", 1)], [true, false]);
        set("a", "");
        table.abandon("c");
        assert!(admit("d", 5));
    }

    #[test]
    fn the_last_pending_publisher_is_known() {
        let table = RetainedTable::new(None, None);
        assert_eq!(table.pending_publisher("t"), None);
        for client in ["p", "q", "p"].map(ClientId::new) {
            assert!(table.admit(&client, "t", 1));
            assert_eq!(table.pending_publisher("t"), Some(client));
        }
    }

    /// MEM-8: a publisher cannot exceed its limits by sending many messages at once.
    #[test]
    fn pending_messages_count_towards_the_limits_of_their_publisher() {
        let limit = |per_client| Some(DataLimit { total: 100, per_client });
        for table in [RetainedTable::new(limit(2), None), RetainedTable::new(None, limit(4))] {
            let admit = |client: &str, topic: &str| table.admit(&ClientId::new(client), topic, 1);
            assert_eq!([admit("a", "1"), admit("a", "2"), admit("a", "3")], [true, true, false]);
            assert!(admit("b", "3"));
            table.apply(Position::default(), &row("a", 1, "1", "v"));
            assert!(!admit("a", "4"));
            table.abandon("2");
            assert!(admit("a", "4"));
        }
    }

    #[test]
    fn the_clients_of_a_tenant_share_one_limit() {
        let table = RetainedTable::new(None, Some(DataLimit { total: 100, per_client: 50 }));
        let admit = |client: &str| table.admit(&ClientId::new(client), client, 30);
        assert_eq!(["$tenant/a/1", "$tenant/a/2", "$tenant/b/1"].map(admit), [true, false, true]);
    }

    /// MEM-8: messages that were replaced or deleted do not count.
    #[test]
    fn each_publisher_has_its_own_limit() {
        let table = RetainedTable::new(Some(DataLimit { total: 4, per_client: 2 }), None);
        let set = |client, topic, payload| {
            table.apply(Position::default(), &row(client, 1, topic, payload));
        };
        let is_admitted = |client: &str, topic: &str| {
            let is_admitted = table.admit(&ClientId::new(client), topic, 1);
            if is_admitted {
                table.abandon(topic);
            }
            is_admitted
        };
        set("a", "1", "v");
        set("a", "2", "v");
        assert_eq!(
            [is_admitted("a", "3"), is_admitted("a", "2"), is_admitted("b", "3")],
            [false, true, true]
        );
        set("b", "2", "v");
        assert!(is_admitted("a", "3"), "client b has replaced a message of client a");
        set("a", "3", "v");
        assert!(!is_admitted("a", "4"));
        set("b", "1", "");
        assert!(is_admitted("a", "4"), "client b has deleted a message of client a");
        set("a", "3", "");
        assert_eq!(table.publishers.lock().0.len(), 1);
    }

    /// MEM-8: the table must use well below `RETAINED_MESSAGE_BYTES` per message, because that
    /// estimate also covers the storage engine and the allocator.
    #[test]
    fn a_small_message_uses_little_memory() {
        const MESSAGES: i64 = 10_000;
        let table = RetainedTable::new(None, None);
        let retain = |n| {
            table.apply(Position::default(), &row("p", 1, &format!("dev/{n}/state"), "0123456789"));
        };
        let used = allocation_counter::measure(|| (0..MESSAGES).for_each(retain)).bytes_current;
        // About 220 bytes. A decoded message needs about 170 more.
        assert!(used / MESSAGES < 300, "{} bytes per message", used / MESSAGES);
    }
}

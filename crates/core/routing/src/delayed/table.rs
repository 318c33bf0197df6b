//! The delayed messages that are not published yet, kept in sync with their table rows.
//!
//! A delayed PUBLISH never reaches the dispatcher, which detects repeated QoS 2 messages. So a
//! persistent session also has a *receipt* row for each of them, from PUBLISH to PUBREL.
//!
//! A client's message is followed by a row that describes its *sender*. That row is deleted once its
//! message is gone, even if a node of an earlier release has removed the message.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ahash::{AHashMap, AHashSet};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sluice_limits::{DataLimit, Growth, SharedResource, Shares, Tally};
use sluice_mqtt::mount::{Mount, tenant_of_client};
use sluice_mqtt::{ClientId, PacketId, QoS};
use sluice_storage::delayed::{RECEIPT_PREFIX, SENDER_PREFIX};
use sluice_storage::{
    Batch, BatchBuilder, Epoch, MessageRef, MessageView, Position, Publisher, Row, Table,
    TableObserver, delayed,
};
use tokio::sync::Notify;

use crate::retained::limit_holder;

/// A client that has not sent its PUBREL within a week is not expected back.
const RECEIPT_TTL_MS: u64 = 7 * 24 * 3600 * 1000;
/// The memory of a row in addition to its value.
const ROW_BYTES: u64 = 400;
/// An ID starts with the due time, in this many hexadecimal digits.
const TIME_DIGITS: usize = 12;

#[derive(Clone, Debug)]
pub struct DelayedMessage {
    /// IDs are sorted by due time, and then by the order of each connection's messages.
    pub id: String,
    pub due_ms: u64,
    pub message: MessageRef,
    /// `None` for a message of the broker itself, and for one that an earlier release has stored.
    pub sender: Option<Bytes>,
}

pub struct DelayedMessages {
    max_bytes: DataLimit,
    state: Mutex<State>,
    tally: Arc<Tally>,
    /// Saves each PUBREL the lock.
    has_receipts: AtomicBool,
    has_new_first: Notify,
}

struct State {
    messages: BTreeMap<String, Entry>,
    receipts: BTreeMap<String, Entry>,
    /// The senders whose messages are gone or, at startup, not loaded yet.
    lone_senders: BTreeMap<String, Bytes>,
    /// The messages that this node is cancelling, and the record that has removed each of them.
    removals: AHashMap<String, Option<Position>>,
    /// The IDs and sizes of the reservations whose rows have not arrived.
    expected: AHashMap<String, u64>,
    /// Includes the rows that are being stored.
    bytes: u64,
    bytes_by_client: AHashMap<ClientId, u64>,
    shares: Arc<Shares>,
    /// Starts at a random number, so that the IDs of different nodes and runs differ.
    last_number: u64,
}

struct Entry {
    batch: Arc<Batch>,
    sender: Option<Bytes>,
}

/// Space for rows that are being stored. Drop it when their outcome is known.
pub struct DelayedReservation {
    table: Arc<DelayedMessages>,
    id: String,
    client: ClientId,
}

impl DelayedMessages {
    pub(crate) fn new(max_bytes: DataLimit) -> Arc<Self> {
        let last_number = RandomState::new().hash_one(0) >> 1;
        let state = Mutex::new(State {
            messages: BTreeMap::new(),
            receipts: BTreeMap::new(),
            lone_senders: BTreeMap::new(),
            removals: AHashMap::new(),
            expected: AHashMap::new(),
            bytes: 0,
            bytes_by_client: AHashMap::new(),
            shares: Shares::new(SharedResource::DelayedBytes),
            last_number,
        });
        let (has_receipts, has_new_first) = Default::default();
        Arc::new(Self { max_bytes, state, tally: Arc::default(), has_receipts, has_new_first })
    }

    /// Counts the messages by publisher, including those that are being stored.
    pub fn tally(&self) -> &Arc<Tally> {
        &self.tally
    }

    pub fn shares(&self) -> Arc<Shares> {
        Arc::clone(&self.state.lock().shares)
    }

    /// Returns the rows for a new message, or `None` at the limit.
    pub fn admit(
        self: &Arc<Self>,
        publisher: &Publisher,
        message: &MessageView<'_>,
        sender: Option<Bytes>,
        now_ms: u64,
        due_ms: u64,
    ) -> Option<(Vec<Row>, DelayedReservation)> {
        // Only the messages that a client must not deliver twice name their `delayed::writer`.
        let is_exchange = message.qos == QoS::ExactlyOnce && message.packet_id.is_some();
        let epoch = if is_exchange { publisher.epoch } else { Epoch::NONE };
        let mut batch =
            BatchBuilder::new(Arc::new(Publisher { epoch, ..publisher.clone() }), now_ms);
        batch.push(&MessageView { packet_id: None, ..*message });
        let entry = Entry { batch: batch.finish(), sender };
        let (client, bytes) = (publisher.client_id.clone(), entry.bytes());
        let mut state = self.state.lock();
        let own_bytes = state.bytes_by_client.get(&limit_holder(&client)).copied().unwrap_or(0);
        let DataLimit { total, per_client } = self.max_bytes;
        if state.bytes + bytes > total || own_bytes + bytes > per_client {
            return None;
        }
        if !self.tally.admits(&client) || !state.shares.admits(&client, bytes, total, Growth::New) {
            return None;
        }
        self.tally.add(&client, 1);
        state.add_bytes(&client, bytes);
        state.last_number += 1;
        let id = format!("{due_ms:0TIME_DIGITS$x}-{:016x}", state.last_number);
        let value = Some(entry.batch.body().clone());
        // A sender that came before its message could be deleted as a lone one.
        let mut rows = vec![Row { value, ..delayed::deletion(&id) }];
        rows.extend(entry.sender.map(|sender| delayed::sender_row(&id, Some(sender))));
        state.expected.insert(id.clone(), bytes);
        Some((rows, DelayedReservation { table: Arc::clone(self), id, client }))
    }

    pub fn receipt(publisher: &Publisher, id: PacketId, now_ms: u64) -> Row {
        let batch = BatchBuilder::new(Arc::new(publisher.clone()), now_ms).finish();
        let value = Some(batch.body().clone());
        Row { value, ..receipt_deletion(&receipt_name(publisher, id)) }
    }

    /// If the session has a receipt for this packet ID, returns the row that deletes it.
    pub fn find_receipt(&self, publisher: &Publisher, id: PacketId) -> Option<Row> {
        if !self.has_receipts.load(Ordering::Acquire) {
            return None;
        }
        let name = receipt_name(publisher, id);
        let state = self.state.lock();
        // After a restore, another client's session can have the same incarnation.
        let is_own = *state.receipts.get(&name)?.client() == publisher.client_id;
        is_own.then(|| receipt_deletion(&name))
    }

    pub fn expired_receipts(&self, now_ms: u64, max: usize) -> Vec<Row> {
        let state = self.state.lock();
        let oldest_ms = now_ms.saturating_sub(RECEIPT_TTL_MS);
        let expired =
            state.receipts.iter().filter(|(_, row)| row.batch.received_at_ms() < oldest_ms);
        expired.take(max).map(|(name, _)| receipt_deletion(name)).collect()
    }

    /// Returns the rows that delete senders without a message. If those are not stored, the next
    /// start finds the senders again.
    pub fn take_lone_senders(&self, max: usize) -> Vec<Row> {
        let mut state = self.state.lock();
        let lone = std::iter::from_fn(|| state.lone_senders.pop_first());
        lone.take(max).map(|(id, _)| delayed::sender_row(&id, None)).collect()
    }

    /// Selects the messages for [`Self::removed_at`], in place of the previous ones.
    pub fn watch_removals(&self, ids: impl Iterator<Item = String>) {
        self.state.lock().removals = ids.map(|id| (id, None)).collect();
    }

    /// The record that has removed a message since [`Self::watch_removals`].
    pub fn removed_at(&self, id: &str) -> Option<Position> {
        *self.state.lock().removals.get(id)?
    }

    /// Up to `max` messages whose IDs follow `after`, the next one due first.
    pub fn page(&self, after: &str, max: usize) -> Vec<DelayedMessage> {
        self.page_of(|_| true, after, max)
    }

    /// Like [`Self::page`], but only for the publishers whose client IDs are wanted.
    pub fn page_of(
        &self,
        is_wanted: impl Fn(&str) -> bool,
        after: &str,
        max: usize,
    ) -> Vec<DelayedMessage> {
        let state = self.state.lock();
        let following = state.messages.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let wanted = following.filter(|(_, entry)| is_wanted(entry.client().as_str()));
        let page = wanted.take(max).map(|(id, entry)| delayed_message(id, entry)).collect();
        MutexGuard::unlock_fair(state);
        page
    }

    /// The tenants that have messages due by then, each with an ID just before its first one. The
    /// root stands for the clients outside tenants.
    pub fn due_tenants(&self, due_by_ms: u64) -> Vec<(Mount, String)> {
        let (state, mut seen, mut tenants) = (self.state.lock(), AHashSet::new(), Vec::new());
        let mut previous = "";
        for (id, entry) in state.messages.range(..first_id_after(due_by_ms)) {
            let client = entry.client().as_str();
            if seen.insert(tenant_of_client(client)) {
                tenants.push((Mount::of_client(client), previous.to_owned()));
            }
            previous = id;
        }
        tenants
    }

    /// Like [`Self::page`], for the messages of one tenant that are due by then.
    pub fn due_of(
        &self,
        tenant: &Mount,
        after: &str,
        due_by_ms: u64,
        max: usize,
    ) -> Vec<DelayedMessage> {
        let (state, end) = (self.state.lock(), first_id_after(due_by_ms));
        let following = state.messages.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let due = following.take_while(|(id, _)| **id < end);
        let own =
            due.filter(|(_, it)| tenant_of_client(it.client().as_str()) == tenant.tenant_name());
        own.take(max).map(|(id, entry)| delayed_message(id, entry)).collect()
    }

    pub fn get(&self, id: &str) -> Option<DelayedMessage> {
        self.state.lock().messages.get(id).map(|entry| delayed_message(id, entry))
    }

    pub fn count(&self) -> usize {
        self.state.lock().messages.len()
    }

    pub fn count_of(&self, is_wanted: impl Fn(&str) -> bool) -> usize {
        self.state.lock().messages.values().filter(|it| is_wanted(it.client().as_str())).count()
    }

    pub fn bytes_of(&self, is_wanted: impl Fn(&str) -> bool) -> u64 {
        let state = self.state.lock();
        state.bytes_by_client.iter().filter(|(id, _)| is_wanted(id.as_str())).map(|it| it.1).sum()
    }

    /// The bytes in use, and their limit.
    pub fn usage(&self) -> (u64, u64) {
        (self.state.lock().bytes, self.max_bytes.total)
    }

    /// Waits for a message that is due before all others.
    pub async fn new_first(&self) {
        self.has_new_first.notified().await;
    }
}

impl TableObserver for DelayedMessages {
    fn apply(&self, position: Position, row: &Row) {
        let key = std::str::from_utf8(&row.key).unwrap_or_default();
        if let Some(id) = key.strip_prefix(SENDER_PREFIX) {
            let sender = row.value.as_deref().map(Bytes::copy_from_slice);
            return self.state.lock().set_sender(id, sender);
        }
        let id = key.strip_prefix(delayed::KEY_PREFIX);
        let Some(name) = id.or(key.strip_prefix(RECEIPT_PREFIX)) else { return };
        let new = row.value.as_ref().and_then(|value| {
            // The value can be a slice of a much larger buffer.
            let batch = Batch::parse(Bytes::copy_from_slice(value)).ok();
            batch.filter(|batch| batch.len() == usize::from(id.is_some())).map(Arc::new)
        });
        let mut state = self.state.lock();
        let reserved = new.as_ref().and_then(|_| state.expected.remove(name));
        let new = new.map(|batch| Entry { batch, sender: None });
        if let Some(new) = &new {
            state.add_bytes(new.client(), new.bytes());
            state.free_bytes(new.client(), reserved.unwrap_or(0));
            self.tally.add(new.client(), (id.is_some() && reserved.is_none()).into());
        } else if row.value.is_some() {
            tracing::error!(key, "skipping a delayed message that cannot be decoded");
        }
        let rows = if id.is_some() { &mut state.messages } else { &mut state.receipts };
        let old = match new {
            Some(new) => rows.insert(name.into(), new),
            None => rows.remove(name),
        };
        if let Some(old) = &old {
            state.free_bytes(old.client(), old.bytes());
            self.tally.remove(old.client(), id.is_some().into());
            if let Some(removal) = state.removals.get_mut(name) {
                *removal = Some(position);
            }
        }
        let sender = old.and_then(|old| old.sender).or_else(|| state.lone_senders.remove(name));
        state.set_sender(name, sender);
        self.has_receipts.store(!state.receipts.is_empty(), Ordering::Release);
        if state.messages.keys().next().is_some_and(|first| first == name) {
            self.has_new_first.notify_one();
        }
    }
}

impl State {
    fn set_sender(&mut self, id: &str, sender: Option<Bytes>) {
        if let Some(entry) = self.messages.get_mut(id) {
            let (client, old_bytes) = (entry.client().clone(), entry.bytes());
            entry.sender = sender;
            let new_bytes = entry.bytes();
            self.add_bytes(&client, new_bytes);
            self.free_bytes(&client, old_bytes);
        } else if let Some(sender) = sender {
            self.lone_senders.insert(id.into(), sender);
        } else {
            self.lone_senders.remove(id);
        }
    }

    fn add_bytes(&mut self, client: &ClientId, bytes: u64) {
        self.bytes += bytes;
        self.shares.add(client, bytes);
        *self.bytes_by_client.entry(limit_holder(client)).or_default() += bytes;
    }

    fn free_bytes(&mut self, client: &ClientId, bytes: u64) {
        self.bytes -= bytes;
        self.shares.remove(client, bytes);
        let holder = limit_holder(client);
        if let Some(own) = self.bytes_by_client.remove(&holder).filter(|own| *own > bytes) {
            self.bytes_by_client.insert(holder, own - bytes);
        }
    }
}

impl DelayedReservation {
    /// A cluster can store a row and then ignore it.
    pub fn has_arrived(&self) -> bool {
        !self.table.state.lock().expected.contains_key(&self.id)
    }
}

impl Drop for DelayedReservation {
    fn drop(&mut self) {
        let mut state = self.table.state.lock();
        if let Some(bytes) = state.expected.remove(&self.id) {
            self.table.tally.remove(&self.client, 1);
            state.free_bytes(&self.client, bytes);
        }
    }
}

impl Entry {
    fn client(&self) -> &ClientId {
        &self.batch.publisher().client_id
    }

    fn bytes(&self) -> u64 {
        ROW_BYTES + (self.batch.body().len() + self.sender.as_ref().map_or(0, Bytes::len)) as u64
    }
}

fn first_id_after(due_ms: u64) -> String {
    format!("{:0TIME_DIGITS$x}", due_ms + 1)
}

fn delayed_message(id: &str, Entry { batch, sender }: &Entry) -> DelayedMessage {
    let due_ms = id.get(..TIME_DIGITS).and_then(|time| u64::from_str_radix(time, 16).ok());
    let message = MessageRef::new(Arc::clone(batch), 0);
    DelayedMessage { id: id.into(), due_ms: due_ms.unwrap_or(0), message, sender: sender.clone() }
}

fn receipt_name(publisher: &Publisher, id: PacketId) -> String {
    format!("{}/{}", publisher.incarnation, id.get())
}

fn receipt_deletion(name: &str) -> Row {
    Row { table: Table::Settings, key: format!("{RECEIPT_PREFIX}{name}").into(), value: None }
}

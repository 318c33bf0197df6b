//! The stored integrations and their dead letters: messages that a target has rejected. All nodes
//! of a cluster share this data.
//!
//! An integration's key is its ID. A dead letter's key is `<integration ID>/<number>`, where the
//! number is [`DeadLetter::number`]. The [unlisted](super::unlisted) dead letters have other rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_integrations::{Starts, hide_secrets, is_source, receive_filters};
use sluice_limits::BATCH_BYTES;
use sluice_session::{WantedEvents, integration_client};
use sluice_storage::{
    AppendOutcome, Durability, Erasures, MessageRef, Position, Row, StorageError, Table,
    TableObserver, TableStore, decode_row, encode_row, pending_append,
};
use sluice_telemetry::{Direction, DropReason, clock, record_dropped};
use tokio::sync::watch;

use super::letter::{DeadLetter, Origin};
use super::settings::event_types;
use super::unlisted::{Place, UnlistedLetters, chunk_row};

/// The maximum length of [`Integration::removed_receive_filters`]. The oldest are dropped first.
const MAX_REMOVED_FILTERS: usize = 1000;

const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// An integration as it is stored. Its public fields have the same names as in the TBMQ broker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Integration {
    pub id: String,
    pub created_time: u64,
    pub name: String,
    /// The type of the target, such as `HTTP`.
    pub r#type: String,
    /// Whether messages are sent. While this is `false`, they wait in the queue.
    pub enabled: bool,
    /// When the integration was paused, as Unix time in milliseconds, or 0 while it is enabled.
    #[serde(default)]
    pub disconnected_time: u64,
    pub configuration: Value,
    #[serde(default)]
    pub additional_info: Value,
    /// A pending request to resend all messages that were received at or after this time. The node
    /// that runs the integration removes this value once it has rewound the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rewind_to_ms: Option<u64>,
    /// The filters that were removed from `receiveTopicFilters`, newest first. The other broker
    /// keeps their subscriptions until the bridge unsubscribes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) removed_receive_filters: Vec<String>,
    #[serde(default, skip_serializing_if = "Starts::is_empty")]
    pub(super) starts: Starts,
}

impl Integration {
    pub(super) fn set_enabled(&mut self, enabled: bool) {
        if enabled != self.enabled {
            self.enabled = enabled;
            self.disconnected_time = if enabled { 0 } else { clock::wall_ms() };
        }
    }

    /// Returns the new `removed_receive_filters` if the settings change to `configuration`.
    pub(super) fn removed_filters_after(&self, configuration: &Value) -> Vec<String> {
        let wanted = receive_filters(configuration);
        let mut removed = receive_filters(&self.configuration);
        removed.extend(self.removed_receive_filters.iter().cloned());
        removed.retain(|filter| !wanted.contains(filter));
        removed.into_iter().take(MAX_REMOVED_FILTERS).collect()
    }

    pub(super) fn without_secrets(&self) -> Self {
        let mut shown = self.clone();
        hide_secrets(&mut shown.configuration);
        shown
    }

    pub(super) fn row(&self) -> Result<Row, StorageError> {
        let text = serde_json::to_string(self).map_err(|error| {
            StorageError::Rejected(format!("the integration cannot be stored: {error}"))
        })?;
        Ok(row(self.id.clone(), Some(encode_row(&text))))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct StoredIntegration {
    pub(super) integration: Integration,
    /// The log position of the row, which changes with every write.
    pub(super) revision: Position,
}

/// The decoded rows of the integrations table.
#[derive(Default)]
struct IntegrationRows {
    integrations: BTreeMap<String, Arc<StoredIntegration>>,
    dead_letters: BTreeMap<String, BTreeMap<u64, Arc<DeadLetter>>>,
    /// The dead letters that the limits have removed, until the integration's status counts them.
    discarded: BTreeMap<String, u64>,
}

pub(super) struct Store {
    tables: Arc<dyn TableStore>,
    state: Mutex<IntegrationRows>,
    wanted_events: Arc<WantedEvents>,
    erasures: Erasures,
    unlisted: Arc<UnlistedLetters>,
    /// Held while dead letters are added, or unlisted ones removed. Otherwise, parallel requests
    /// would remove the same letters, and together exceed the limits.
    adding: tokio::sync::Mutex<()>,
    change_lock: tokio::sync::Mutex<()>,
    /// Notifies when an integration is saved or deleted, but not when its dead letters change.
    pub(super) changed: watch::Sender<()>,
}

fn row(key: String, value: Option<Bytes>) -> Row {
    Row { table: Table::Integrations, key: Bytes::from(key), value }
}

fn dead_letter_key(id: &str, number: u64) -> String {
    format!("{id}/{number:020}")
}

fn decode_integration(value: &[u8]) -> Result<Integration, StorageError> {
    let text: String = decode_row(value, "integration")?;
    serde_json::from_str(&text)
        .map_err(|error| StorageError::Damaged(format!("invalid integration: {error}")))
}

impl Store {
    /// Loads the table, and follows its changes.
    pub(super) fn load(tables: Arc<dyn TableStore>) -> Result<Arc<Self>, StorageError> {
        Self::load_with(tables, Arc::default(), Erasures::default(), Arc::default())
    }

    /// Also keeps `wanted_events` up to date, and has no dead letters of erased messages.
    pub(super) fn load_with(
        tables: Arc<dyn TableStore>,
        wanted_events: Arc<WantedEvents>,
        erasures: Erasures,
        unlisted: Arc<UnlistedLetters>,
    ) -> Result<Arc<Self>, StorageError> {
        let state = Mutex::default();
        let adding = tokio::sync::Mutex::default();
        let store = Arc::new(Self {
            tables,
            state,
            wanted_events,
            erasures,
            unlisted,
            adding,
            change_lock: tokio::sync::Mutex::default(),
            changed: watch::Sender::default(),
        });
        let mut loaded = Ok(());
        store.tables.load(Table::Integrations, &mut |position, key, value| {
            if let Err(error) = store.apply_row(position, key, Some(value)) {
                loaded = Err(error);
            }
        })?;
        loaded?;
        store
            .tables
            .observe(Table::Integrations, Arc::new(IntegrationsObserver(Arc::downgrade(&store))));
        Ok(store)
    }

    /// Serializes the changes that this node makes to integrations.
    pub(super) fn change_lock(&self) -> &tokio::sync::Mutex<()> {
        &self.change_lock
    }

    pub(super) fn is_erased(&self, message: &MessageRef) -> bool {
        self.erasures.covers_message(message)
    }

    pub(super) fn is_current(&self, stored: &StoredIntegration) -> bool {
        let latest = self.get(&stored.integration.id);
        latest.is_some_and(|latest| latest.revision == stored.revision)
    }

    fn apply_row(
        &self,
        revision: Position,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        let invalid = || StorageError::Damaged("invalid integration key".into());
        let key = std::str::from_utf8(key).map_err(|_| invalid())?;
        match key.split_once('/') {
            None => self.set_integration(revision, key, value),
            Some((id, number)) => {
                self.set_dead_letter(id, number.parse().map_err(|_| invalid())?, value)
            }
        }
    }

    fn set_integration(
        &self,
        revision: Position,
        id: &str,
        value: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        let integration = value.map(decode_integration).transpose()?;
        let mut state = self.state.lock();
        match integration {
            Some(integration) => {
                let stored = Arc::new(StoredIntegration { integration, revision });
                state.integrations.insert(id.to_owned(), stored);
            }
            None => {
                state.integrations.remove(id);
                state.discarded.remove(id);
            }
        }
        let configurations = state.integrations.values().map(|one| &one.integration.configuration);
        let wanted: Vec<_> = configurations.flat_map(event_types).flatten().collect();
        self.wanted_events.set(&wanted);
        drop(state);
        self.changed.send_replace(());
        Ok(())
    }

    fn set_dead_letter(
        &self,
        id: &str,
        number: u64,
        value: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        let letter = value.map(|value| DeadLetter::decode(number, value)).transpose()?;
        let mut state = self.state.lock();
        let letters = state.dead_letters.entry(id.to_owned()).or_default();
        match letter {
            Some(letter) => drop(letters.insert(number, Arc::new(letter))),
            None => drop(letters.remove(&number)),
        }
        if letters.is_empty() {
            state.dead_letters.remove(id);
        }
        Ok(())
    }

    pub(super) async fn put(&self, rows: Vec<Row>) -> Result<(), StorageError> {
        let (callback, mut pending) = pending_append();
        self.tables.put(rows, Durability::Durable, callback, 0);
        match tokio::time::timeout(STORE_TIMEOUT, pending.outcome()).await {
            Ok(AppendOutcome::Stored(_)) => Ok(()),
            Ok(AppendOutcome::NotStored | AppendOutcome::InDoubt) | Err(_) => {
                Err(StorageError::Unavailable("the change could not be stored".into()))
            }
        }
    }

    /// Splits the rows across several calls to `put`, because in a cluster, the rows of one call
    /// must fit into one Kafka record. Each part exceeds [`BATCH_BYTES`] by at most one row.
    async fn put_in_parts(&self, rows: Vec<Row>) -> Result<(), StorageError> {
        let mut part = Vec::new();
        let mut bytes = 0;
        for row in rows {
            bytes += row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
            part.push(row);
            if bytes >= BATCH_BYTES {
                self.put(std::mem::take(&mut part)).await?;
                bytes = 0;
            }
        }
        if part.is_empty() { Ok(()) } else { self.put(part).await }
    }

    pub(super) fn all(&self) -> Vec<Arc<StoredIntegration>> {
        self.state.lock().integrations.values().cloned().collect()
    }

    pub(super) fn get(&self, id: &str) -> Option<Arc<StoredIntegration>> {
        self.state.lock().integrations.get(id).cloned()
    }

    pub(super) async fn save(&self, integration: &Integration) -> Result<(), StorageError> {
        self.put(vec![integration.row()?]).await
    }

    /// Deletes the integration and its dead letters.
    pub(super) async fn delete(&self, id: &str) -> Result<(), StorageError> {
        let numbers = self.dead_letters(id).into_iter().map(|letter| letter.number);
        let letters = numbers.map(|number| row(dead_letter_key(id, number), None));
        let mut rows = vec![row(id.to_owned(), None)];
        rows.extend(letters.chain(self.unlisted.trimming_rows(id, 0..0).0));
        self.put_in_parts(rows).await
    }

    /// Deletes the dead letters of integrations that no longer exist, and those of erased messages.
    pub(super) async fn delete_orphans(&self) -> Result<(), StorageError> {
        let mut rows: Vec<Row> = {
            let state = self.state.lock();
            let keys = state.dead_letters.iter().flat_map(|(id, letters)| {
                let is_gone = !state.integrations.contains_key(id);
                let orphans =
                    letters.values().filter(move |it| is_gone || self.is_erased(&it.message));
                orphans.map(|letter| dead_letter_key(id, letter.number))
            });
            keys.map(|key| row(key, None)).collect()
        };
        for id in self.unlisted.ids() {
            if self.get(&id).is_none() {
                rows.extend(self.unlisted.trimming_rows(&id, 0..0).0);
            }
        }
        self.put_in_parts(rows).await
    }

    /// The listed dead letters of an integration, oldest first.
    pub(super) fn dead_letters(&self, id: &str) -> Vec<Arc<DeadLetter>> {
        let state = self.state.lock();
        let mut letters: Vec<Arc<DeadLetter>> =
            state.dead_letters.get(id).into_iter().flat_map(|all| all.values().cloned()).collect();
        drop(state);
        letters.retain(|letter| !self.is_erased(&letter.message));
        // After the restore of a cluster, newer letters can have lower numbers.
        letters.sort_by_key(|letter| (letter.failed_ms, letter.queue_seq()));
        letters
    }

    pub(super) fn unlisted(&self) -> &UnlistedLetters {
        &self.unlisted
    }

    /// Includes the unlisted letters.
    pub(super) fn dead_letter_count(&self, id: &str) -> usize {
        let unlisted = self.unlisted.count(id);
        let state = self.state.lock();
        let letters = state.dead_letters.get(id).into_iter().flat_map(BTreeMap::values);
        unlisted + letters.filter(|letter| !self.is_erased(&letter.message)).count()
    }

    /// Received messages have no sequence numbers, so their dead letters count on from this number.
    /// The clock keeps a new letter from getting the number of a deleted one.
    pub(super) fn last_received_number(&self, id: &str) -> u64 {
        let numbers = self.dead_letters(id).into_iter().map(|letter| letter.number);
        numbers.fold(sluice_telemetry::clock::wall_ms(), u64::max)
    }

    /// Stores rejected messages. If the list is full, older letters leave it. Those from the queue
    /// become unlisted, and received ones are discarded.
    pub(super) async fn add_dead_letters(
        &self,
        id: &str,
        new: &[DeadLetter],
    ) -> Result<(), StorageError> {
        let _guard = self.adding.lock().await;
        let (rows, discarded) = self.rows_to_add(id, new);
        self.put_in_parts(rows).await?;
        for message in discarded {
            self.count_discarded(id, message.view().topic, 1);
        }
        Ok(())
    }

    /// Also returns the messages that the rows discard.
    fn rows_to_add(&self, id: &str, new: &[DeadLetter]) -> (Vec<Row>, Vec<MessageRef>) {
        let existing = self.dead_letters(id);
        let seqs = BTreeSet::from_iter(new.iter().map(DeadLetter::queue_seq));
        let same_seq =
            Vec::from_iter(existing.iter().filter(|old| seqs.contains(&old.queue_seq())).cloned());
        // After a crash or a rewind, the target rejects messages again.
        let known = self.unlisted.find(id, &seqs);
        let new = new
            .iter()
            .filter(|new| !self.is_erased(&new.message) && !known.contains(&Place::of(new)));
        let new: Vec<DeadLetter> = new.map(|new| new.with_unique_number(&same_seq)).collect();
        let numbers = BTreeSet::from_iter(new.iter().map(|letter| letter.number));
        let old = existing.iter().map(|old| &**old).filter(|old| !numbers.contains(&old.number));

        let has_no_queue = self.get(id).is_some_and(|it| is_source(&it.integration.r#type));
        let own_id = integration_client(id);
        let (received, queued): (Vec<&DeadLetter>, Vec<&DeadLetter>) = old
            .chain(&new)
            .partition(|it| has_no_queue || it.message.batch().publisher().client_id == own_id);
        let (discarded, unlisted) =
            (Origin::Received.excess(&received), Origin::Queue.excess(&queued));
        let leaving = BTreeSet::from_iter(discarded.iter().chain(&unlisted).map(|it| it.number));

        let listed = new.iter().filter(|letter| !leaving.contains(&letter.number));
        let mut rows =
            Vec::from_iter(listed.map(|it| row(dead_letter_key(id, it.number), Some(it.encode()))));
        // A crash can lose the last rows, so the places precede the deletions.
        rows.extend((!unlisted.is_empty()).then(|| self.unlisted.new_row(id, &unlisted)));
        rows.extend(leaving.iter().map(|number| row(dead_letter_key(id, *number), None)));
        (rows, discarded.iter().map(|letter| letter.message.clone()).collect())
    }

    pub(super) async fn delete_dead_letters(
        &self,
        id: &str,
        numbers: &[u64],
    ) -> Result<(), StorageError> {
        let rows = numbers.iter().map(|number| row(dead_letter_key(id, *number), None)).collect();
        self.put_in_parts(rows).await
    }

    /// Deletes unlisted letters from one chunk. `seqs` must be sorted.
    pub(super) async fn delete_unlisted(
        &self,
        id: &str,
        chunk: u64,
        seqs: &[u64],
    ) -> Result<(), StorageError> {
        let _guard = self.adding.lock().await;
        let mut places = self.unlisted.places(id, chunk);
        places.retain(|place| seqs.binary_search(&place.seq).is_err());
        self.put(vec![chunk_row(id, chunk, &places)]).await
    }

    /// Deletes the unlisted letters whose sequence number is outside `kept`. Returns their number.
    pub(super) async fn trim_unlisted(
        &self,
        id: &str,
        kept: Range<u64>,
    ) -> Result<usize, StorageError> {
        let _guard = self.adding.lock().await;
        let (rows, removed) = self.unlisted.trimming_rows(id, kept);
        self.put_in_parts(rows).await?;
        Ok(removed)
    }

    /// Discards the unlisted letters whose messages have left a queue that begins at `first_seq`.
    pub(super) async fn expire_unlisted(&self, id: &str, first_seq: u64) {
        match self.trim_unlisted(id, first_seq..u64::MAX).await {
            Ok(0) => {}
            Ok(count) => self.count_discarded(id, "", count as u64),
            Err(error) => {
                tracing::debug!(integration = id, %error, "cannot delete dead letters; will retry");
            }
        }
    }

    fn count_discarded(&self, id: &str, topic: &str, count: u64) {
        let (reason, client_id) = (DropReason::DeliveryFailed, integration_client(id));
        record_dropped(reason, Direction::Outbound, client_id.as_str(), topic, count);
        *self.state.lock().discarded.entry(id.to_owned()).or_default() += count;
    }

    /// How many dead letters the limits have removed since the last call.
    pub(super) fn take_discarded(&self, id: &str) -> u64 {
        self.state.lock().discarded.remove(id).unwrap_or(0)
    }
}

/// Holds a weak reference to avoid a cycle: the store owns the tables, which own this observer.
struct IntegrationsObserver(Weak<Store>);

impl TableObserver for IntegrationsObserver {
    fn apply(&self, position: Position, row: &Row) {
        let Some(store) = self.0.upgrade() else { return };
        if let Err(error) = store.apply_row(position, &row.key, row.value.as_deref()) {
            tracing::error!(%error, "skipping an integration record that cannot be decoded");
        }
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::{ClientId, QoS};
    use sluice_storage::{
        AppendCallback, BatchBuilder, Epoch, Incarnation, MessageKind, MessageView, Publisher,
    };
    use sluice_storage_testing::contract::{batch_of, text};
    use sluice_storage_testing::{Faults, Memory, MemoryConfig};

    use super::*;
    use crate::integrations::letter::{MAX_LISTED_BYTES, MAX_REASON_CHARS, MIN_LETTER_BYTES};

    const MAX_LISTED: u64 = (MAX_LISTED_BYTES / MIN_LETTER_BYTES) as u64;

    fn store_with_unlisted(storage: &Memory) -> Arc<Store> {
        let (tables, unlisted) = (storage.stores().tables, Arc::<UnlistedLetters>::default());
        tables.observe(Table::Settings, Arc::clone(&unlisted) as _);
        Store::load_with(tables, Arc::default(), Erasures::default(), unlisted).expect("valid rows")
    }

    fn dead_letter(number: u64) -> DeadLetter {
        letter_from("publisher", "t", number)
    }

    fn letter_from(client_id: &str, topic: &str, number: u64) -> DeadLetter {
        let client_id = ClientId::new(client_id);
        let publisher =
            Publisher { client_id, incarnation: Incarnation::new(1), epoch: Epoch::new(1) };
        let mut batch = BatchBuilder::new(Arc::new(publisher), 1);
        batch.push(&MessageView {
            kind: MessageKind::Publish,
            qos: QoS::AtLeastOnce,
            retain: false,
            packet_id: None,
            expiry_s: None,
            topic,
            properties: &[],
            payload: b"1",
        });
        let message = MessageRef::new(batch.finish(), 0);
        DeadLetter { number, reason: "invalid".into(), failed_ms: 1, message }
    }

    /// INT-3: a target can reject messages while its integration is being deleted.
    #[tokio::test]
    async fn dead_letters_of_deleted_integrations_are_removed() {
        let storage = Memory::new(MemoryConfig::default());
        let load = || Store::load(storage.stores().tables).expect("valid rows");
        let store = load();
        let known = Integration {
            id: "known".into(),
            created_time: 1,
            name: "known".into(),
            r#type: "HTTP".into(),
            enabled: true,
            disconnected_time: 0,
            configuration: Value::Null,
            additional_info: Value::Null,
            rewind_to_ms: None,
            starts: Starts::new(),
            removed_receive_filters: Vec::new(),
        };
        store.save(&known).await.expect("it is stored");
        for id in ["known", "deleted"] {
            let letters = [dead_letter(1), dead_letter(2)];
            store.add_dead_letters(id, &letters).await.expect("they are stored");
        }
        store.delete_orphans().await.expect("they are deleted");
        for store in [store, load()] {
            assert_eq!(store.dead_letter_count("known"), 2);
            assert_eq!(store.dead_letter_count("deleted"), 0);
        }
    }

    /// INV-5
    #[tokio::test(start_paused = true)]
    async fn parallel_rejections_do_not_exceed_the_limit() {
        let storage = Memory::new(MemoryConfig::default());
        storage.set_faults(Faults { delay: Duration::from_millis(100), ..Faults::default() });
        let store = store_with_unlisted(&storage);
        let [first, second] =
            [0..7000, 7000..14_000].map(|seqs| Vec::from_iter(seqs.map(dead_letter)));
        tokio::try_join!(
            store.add_dead_letters("id", &first),
            store.add_dead_letters("id", &second)
        )
        .expect("they are stored");
        assert!(store.dead_letters("id").len() as u64 <= MAX_LISTED);
        assert_eq!(store.dead_letter_count("id"), 14_000);
        store.delete_orphans().await.expect("they are deleted");
        assert_eq!(store.dead_letter_count("id"), 0);
    }

    /// INT-3
    #[tokio::test]
    async fn letters_that_leave_the_list_last_as_long_as_their_messages() {
        let storage = Memory::new(MemoryConfig::default());
        let store = store_with_unlisted(&storage);
        store.add_dead_letters("id", &[letter_from("shop", "t", 1)]).await.expect("it is stored");
        let flood = Vec::from_iter((2..=10_000).map(dead_letter));
        // The second round follows a rewind.
        for part in flood.chunks(2500).chain(flood.chunks(2500)) {
            store.add_dead_letters("id", part).await.expect("they are stored");
        }
        assert_eq!(store.dead_letters("id")[0].number, 1);
        assert_eq!((store.dead_letter_count("id"), store.take_discarded("id")), (10_000, 0));
        store.expire_unlisted("id", 102).await;
        assert_eq!((store.dead_letter_count("id"), store.take_discarded("id")), (9900, 100));
    }

    /// INT-3: a bridge is the publisher of the messages that it has received.
    #[tokio::test]
    async fn received_letters_give_way_only_to_those_of_their_topic() {
        let storage = Memory::new(MemoryConfig::default());
        let store = store_with_unlisted(&storage);
        let bridge = integration_client("id");
        let mut letters = vec![dead_letter(1), letter_from(bridge.as_str(), "order", 2)];
        letters.extend((0..MAX_LISTED + 9).map(|n| letter_from(bridge.as_str(), "meter", 3 + n)));
        store.add_dead_letters("id", &letters).await.expect("they are stored");
        let numbers = Vec::from_iter(store.dead_letters("id").iter().map(|letter| letter.number));
        assert_eq!(numbers[..3], [1, 2, 13]);
        assert_eq!((store.unlisted.count("id"), store.take_discarded("id")), (0, 10));
    }

    /// A letter for a message with this payload, rejected later than those of [`dead_letter`].
    fn later_dead_letter(number: u64, payload: &str) -> DeadLetter {
        let message = MessageRef::new(batch_of("publisher", &[payload], None), 0);
        DeadLetter { failed_ms: 2, message, ..dead_letter(number) }
    }

    /// INT-3: the restore of a cluster keeps the dead letters, but numbers the queue from 1 again.
    #[tokio::test]
    async fn a_dead_letter_replaces_only_one_for_the_same_message() {
        let storage = Memory::new(MemoryConfig::default());
        let load = || Store::load(storage.stores().tables).expect("valid rows");
        let store = load();
        store.add_dead_letters("id", &[dead_letter(1)]).await.expect("it is stored");
        // After a crash or a rewind, the target rejects a message again.
        for _ in 0..2 {
            let letters = [later_dead_letter(1, "a"), later_dead_letter(2, "b")];
            store.add_dead_letters("id", &letters).await.expect("they are stored");
        }
        for store in [store, load()] {
            let letters = store.dead_letters("id");
            let payloads: Vec<_> = letters.iter().map(|letter| text(&letter.message)).collect();
            assert_eq!(payloads, ["1", "a", "b"]);
            let seqs: Vec<u64> = letters.iter().map(|letter| letter.queue_seq()).collect();
            assert_eq!(seqs, [1, 1, 2]);
        }
    }

    /// INT-3: after the restore of a cluster, the newest letters can have the lowest numbers.
    #[tokio::test]
    async fn the_oldest_dead_letters_leave_the_list_whatever_their_numbers() {
        let storage = Memory::new(MemoryConfig::default());
        let store = Store::load(storage.stores().tables).expect("an empty table");
        let restored: Vec<_> = (100..100 + MAX_LISTED).map(dead_letter).collect();
        store.add_dead_letters("id", &restored).await.expect("they are stored");
        for number in [1, 2] {
            store
                .add_dead_letters("id", &[later_dead_letter(number, "new")])
                .await
                .expect("it is stored");
        }
        let numbers: Vec<u64> =
            store.dead_letters("id").iter().map(|letter| letter.number).collect();
        assert_eq!(numbers[0], 101 + MAX_LISTED / 4);
        assert_eq!(numbers[numbers.len() - 2..], [1, 2]);
    }

    /// Refuses a `put` above 384 KiB, like a cluster with small Kafka records. This leaves room for
    /// `BATCH_BYTES` (256 KiB) and one more row.
    struct SmallRecords(Arc<dyn TableStore>);

    impl TableStore for SmallRecords {
        fn put(
            &self,
            rows: Vec<Row>,
            durability: Durability,
            callback: Arc<dyn AppendCallback>,
            append_id: u64,
        ) {
            let size = |row: &Row| row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
            if rows.iter().map(size).sum::<usize>() > 384 << 10 {
                callback.on_complete(append_id, AppendOutcome::NotStored);
            } else {
                self.0.put(rows, durability, callback, append_id);
            }
        }

        fn load(
            &self,
            table: Table,
            visit: &mut dyn FnMut(Position, &[u8], &[u8]),
        ) -> Result<(), StorageError> {
            self.0.load(table, visit)
        }

        fn observe(&self, table: Table, observer: Arc<dyn TableObserver>) {
            self.0.observe(table, observer);
        }
    }

    /// INT-3: an integration cannot continue until its dead letters are stored, so storing them
    /// must not fail because of their size.
    #[tokio::test]
    async fn dead_letters_are_stored_even_if_they_exceed_one_record() {
        let storage = Memory::new(MemoryConfig::default());
        let tables = Arc::new(SmallRecords(storage.stores().tables));
        let store = Store::load(tables).expect("an empty table");
        let letter =
            |number, chars| DeadLetter { reason: "ä".repeat(chars), ..dead_letter(number) };
        let many: Vec<DeadLetter> = (1..=500).map(|number| letter(number, 500)).collect();
        store.add_dead_letters("id", &many).await.expect("they are stored");
        // A reason can quote the payload.
        store.add_dead_letters("id", &[letter(501, 1 << 20)]).await.expect("it is stored");
        assert_eq!(store.dead_letter_count("id"), 501);
    }

    /// INT-3: only the stored part of a reason counts towards the size limit.
    #[tokio::test]
    async fn a_long_reason_does_not_evict_older_dead_letters() {
        let storage = Memory::new(MemoryConfig::default());
        let store = Store::load(storage.stores().tables).expect("an empty table");
        store.add_dead_letters("id", &[dead_letter(1)]).await.expect("it is stored");
        let long = DeadLetter { reason: "ä".repeat(MAX_LISTED_BYTES / 2), ..dead_letter(2) };
        store.add_dead_letters("id", &[long]).await.expect("it is stored");
        assert_eq!(store.dead_letter_count("id"), 2);
        assert_eq!(store.dead_letters("id")[1].reason, "ä".repeat(MAX_REASON_CHARS));
    }
}

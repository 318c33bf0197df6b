//! Detects duplicate QoS 2 PUBLISHes (docs/decisions/015) and Wills. The dispatcher passes each
//! QoS 2 PUBLISH, PUBREL and Will to the deduplicator in log order.

use std::collections::{HashMap, HashSet, VecDeque};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, PacketId};
use sluice_storage::{Epoch, Incarnation, Publisher, StorageError, decode_row, encode_row};
use xxhash_rust::xxh3::xxh3_128;

/// How many published Wills to remember in order to detect duplicates, which occur only after a
/// crash. Above this limit, the oldest are forgotten.
const MAX_WILLS: usize = 10_000;
/// The longest client ID that is remembered in full. See [`will_key`] and [`session_key`].
const MAX_ID_BYTES: usize = 64;

/// The open QoS 2 exchanges and the recently published Wills. Receive Maximum bounds the exchanges
/// of each session, and a session without open exchanges needs no memory.
#[derive(Debug, Default)]
pub struct Deduplicator {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Keyed by [`session_key`].
    exchanges: HashMap<ClientId, PublisherExchanges, ahash::RandomState>,
    /// The [`will_key`] of each connection whose Will was published, oldest first.
    wills: VecDeque<(ClientId, Epoch)>,
    /// The entries of `wills` as a set, for lookups.
    known_wills: HashSet<(ClientId, Epoch), ahash::RandomState>,
}

/// The open QoS 2 exchanges of one publisher: those whose PUBLISH is in the log, but whose PUBREL
/// is not.
#[derive(Debug)]
struct PublisherExchanges {
    incarnation: Incarnation,
    /// The epoch of the publisher's last known connection.
    epoch: Epoch,
    ids: HashSet<PacketId, ahash::RandomState>,
}

/// The serialized form of the deduplicator, which is stored with each commit.
#[derive(Serialize, Deserialize)]
struct StoredDeduplicator<'a> {
    /// Client ID (or its hash, see [`session_key`]), incarnation, epoch and packet IDs.
    #[serde(borrow)]
    exchanges: Vec<(&'a str, Incarnation, Epoch, Vec<u16>)>,
    /// Client ID (or its hash, see [`will_key`]) and epoch.
    #[serde(borrow)]
    wills: Vec<(&'a str, Epoch)>,
}

/// Identifies the Will of a connection. A long client ID is replaced by its hash, because every
/// commit stores all keys, and [`MAX_WILLS`] IDs of the maximum length would take 655 MB.
fn will_key(client_id: &ClientId, epoch: Epoch) -> (ClientId, Epoch) {
    let id = client_id.as_str();
    if id.len() <= MAX_ID_BYTES {
        return (client_id.clone(), epoch);
    }
    // A real client ID cannot contain U+0000, so it never equals a hash.
    let hash = xxh3_128(id.as_bytes());
    (ClientId::new(&format!("\0{hash:032x}")), epoch)
}

/// Returns the key for the exchanges of a session. Like [`will_key`], it replaces a long client ID
/// by its hash. The incarnation is appended to the hash: otherwise, a client could choose an ID
/// with the same hash as another client's, and suppress that client's messages.
fn session_key(client_id: &ClientId, incarnation: Incarnation) -> ClientId {
    let id = client_id.as_str();
    if id.len() <= MAX_ID_BYTES {
        return client_id.clone();
    }
    let hash = xxh3_128(id.as_bytes());
    ClientId::new(&format!("\0{hash:032x}{:x}", incarnation.get()))
}

impl Deduplicator {
    /// Whether a QoS 2 PUBLISH is a new message rather than a duplicate. If so, this records its
    /// exchange as open.
    pub fn admit_publish(&self, publisher: &Publisher, id: PacketId) -> bool {
        let key = session_key(&publisher.client_id, publisher.incarnation);
        let mut inner = self.inner.lock();
        let new = || PublisherExchanges {
            incarnation: publisher.incarnation,
            epoch: publisher.epoch,
            ids: HashSet::default(),
        };
        let open = inner.exchanges.entry(key).or_insert_with(new);
        // Ignore a PUBLISH that reached the log after one from a later connection. The client got
        // no PUBREC for it, and sends it again if it resumes the session.
        if open.epoch > publisher.epoch {
            return false;
        }
        if open.incarnation != publisher.incarnation {
            *open = new();
        }
        open.epoch = publisher.epoch;
        open.ids.insert(id)
    }

    /// Ends an exchange: the next PUBLISH with this ID is a new message. A PUBREL of an earlier
    /// connection is ignored, because a later one may have reused the ID.
    pub fn release(&self, publisher: &Publisher, id: PacketId) {
        let key = session_key(&publisher.client_id, publisher.incarnation);
        let mut inner = self.inner.lock();
        let Some(open) = inner.exchanges.get_mut(&key) else { return };
        if open.incarnation != publisher.incarnation || open.epoch > publisher.epoch {
            return;
        }
        open.ids.remove(&id);
        if open.ids.is_empty() {
            inner.exchanges.remove(&key);
        }
    }

    /// Removes the exchanges of a session that has ended.
    pub fn remove_session(&self, client_id: &ClientId, incarnation: Incarnation) {
        let key = session_key(client_id, incarnation);
        let mut inner = self.inner.lock();
        if inner.exchanges.get(&key).is_some_and(|open| open.incarnation <= incarnation) {
            inner.exchanges.remove(&key);
        }
    }

    /// Records this connection's Will as published. Returns `false` if it is a duplicate.
    pub fn admit_will(&self, publisher: &Publisher) -> bool {
        let mut inner = self.inner.lock();
        let will = will_key(&publisher.client_id, publisher.epoch);
        if !inner.known_wills.insert(will.clone()) {
            return false;
        }
        inner.wills.push_back(will);
        if inner.wills.len() > MAX_WILLS
            && let Some(oldest) = inner.wills.pop_front()
        {
            inner.known_wills.remove(&oldest);
        }
        true
    }

    /// The key, incarnation and packet IDs of each session with open exchanges. The key is not
    /// always the client ID, but [`Self::remove_session`] accepts it.
    pub fn open_exchanges(&self) -> Vec<(ClientId, Incarnation, Vec<PacketId>)> {
        let inner = self.inner.lock();
        let entry = |(client_id, open): (&ClientId, &PublisherExchanges)| {
            (client_id.clone(), open.incarnation, open.ids.iter().copied().collect())
        };
        inner.exchanges.iter().map(entry).collect()
    }

    /// Whether a key from [`Self::open_exchanges`] is the hash of a long client ID.
    pub fn is_hash(key: &ClientId) -> bool {
        key.as_str().starts_with('\0')
    }

    /// The packet IDs of one session's open exchanges.
    pub fn open_exchanges_of(
        &self,
        client_id: &ClientId,
        incarnation: Incarnation,
    ) -> Vec<PacketId> {
        let key = session_key(client_id, incarnation);
        let inner = self.inner.lock();
        let open = inner.exchanges.get(&key).filter(|open| open.incarnation == incarnation);
        open.map(|open| open.ids.iter().copied().collect()).unwrap_or_default()
    }

    pub fn encode(&self) -> Vec<u8> {
        let inner = self.inner.lock();
        let exchanges = inner.exchanges.iter().map(|(client_id, open)| {
            let ids = open.ids.iter().map(|id| id.get()).collect();
            (client_id.as_str(), open.incarnation, open.epoch, ids)
        });
        let wills = inner.wills.iter().map(|(client_id, epoch)| (client_id.as_str(), *epoch));
        let state = StoredDeduplicator { exchanges: exchanges.collect(), wills: wills.collect() };
        encode_row(&state).to_vec()
    }

    /// Decodes the state that an earlier run stored with its commit. At the first start, `bytes` is
    /// empty.
    pub fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let state = decode_row::<StoredDeduplicator<'_>>(bytes, "dispatcher state")?;
        let mut inner = Inner::default();
        for (client_id, incarnation, epoch, ids) in state.exchanges {
            let ids = ids.into_iter().filter_map(PacketId::new).collect();
            let open = PublisherExchanges { incarnation, epoch, ids };
            inner.exchanges.insert(session_key(&ClientId::new(client_id), incarnation), open);
        }
        for (client_id, epoch) in state.wills {
            let will = will_key(&ClientId::new(client_id), epoch);
            inner.known_wills.insert(will.clone());
            inner.wills.push_back(will);
        }
        Ok(Self { inner: Mutex::new(inner) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::FIRST;

    fn publisher(incarnation: u64, epoch: u64) -> Publisher {
        Publisher {
            client_id: ClientId::new("p"),
            incarnation: Incarnation::new(incarnation),
            epoch: Epoch::new(epoch),
        }
    }

    const ID: PacketId = PacketId::MIN;

    /// QOS-1: a duplicate is dropped until the PUBREL, even after a restart.
    #[test]
    fn a_repeated_publish_is_delivered_once() {
        let dedup = Deduplicator::default();
        assert!(dedup.admit_publish(&publisher(1, 1), ID));
        assert!(!dedup.admit_publish(&publisher(1, 2), ID));
        let dedup = Deduplicator::decode(&dedup.encode()).expect("decodes");
        assert!(!dedup.admit_publish(&publisher(1, 3), ID));
        assert_eq!(dedup.open_exchanges(), [(ClientId::new("p"), FIRST, vec![ID])]);
        dedup.release(&publisher(1, 3), ID);
        assert!(dedup.admit_publish(&publisher(1, 3), ID));
    }

    /// QOS-13, MQTT-3.1.2-4.
    #[test]
    fn finished_exchanges_and_ended_sessions_are_forgotten() {
        let dedup = Deduplicator::default();
        assert!(dedup.admit_publish(&publisher(1, 1), ID));
        dedup.release(&publisher(1, 1), ID);
        assert!(dedup.open_exchanges().is_empty());
        assert!(dedup.admit_publish(&publisher(1, 1), ID));
        dedup.remove_session(&ClientId::new("p"), FIRST);
        assert!(dedup.open_exchanges().is_empty());
    }

    #[test]
    fn a_new_session_may_use_the_ids_of_the_previous_one() {
        let dedup = Deduplicator::default();
        assert!(dedup.admit_publish(&publisher(1, 1), ID));
        assert!(dedup.admit_publish(&publisher(5, 5), ID));
        assert!(!dedup.admit_publish(&publisher(1, 1), ID), "from an earlier connection");
    }

    /// QOS-1, CLU-1.
    #[test]
    fn a_late_pubrel_does_not_end_a_later_exchange() {
        let dedup = Deduplicator::default();
        assert!(dedup.admit_publish(&publisher(1, 2), ID));
        dedup.release(&publisher(1, 1), ID);
        assert!(!dedup.admit_publish(&publisher(1, 3), ID));
    }

    /// WIL-1: a duplicate Will is recognized even after a restart.
    #[test]
    fn a_will_is_published_once() {
        let dedup = Deduplicator::default();
        assert!(dedup.admit_will(&publisher(1, 4)));
        let dedup = Deduplicator::decode(&dedup.encode()).expect("decodes");
        assert!(!dedup.admit_will(&publisher(1, 4)));
        assert!(dedup.admit_will(&publisher(1, 5)));
    }

    /// WIL-1, INV-5: every commit stores the published Wills, long after their sessions have ended.
    #[test]
    fn wills_of_long_client_ids_keep_the_state_small() {
        let long = |number: usize| Publisher {
            client_id: ClientId::new(&format!("{}{number:05}", "c".repeat(65_530))),
            incarnation: FIRST,
            epoch: Epoch::new(1),
        };
        let dedup = Deduplicator::default();
        assert!((0..20).all(|number| dedup.admit_will(&long(number))));
        let state = dedup.encode();
        assert!(state.len() < 20 * 100, "{} bytes", state.len());
        let dedup = Deduplicator::decode(&state).expect("decodes");
        assert!((0..20).all(|number| !dedup.admit_will(&long(number))));
        assert!(dedup.admit_will(&long(20)));
    }

    /// QOS-1, INV-5: every commit stores the open exchanges.
    #[test]
    fn exchanges_of_long_client_ids_keep_the_state_small() {
        let client_id = ClientId::new(&"c".repeat(65_535));
        let long = Publisher { client_id, incarnation: FIRST, epoch: Epoch::new(1) };
        let dedup = Deduplicator::default();
        assert!(dedup.admit_publish(&long, ID));
        let state = dedup.encode();
        assert!(state.len() < 100, "{} bytes", state.len());
        let dedup = Deduplicator::decode(&state).expect("decodes");
        assert!(!dedup.admit_publish(&long, ID));
        assert_eq!(dedup.open_exchanges_of(&long.client_id, FIRST), [ID]);
        dedup.release(&long, ID);
        assert!(dedup.open_exchanges().is_empty());
    }

    /// STO-14: an older stored state can contain the long client ID of an exchange in full.
    #[test]
    fn an_exchange_stored_with_a_long_client_id_is_recognized() {
        let id = "c".repeat(1000);
        let exchanges = vec![(id.as_str(), FIRST, Epoch::new(1), vec![ID.get()])];
        let state = StoredDeduplicator { exchanges, wills: Vec::new() };
        let dedup = Deduplicator::decode(&encode_row(&state)).expect("decodes");
        let client_id = ClientId::new(&id);
        assert!(
            !dedup.admit_publish(
                &Publisher { client_id, incarnation: FIRST, epoch: Epoch::new(2) },
                ID
            )
        );
    }

    /// STO-14: an older stored state can contain the long client ID of a Will in full.
    #[test]
    fn a_will_stored_with_a_long_client_id_is_recognized() {
        let id = "c".repeat(1000);
        let state =
            StoredDeduplicator { exchanges: Vec::new(), wills: vec![(id.as_str(), Epoch::new(4))] };
        let dedup = Deduplicator::decode(&encode_row(&state)).expect("decodes");
        let client_id = ClientId::new(&id);
        assert!(!dedup.admit_will(&Publisher {
            client_id,
            incarnation: FIRST,
            epoch: Epoch::new(4)
        }));
    }
}

//! Recognizes repeated QoS 2 messages and Wills.

use std::collections::{HashMap, HashSet};

use sluice_mqtt::{ClientId, PacketId, QoS};
use sluice_routing::Deduplicator;
use sluice_storage::{Epoch, Incarnation, MessageKind, MessageRef, StorageError};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::format_1::commit::Routed;

/// A commit has only the hash of a longer client ID.
const MAX_ID_BYTES: usize = 64;

pub(super) struct Exchanges {
    open: Deduplicator,
    published_wills: HashSet<(String, Epoch)>,
    /// See [`Routed::resumptions`]. A QoS 2 message of an earlier connection is late.
    released_by: HashMap<(Incarnation, u64), Epoch>,
}

fn will_key(client_id: &str, epoch: Epoch) -> (String, Epoch) {
    match client_id.len() {
        ..=MAX_ID_BYTES => (client_id.to_owned(), epoch),
        _ => (format!("\0{:032x}", xxh3_128(client_id.as_bytes())), epoch),
    }
}

impl Exchanges {
    pub(super) fn new(routed: &Routed<'_>) -> Result<Self, StorageError> {
        Ok(Self {
            open: Deduplicator::decode(routed.exchanges)?,
            published_wills: routed.wills.iter().map(|(id, epoch)| will_key(id, *epoch)).collect(),
            released_by: routed.resumptions.iter().copied().collect(),
        })
    }

    /// Applies the next message or PUBREL of the log. Returns whether it is a repeated message.
    pub(super) fn is_repeat(&mut self, message: &MessageRef) -> bool {
        let (view, publisher) = (message.view(), message.batch().publisher());
        let client_id = publisher.client_id.as_str();
        let session = (publisher.incarnation, xxh3_64(client_id.as_bytes()));
        match (view.kind, view.packet_id) {
            (MessageKind::Publish, Some(id)) if view.qos == QoS::ExactlyOnce => {
                self.released_by.get(&session) > Some(&publisher.epoch)
                    || !self.open.admit_publish(publisher, id)
            }
            (MessageKind::Will, _) => {
                !self.published_wills.insert(will_key(client_id, publisher.epoch))
            }
            (MessageKind::Release, Some(id)) => {
                self.open.release(publisher, id);
                let newest = self.released_by.entry(session).or_default();
                *newest = publisher.epoch.max(*newest);
                false
            }
            (MessageKind::Publish | MessageKind::Release, _) => false,
        }
    }

    pub(super) fn has_published_will(&self, client_id: &ClientId, epoch: Epoch) -> bool {
        self.published_wills.contains(&will_key(client_id.as_str(), epoch))
    }

    pub(super) fn open(&self, client_id: &ClientId, incarnation: Incarnation) -> Vec<PacketId> {
        self.open.open_exchanges_of(client_id, incarnation)
    }
}

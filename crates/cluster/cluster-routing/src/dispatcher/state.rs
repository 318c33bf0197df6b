//! What a dispatcher saves in its checkpoints.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_cluster_queues::Source;
use sluice_cluster_services::Layout;
use sluice_mqtt::{ClientId, PacketId, QoS};
use sluice_storage::{Batch, Incarnation, MessageKind, Publisher, StorageError};

use crate::codec;
use crate::sources::HighestSources;
use crate::tables::Snapshot;

/// How long the messages of a publisher may follow its last retained one.
const MAX_DETOUR_MS: u64 = 2000;

/// The state of a dispatcher at one position of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DispatcherState {
    /// The packet IDs whose QoS 2 PUBLISH is routed, but whose PUBREL is not. The Receive Maximum
    /// limits those of each session.
    exchanges: BTreeMap<String, (Incarnation, BTreeSet<u16>)>,
    /// The publishers that take the detour through the retained log.
    detours: BTreeMap<String, Detour>,
    /// Only for the retained log.
    forwards: HighestSources,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Detour {
    last: Source,
    /// When the last message and the last retained message were received.
    last_ms: u64,
    retained_ms: u64,
}

impl DispatcherState {
    /// Empty bytes are the state of a new log.
    pub fn decode(bytes: &[u8]) -> Result<Self, StorageError> {
        if bytes.is_empty() {
            Ok(Self::default())
        } else {
            codec::decode(bytes, "dispatcher state")
        }
    }

    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// Records a QoS 2 PUBLISH. Returns `false` if it is a duplicate.
    pub fn open_exchange(&mut self, client: &ClientId, session: Incarnation, id: PacketId) -> bool {
        let (incarnation, ids) = self.exchanges.entry(client.as_str().into()).or_default();
        if std::mem::replace(incarnation, session) != session {
            ids.clear();
        }
        ids.insert(id.get())
    }

    /// Turns the states of all publish partitions into those of another layout. The publish log and
    /// the retained log must be routed to their ends, so that no detour is needed any more.
    pub fn split(states: impl IntoIterator<Item = Self>, layout: Layout) -> Vec<Self> {
        let mut split = vec![Self::default(); layout.publish as usize];
        let partition_of = |client: &str| layout.publish_log(client).partition as usize;
        for state in states {
            for (client, open) in state.exchanges {
                split[partition_of(&client)].exchanges.insert(client, open);
            }
        }
        split
    }

    /// Applies a batch, and returns the indices of its PUBRELs and duplicates.
    pub(super) fn deduplicate(&mut self, batch: &Batch) -> Vec<u32> {
        let Publisher { client_id, incarnation, .. } = &**batch.publisher();
        let mut skipped = Vec::new();
        for (index, message) in (0..).zip(batch.views()) {
            let is_new = match (message.kind, message.packet_id) {
                (MessageKind::Publish, Some(id)) if message.qos == QoS::ExactlyOnce => {
                    self.open_exchange(client_id, *incarnation, id)
                }
                (MessageKind::Publish | MessageKind::Will, _) => true,
                (MessageKind::Release, id) => {
                    if let Some(((_, ids), id)) = self.exchanges.get_mut(client_id.as_str()).zip(id)
                    {
                        ids.remove(&id.get());
                    }
                    false
                }
            };
            if !is_new {
                skipped.push(index);
            }
        }
        skipped
    }

    /// Forgets sessions that have ended or have no open exchange. This changes no later output,
    /// because the QoS 2 messages of an ended session are ignored.
    pub(super) fn prune(&mut self, tables: Snapshot<'_>) {
        let incarnation_of =
            |client: &str| Some(tables.session(&ClientId::new(client))?.incarnation);
        self.exchanges.retain(|client, (incarnation, ids)| {
            !ids.is_empty() && incarnation_of(client) == Some(*incarnation)
        });
    }

    pub(super) fn has_detours(&self) -> bool {
        !self.detours.is_empty()
    }

    pub(super) fn is_on_detour(&self, publisher: &ClientId) -> bool {
        self.detours.contains_key(publisher.as_str())
    }

    pub(crate) fn extend_detour(&mut self, batch: &Batch, retains: bool, last: Source) {
        let (publisher, last_ms) = (batch.publisher().client_id.as_str(), batch.received_at_ms());
        let earlier = self.detours.get(publisher).filter(|_| !retains);
        let retained_ms = earlier.map_or(last_ms, |detour| detour.retained_ms);
        self.detours.insert(publisher.into(), Detour { last, last_ms, retained_ms });
    }

    /// A publisher that never pauses extends its detour before the previous forward is routed.
    pub(super) fn has_endless_detour(&self) -> bool {
        self.detours.values().any(|detour| detour.last_ms >= detour.retained_ms + MAX_DETOUR_MS)
    }

    pub(super) fn end_detours(&mut self, routed: Source) {
        self.detours.retain(|_, detour| detour.last > routed);
    }

    pub(super) fn forwards(&mut self) -> &mut HighestSources {
        &mut self.forwards
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Incarnation = Incarnation::new(1);

    /// QOS-1.
    #[test]
    fn an_open_exchange_moves_to_the_new_partition_of_its_client() {
        let clients: Vec<_> = (0..20).map(|n| ClientId::new(&n.to_string())).collect();
        let mut state = DispatcherState::default();
        assert!(clients.iter().all(|client| state.open_exchange(client, FIRST, PacketId::MIN)));
        let layout = Layout { publish: 3, queue: 1 };
        let states =
            DispatcherState::split([DispatcherState::decode(&state.encode()).unwrap()], layout);
        for (partition, mut state) in (0..).zip(states) {
            for client in &clients {
                let is_here = layout.publish_log(client.as_str()).partition == partition;
                assert_eq!(state.open_exchange(client, FIRST, PacketId::MIN), !is_here);
            }
        }
    }

    #[test]
    fn a_new_session_may_use_the_ids_of_the_previous_one() {
        let (mut state, client) = (DispatcherState::default(), ClientId::new("p"));
        assert!(state.open_exchange(&client, FIRST, PacketId::MIN));
        assert!(state.open_exchange(&client, Incarnation::new(2), PacketId::MIN));
    }
}

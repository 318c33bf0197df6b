//! The versions of each client's session.

use std::collections::BTreeSet;
use std::sync::Arc;

use sluice_cluster_services::Layout;
use sluice_mqtt::ClientId;
use sluice_routing::SessionRoute;
use sluice_storage::{Epoch, Incarnation, LogOffset, QueueKey};
use sluice_topic_index::{IdTable, Slab};

use super::versions::Versions;

/// Identifies a client on this node only, so it must not influence any output.
pub(super) type Slot = u32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Session {
    pub(crate) incarnation: Incarnation,
    pub(crate) epoch: Epoch,
    /// `None` while the client is offline.
    pub(crate) node: Option<Arc<str>>,
    pub(crate) has_queue: bool,
    pub(crate) is_application: bool,
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) id: ClientId,
    pub(super) queue_partition: u32,
    pub(super) sessions: Versions<Session>,
    /// The number of entries in the subscription index that use this client's slot.
    pub(super) subscriptions: u32,
}

/// The clients that have a session or a subscription at any position from the floor on.
#[derive(Debug)]
pub(super) struct Clients {
    layout: Layout,
    slots: Slab<Client>,
    by_id: IdTable,
    hasher: ahash::RandomState,
    /// Lets the sessions of a node share its name.
    nodes: BTreeSet<Arc<str>>,
}

impl Clients {
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            layout,
            slots: Slab::new(),
            by_id: IdTable::default(),
            hasher: ahash::RandomState::new(),
            nodes: BTreeSet::new(),
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn get(&self, slot: Slot) -> &Client {
        &self.slots[slot]
    }

    pub(super) fn session(&self, id: &ClientId, position: LogOffset) -> Option<&Session> {
        self.slots[self.find(id)?].sessions.at(position)
    }

    /// Adds the client if necessary, and removes it if `change` leaves it unused.
    pub(super) fn change<R>(
        &mut self,
        id: &ClientId,
        change: impl FnOnce(Slot, &mut Client) -> R,
    ) -> R {
        let slot = self.find(id).unwrap_or_else(|| self.insert(id));
        let client = &mut self.slots[slot];
        let result = change(slot, client);
        if client.subscriptions == 0 && client.sessions.is_empty() {
            self.by_id.remove(self.hash(id), slot);
            self.slots.remove(slot);
        }
        result
    }

    pub(super) fn session_of(&mut self, route: &SessionRoute) -> Session {
        Session {
            incarnation: route.incarnation,
            epoch: route.epoch,
            node: route.is_connected.then(|| self.shared_name(&route.node)),
            has_queue: route.has_queue,
            is_application: route.is_application,
        }
    }

    fn shared_name(&mut self, node: &str) -> Arc<str> {
        self.nodes.get(node).cloned().unwrap_or_else(|| {
            self.nodes.retain(|name| Arc::strong_count(name) > 1);
            let name = Arc::from(node);
            self.nodes.insert(Arc::clone(&name));
            name
        })
    }

    fn insert(&mut self, id: &ClientId) -> Slot {
        let slot = self.slots.insert(Client {
            id: id.clone(),
            queue_partition: self.layout.queue_log(&QueueKey::Device(id.clone())).partition,
            sessions: Versions::default(),
            subscriptions: 0,
        });
        self.by_id.insert(self.hash(id), slot);
        slot
    }

    fn find(&self, id: &ClientId) -> Option<Slot> {
        self.by_id.find(self.hash(id), |slot| self.slots[slot].id == *id)
    }

    fn hash(&self, id: &ClientId) -> u32 {
        self.hasher.hash_one(id) as u32
    }
}

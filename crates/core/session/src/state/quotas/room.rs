//! Finds out whether a message would enlarge a closed queue (docs/decisions/054).

use std::sync::Arc;

use sluice_delivery::{SessionHandle, SessionHandles};
use sluice_mqtt::mount::tenant_of_topic;
use sluice_mqtt::{ClientId, QoS};
use sluice_routing::{QueueOwners, Subscriptions};
use sluice_storage::give_way::OUTSIDE;
use sluice_storage::{Resource, Shortage, TenantStorage, is_integration};

use crate::dependencies::Dependencies;

pub(super) struct Room {
    storage: Arc<TenantStorage>,
    subscriptions: Arc<Subscriptions>,
    session_handles: Arc<SessionHandles>,
    is_cluster: bool,
}

impl Room {
    pub(super) fn new(dependencies: &Dependencies, storage: &Arc<TenantStorage>) -> Self {
        Self {
            storage: Arc::clone(storage),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            session_handles: Arc::clone(&dependencies.session_handles),
            is_cluster: dependencies.peers.is_some(),
        }
    }

    /// Returns the name of a closed queue that would get the message, and what it lacks.
    pub(super) fn closed_queue(
        &self,
        publisher: &ClientId,
        topic: &str,
        qos: QoS,
    ) -> Option<(String, Resource)> {
        let shortages = self.storage.shortages();
        // Besides the topic's tenant, only clients outside tenants can subscribe to it.
        let tenants = tenant_of_topic(topic).into_iter().chain([OUTSIDE]);
        if !tenants.filter_map(|it| shortages.get(it)).flatten().any(Shortage::is_refusing) {
            return None;
        }
        let handles = &self.session_handles;
        let publisher = handles.by_client(publisher.as_str()).map(|handle| handle.id());
        let QueueOwners { sessions, groups } =
            self.subscriptions.queue_owners(topic, qos, publisher);
        let closed = |queue: &str, has_reader: Option<bool>| {
            self.storage.closed_for(queue, has_reader).map(|lacks| (queue.to_owned(), lacks))
        };
        let of_session = sessions.into_iter().find_map(|id| {
            let session = handles.by_id(id).filter(|session| session.is_persistent())?;
            let has_reader = self.takes_room(&session).then(|| is_reading(&session));
            closed(session.client_id().as_str(), has_reader)
        });
        of_session.or_else(|| {
            groups.into_iter().find_map(|(filter, members)| {
                let members = || members.iter().filter_map(|id| handles.by_id(*id));
                let takes_room = members().any(|it| self.takes_room(&it));
                closed(filter.as_str(), takes_room.then(|| members().any(|it| is_reading(&it))))
            })
        })
    }

    /// In a cluster, the messages of APPLICATION clients only pass through the index.
    fn takes_room(&self, session: &SessionHandle) -> bool {
        session.is_persistent() && !(self.is_cluster && session.snapshot().application)
    }
}

fn is_reading(session: &SessionHandle) -> bool {
    session.is_connected()
        || session.is_connected_remotely()
        || is_integration(session.client_id().as_str())
}

//! The subscriptions that have ended with their sessions, until monitoring collects them.

use sluice_mqtt::{ClientId, QoS, TopicFilter};
use sluice_storage::is_integration;

/// Further ones are not noted. Filters without a wildcard get only half of the room, so that the
/// devices of a fleet do not displace its backend.
const MAX_ENDED: usize = 4096;
/// Of a client ID and a filter together.
const MAX_NAME_BYTES: usize = 512;

#[derive(Clone, Debug)]
pub struct EndedSubscription {
    pub client_id: ClientId,
    pub filter: TopicFilter,
    /// The filter that the client had asked for, if a rule had rewritten it.
    pub requested: Option<TopicFilter>,
    pub qos: QoS,
}

#[derive(Debug, Default)]
pub(super) struct Ended(Vec<EndedSubscription>);

impl Ended {
    pub(super) fn note(
        &mut self,
        client_id: &ClientId,
        filter: &TopicFilter,
        requested: Option<&TopicFilter>,
        qos: QoS,
    ) {
        let room = if filter.plain().contains(['+', '#']) { MAX_ENDED } else { MAX_ENDED / 2 };
        if self.0.len() < room
            && client_id.as_str().len() + filter.as_str().len() <= MAX_NAME_BYTES
            && !is_integration(client_id.as_str())
        {
            let (client_id, filter) = (client_id.clone(), filter.clone());
            let requested = requested.filter(|own| own.as_str().len() <= MAX_NAME_BYTES).cloned();
            self.0.push(EndedSubscription { client_id, filter, requested, qos });
        }
    }

    pub(super) fn take(&mut self) -> Vec<EndedSubscription> {
        std::mem::take(&mut self.0)
    }
}

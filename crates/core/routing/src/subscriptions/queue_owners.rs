//! Finds the queues that a message could enlarge, before the message is accepted.

use sluice_delivery::HandleId;
use sluice_mqtt::{QoS, TopicFilter};

use super::table::Subscriptions;

/// The recipients that queue a message if their sessions are persistent.
#[derive(Debug, Default)]
pub struct QueueOwners {
    pub sessions: Vec<HandleId>,
    /// Each with its members.
    pub groups: Vec<(TopicFilter, Vec<HandleId>)>,
}

impl Subscriptions {
    pub fn queue_owners(&self, topic: &str, qos: QoS, publisher: Option<HandleId>) -> QueueOwners {
        let (mut sessions, mut groups) = (Vec::new(), Vec::new());
        self.read().index().matches(
            topic,
            &mut |subscriber| {
                let options = subscriber.entry.options;
                let is_queued = subscriber.entry.queues_qos_0
                    || qos.is_acknowledged() && options.qos.is_acknowledged();
                if is_queued && !options.excludes(|| Some(subscriber.key) == publisher) {
                    sessions.push(subscriber.key);
                }
            },
            &mut |group| {
                if qos.is_acknowledged() {
                    let members: Vec<HandleId> = group.members().map(|it| it.key).collect();
                    groups.push((group.filter().clone(), members));
                }
            },
        );
        QueueOwners { sessions, groups }
    }
}

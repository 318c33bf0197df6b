//! Looks up the subscribers of a topic without routing a message. The throughput quota uses this to
//! charge a publisher for the copies of its message (QUO-2). The REST API and the `$SYS` publisher
//! use it to find out whether a topic has subscribers, and which ones.

use sluice_delivery::HandleId;
use sluice_mqtt::{ClientId, QoS};

use super::subscriptions::Subscriptions;

impl Subscriptions {
    /// A number that changes whenever the results of [`Self::fan_out`] may have changed. Callers
    /// use it to invalidate cached results.
    pub fn version(&self) -> u64 {
        self.version.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Returns up to `limit` sessions with a subscription that matches the topic, and the total
    /// number of matching subscriptions.
    pub fn matching(&self, topic: &str, limit: usize) -> (Vec<HandleId>, usize) {
        let mut handle_ids = Vec::new();
        let mut members = Vec::new();
        self.read().index.matches(
            topic,
            &mut |subscriber| handle_ids.push(subscriber.key),
            &mut |group| members.extend(group.members().map(|member| member.key)),
        );
        handle_ids.append(&mut members);
        let total = handle_ids.len();
        handle_ids.sort_unstable();
        handle_ids.dedup();
        handle_ids.truncate(limit);
        (handle_ids, total)
    }

    /// The number of queues in which the message will be stored, plus the number of matching shared
    /// groups. All other copies are charged to the throughput quota when they are sent (QUO-4).
    pub fn fan_out(&self, topic: &str, qos: QoS, publisher: &ClientId) -> u64 {
        let state = self.read();
        let mut groups = 0;
        let mut queues = Vec::new();
        let mut count_group = |_: &_| groups += 1;
        if !qos.is_acknowledged() {
            state.index.matches_groups(topic, &mut count_group);
            return groups;
        }
        state.index.matches(
            topic,
            &mut |subscriber| {
                if subscriber.entry.options.qos.is_acknowledged() {
                    queues.push((subscriber.key, subscriber.entry.options.no_local));
                }
            },
            &mut count_group,
        );
        drop(state);
        queues.retain(|(handle_id, no_local)| {
            let handle = self.session_handles.by_id(*handle_id);
            handle.is_some_and(|handle| {
                handle.is_persistent() && !(*no_local && handle.client_id() == publisher)
            })
        });
        // A session with several matching subscriptions gets one copy.
        queues.sort_unstable_by_key(|(handle_id, _)| *handle_id);
        queues.dedup_by_key(|(handle_id, _)| *handle_id);
        groups + queues.len() as u64
    }
}

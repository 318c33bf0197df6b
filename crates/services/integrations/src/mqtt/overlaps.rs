//! Lets a message that matches several of the bridge's filters arrive once.
//!
//! A broker may send one copy for each matching subscription (MQTT-3.3.4-5). The bridge therefore
//! does not subscribe to a filter that another includes. The overlapping filters that remain get
//! Subscription Identifiers, which tell a further copy from a further message.

use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;
use sluice_mqtt::codec::Publish;
use sluice_mqtt::{QoS, covers, overlap};

use super::identifiers::route_ids;
use super::topics::Route;

/// Further copies of one message count as a new message.
const MAX_IDS: usize = 1000;

/// The subscriptions that bring the messages of all these routes.
pub(super) fn subscriptions(routes: &[Route]) -> Vec<Route> {
    // A shared subscription gets only some of its messages.
    let are_plain = |a: &Route, b: &Route| !a.filter.is_shared() && !b.filter.is_shared();
    let includes = |a: &Route, b: &Route| {
        are_plain(a, b) && a.qos >= b.qos && covers(a.filter.as_str(), b.filter.as_str())
    };
    let mut needed: Vec<&Route> = Vec::new();
    for route in routes {
        if !needed.iter().any(|other| includes(other, route)) {
            needed.retain(|other| !includes(route, other));
            needed.push(route);
        }
    }
    let mut subscriptions = Vec::new();
    for (id, &route) in (1..).zip(&needed) {
        let overlaps = needed.iter().any(|&other| {
            are_plain(other, route)
                && other.filter != route.filter
                && overlap(other.filter.as_str(), route.filter.as_str())
        });
        let mut subscription = route.clone();
        subscription.id = overlaps.then_some(id);
        subscriptions.push(subscription);
    }
    subscriptions
}

/// Finds the further copies of a message on one connection. They follow the first one directly.
#[derive(Default)]
pub(super) struct Copies {
    hasher: RandomState,
    last: Mutex<Option<LastMessage>>,
}

struct LastMessage {
    hash: u64,
    qos: QoS,
    /// The subscriptions that have brought it so far.
    ids: Vec<u32>,
}

impl Copies {
    /// Call this for each message in order. A copy with a higher QoS is not needless, because the
    /// subscribers would miss its guarantees.
    pub(super) fn is_needless(&self, publish: &Publish<'_>) -> bool {
        let ids = route_ids(publish);
        if ids.is_empty() {
            return false;
        }
        let hash = self.hasher.hash_one((publish.topic, publish.payload));
        let mut last = self.last.lock();
        if let Some(last) = last.as_mut()
            && last.hash == hash
            && last.qos >= publish.qos
            && last.ids.len() + ids.len() <= MAX_IDS
            && !ids.iter().any(|id| last.ids.contains(id))
        {
            last.ids.extend(ids);
            return true;
        }
        *last = Some(LastMessage { hash, qos: publish.qos, ids });
        false
    }
}

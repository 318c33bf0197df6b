//! The Subscription Identifiers of the bridge.
//!
//! The lowest bit is set for a subscription that has requested no retained messages, so all its
//! messages are live. The other bits are the ID of the route, if it [overlaps](super::overlaps).

use sluice_mqtt::RetainHandling;
use sluice_mqtt::codec::Publish;

use super::topics::Route;

const LIVE: u32 = 1;

pub(super) fn identifier(route: &Route, retain_handling: RetainHandling) -> Option<u32> {
    let live = if retain_handling == RetainHandling::DoNotSend { LIVE } else { 0 };
    let id = (route.id.unwrap_or(0) << 1) | live;
    (id != 0).then_some(id)
}

/// If not, the message can still be live.
pub(super) fn is_marked_live(publish: &Publish<'_>) -> bool {
    publish.subscription_ids.iter().any(|id| id & LIVE != 0)
}

/// The IDs of the overlapping routes that have brought the message.
pub(super) fn route_ids(publish: &Publish<'_>) -> Vec<u32> {
    publish.subscription_ids.iter().map(|id| id >> 1).filter(|id| *id != 0).collect()
}

//! The subscriptions that a client has asked for in vain. Only its timeline knows them.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use sluice_events::history::{ClientEvent, ClientEventKind, History as Timeline};

use crate::view::View;

/// How many of a client's events are searched.
const EVENTS: usize = 5000;

#[derive(Debug)]
pub struct Denial {
    /// `None` if it was invalid.
    pub filter: Option<String>,
    pub reason: Box<str>,
    /// The Unix time of the last attempt, in milliseconds.
    pub time_ms: u64,
}

#[derive(Debug, Default)]
pub struct Denials {
    /// Newest first, and one for each filter.
    pub all: Vec<Denial>,
    /// The timeline omits some of the client's subscription events.
    pub is_partial: bool,
}

/// Those of the sessions that the client had during the period.
pub(super) fn find(
    timeline: &Timeline,
    view: &View,
    client: &str,
    period: &RangeInclusive<u64>,
) -> Denials {
    let global = view.client_id(client);
    let is_own =
        |it: &ClientEvent| it.is_about(&global) && view.has_event(it) && it.time <= *period.end();
    let is_start =
        |it: &ClientEvent| it.session_present == Some(false) && it.time <= *period.start();
    let start = timeline.clients.find(None, 1, |it| is_own(it) && is_start(it)).pop();
    let is_forgotten = start.is_none() && timeline.clients.complete_since_ms() > *period.start();
    let since_ms = start.map_or(0, |(_, event)| event.time);
    let kinds = [ClientEventKind::SubscribeDenied, ClientEventKind::EventsOmitted];
    let is_wanted = |it: &ClientEvent| kinds.contains(&it.kind) && it.time >= since_ms;
    let events = timeline.clients.find(None, EVENTS, |it| is_wanted(it) && is_own(it));
    let mut denials =
        Denials { all: Vec::new(), is_partial: is_forgotten || events.len() == EVENTS };
    let mut seen = BTreeSet::new();
    for (_, event) in events {
        let filter = event.subscription.map(|it| view.shown_filter_text(&it.topic_filter));
        if event.kind == ClientEventKind::EventsOmitted {
            denials.is_partial = true;
        } else if seen.insert(filter.clone()) {
            let reason = event.reason.unwrap_or_default();
            denials.all.push(Denial { filter, reason, time_ms: event.time });
        }
    }
    denials
}

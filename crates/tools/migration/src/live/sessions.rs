//! Turns the sessions in a REST API into Sluice's, and reports what they lose.

use std::collections::BTreeMap;

use sluice_mqtt::disallowed::is_disallowed;
use sluice_mqtt::{ClientId, QoS, RetainHandling, SubscriptionOptions, TopicFilter};

use crate::{Import, ImportedSession};

/// How many clients the report names for each cause.
const MAX_NAMES: usize = 50;
const MAX_SUBSCRIPTION_ID: u32 = 268_435_455;

pub(super) const VANISHED: &str = "sessions that were listed, but then not found, are not \
    imported; if they still exist, repeat the import with --overwrite";

pub(super) struct LiveSession {
    pub(super) client_id: String,
    pub(super) is_application: bool,
    pub(super) expiry_s: Option<u32>,
    pub(super) offline_since_s: Option<u64>,
    pub(super) subscriptions: Vec<LiveSubscription>,
}

pub(super) struct LiveSubscription {
    pub(super) filter: String,
    pub(super) qos: u8,
    pub(super) no_local: bool,
    pub(super) retain_as_published: bool,
    pub(super) retain_handling: u8,
    pub(super) id: Option<u32>,
}

/// The affected clients for each cause.
#[derive(Default)]
pub(super) struct Losses(BTreeMap<&'static str, Vec<String>>);

impl Losses {
    pub(super) fn add(&mut self, cause: &'static str, client: impl Into<String>) {
        self.0.entry(cause).or_default().push(client.into());
    }

    pub(super) fn report(self, lines: &mut Vec<String>) {
        for (cause, clients) in self.0 {
            let (named, others) = clients.split_at(clients.len().min(MAX_NAMES));
            let more = (!others.is_empty()).then(|| format!(" and {} more", others.len()));
            lines.push(format!("{cause}: {}{}", named.join(", "), more.unwrap_or_default()));
        }
    }
}

/// Adds the sessions that have not expired at `now_s`.
pub(super) fn add_sessions(sessions: Vec<LiveSession>, now_s: u64, import: &mut Import) {
    let (mut stops, mut notes) = (Losses::default(), Losses::default());
    for session in sessions {
        let LiveSession { client_id, is_application, expiry_s, .. } = session;
        // The clock of the other broker may be ahead.
        let offline_since_s = session.offline_since_s.map(|since_s| since_s.min(now_s));
        let times = offline_since_s.zip(expiry_s);
        if times.is_some_and(|(since_s, expiry_s)| since_s + u64::from(expiry_s) <= now_s) {
            notes.add("expired sessions, not imported", client_id);
            continue;
        }
        if client_id.is_empty()
            || is_disallowed(&client_id)
            || client_id.starts_with("$integration/")
        {
            stops.add("Sluice refuses these client IDs", format!("{client_id:?}"));
            continue;
        }
        let mut subscriptions = Vec::new();
        for subscription in session.subscriptions {
            match subscription.translate() {
                Some(translated) => subscriptions.push(translated),
                None => stops.add(
                    "subscriptions that Sluice cannot continue, not imported",
                    format!("{} of {client_id}", subscription.filter),
                ),
            }
        }
        import.sessions.push(ImportedSession {
            client_id: ClientId::new(&client_id),
            // The owner depends on the provider that accepts the client, and a wrong one would lock
            // the client out. Sessions had no owner in the other broker either.
            owner: None,
            is_application,
            expiry_s,
            offline_since_s,
            subscriptions,
            queue: Vec::new(),
            unreleased: Vec::new(),
        });
    }
    stops.report(&mut import.stops);
    notes.report(&mut import.notes);
}

impl LiveSubscription {
    fn translate(&self) -> Option<(TopicFilter, SubscriptionOptions)> {
        let filter = TopicFilter::new(&self.filter).and_then(|filter| filter.expanded()).ok()?;
        // A position in a stream of the other broker means nothing in Sluice.
        if filter.is_replay() || filter.is_shared_replay() || filter.unserved_prefix().is_some() {
            return None;
        }
        let options = SubscriptionOptions {
            qos: QoS::from_bits(self.qos)?,
            // EMQX's `ignore_loop_deliver` sets it even where MQTT-3.8.3-4 forbids it.
            no_local: self.no_local && !filter.is_shared(),
            retain_as_published: self.retain_as_published,
            retain_handling: match self.retain_handling {
                0 => RetainHandling::SendAtSubscribe,
                1 => RetainHandling::SendIfNew,
                2 => RetainHandling::DoNotSend,
                _ => return None,
            },
            subscription_id: self.id.filter(|id| (1..=MAX_SUBSCRIPTION_ID).contains(id)),
        };
        Some((filter, options))
    }
}

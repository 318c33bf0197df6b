//! The clients that a crash of a single node would cut off. Clean sessions leave no trace there,
//! while a cluster has their rows in Kafka.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_session::SessionViews;
use sluice_storage::is_integration;
use sluice_telemetry::metrics;

use super::gone_subscribers::{MAX_SAVED, Vacancies, Vacancy, fixed_levels};
use crate::problems::problem::MAX_NAME_BYTES;

/// The clients and subscriptions that one update visits.
const VISITS_PER_UPDATE: usize = 2000;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(in crate::problems) struct Census {
    pub(super) connected: u64,
    /// The widest filters.
    pub(super) subscribers: Vacancies,
    /// The widest filters of the clients up to `cursor`.
    #[serde(skip)]
    widest: BTreeMap<(usize, Arc<str>), (ClientId, TopicFilter)>,
    #[serde(skip)]
    cursor: Option<ClientId>,
}

impl Census {
    /// A large fleet takes many updates to change `subscribers`.
    pub(super) fn update(&mut self, sessions: &SessionViews) {
        self.connected = metrics::CONNECTED_SESSIONS.get().max(0) as u64;
        let (after, widest) = (self.cursor.as_ref().map_or("", ClientId::as_str), &mut self.widest);
        self.cursor =
            sessions.some_subscriptions(after, VISITS_PER_UPDATE, &mut |client_id, filter| {
                let is_short = client_id.as_str().len().max(filter.plain().len()) <= MAX_NAME_BYTES;
                if is_short && !is_integration(client_id.as_str()) {
                    let rank = (fixed_levels(filter.plain()), filter.to_arc_str());
                    widest.entry(rank).or_insert((client_id.clone(), filter));
                }
                if widest.len() > MAX_SAVED {
                    widest.pop_last();
                }
            });
        if self.cursor.is_some() {
            return;
        }
        let subscribers = std::mem::take(widest).into_values().filter_map(|(client_id, filter)| {
            let qos = sessions.subscription(&client_id, &filter)?.options.qos;
            Some((filter.plain().to_owned(), Vacancy::new(&client_id, qos, 0)))
        });
        self.subscribers = subscribers.collect();
    }

    /// Ignores the coming and going of a few devices.
    pub(in crate::problems) fn resembles(&self, other: &Self) -> bool {
        self.connected.abs_diff(other.connected) <= self.connected / 16
            && self.wildcards().eq(other.wildcards())
    }

    fn wildcards(&self) -> impl Iterator<Item = &String> {
        self.subscribers.keys().filter(|filter| filter.contains(['+', '#']))
    }
}

//! Asks the topic service about subscriptions. This comes before their change, which holds the
//! session's lock, and only looks the decisions up.

use std::collections::HashSet;

use sluice_mqtt::{ClientId, QoS, TopicFilter};
use sluice_rules::{Client, Rewrites};
use sluice_security::{Decisions, Grant};

use super::change::Subscribing;
use super::resolve::rewrite;
use crate::client::conn::mount_of;

/// A client keeps this many approvals of subscriptions that it no longer has.
const SPARE_APPROVALS: usize = 64;

/// A subscription, with its global filters.
pub(super) struct Subscription {
    pub(super) filter: TopicFilter,
    /// The client's own filter, if a rule has rewritten it.
    pub(super) requested: Option<TopicFilter>,
    pub(super) qos: QoS,
}

impl Subscription {
    pub(super) fn own(&self) -> &TopicFilter {
        self.requested.as_ref().unwrap_or(&self.filter)
    }
}

impl Subscribing {
    /// Asks about the subscriptions of a session that is going to be resumed. Those that are denied
    /// now stay, and their messages raise questions of their own. Returns `false` if the service is away.
    pub(crate) async fn ask_about_stored(&self, client_id: &ClientId, grant: &Grant) -> bool {
        !self.ask_service(grant, &self.stored(client_id)).await.is_incomplete
    }

    pub(super) async fn ask_service(&self, grant: &Grant, wanted: &[Subscription]) -> Decisions {
        match &self.security.config().topic_service {
            Some(service) => service.ask_about_filters(grant, &self.checked(grant, wanted)).await,
            None => Decisions::default(),
        }
    }

    pub(super) fn stored(&self, client_id: &ClientId) -> Vec<Subscription> {
        let Some(handle) = self.session_handles.by_client(client_id.as_str()) else {
            return Vec::new();
        };
        let subscription = |filter: TopicFilter| {
            let qos = self.subscriptions.get(handle.id(), &filter)?.options.qos;
            let requested = self.subscriptions.requested(handle.id(), &filter);
            Some(Subscription { requested: requested.map(|it| it.filter().clone()), filter, qos })
        };
        self.subscriptions.filters(handle.id()).into_iter().filter_map(subscription).collect()
    }

    /// The subscription that these rules make of a client's global filter.
    pub(super) fn rewritten(
        &self,
        (grant, client): (&Grant, &Client<'_>),
        rules: &Rewrites,
        own: &TopicFilter,
        qos: QoS,
    ) -> Option<Subscription> {
        let mount = self.rule_mount(mount_of(Some(grant)), own);
        Some(match rewrite(rules, &mount, own, client).ok()? {
            Some((filter, _)) => Subscription { filter, requested: Some(own.clone()), qos },
            None => Subscription { filter: own.clone(), requested: None, qos },
        })
    }

    /// Keeps the approvals of a client that subscribes to ever new filters from piling up.
    pub(super) fn forget_old_approvals(&self, client_id: &ClientId, grant: &Grant) {
        let handle = self.session_handles.by_client(client_id.as_str());
        let count = handle.map_or(0, |handle| self.subscriptions.count(handle.id()));
        // A subscription needs up to two approvals.
        if grant.approvals() > 4 * count + SPARE_APPROVALS {
            let needed = self.checked(grant, &self.stored(client_id));
            let needed: HashSet<String> = needed.into_iter().map(|(filter, _)| filter).collect();
            grant.retain_approvals(|filter| needed.contains(filter));
        }
    }

    /// The filters to which `Change::check` applies the client's rules.
    fn checked(&self, grant: &Grant, subscriptions: &[Subscription]) -> Vec<(String, QoS)> {
        let (mount, mut filters) = (mount_of(Some(grant)), Vec::new());
        for Subscription { filter, requested, qos } in subscriptions {
            let result = mount.own_filter(filter).filter(|own| {
                requested.is_none() || filter.is_replay() || grant.checks_rewritten(own.plain())
            });
            for own in requested.iter().filter_map(|it| mount.own_filter(it)).chain(result) {
                let topics = self.catalog.topics(mount, &own).ok();
                filters.extend(topics.map(|topics| (topics.plain().to_owned(), *qos)));
            }
        }
        filters
    }
}

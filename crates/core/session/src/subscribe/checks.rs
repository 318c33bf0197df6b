//! Decides whether a client may have a subscription.

use std::sync::Arc;

use sluice_delivery::HandleId;
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{QoS, TopicFilter, is_client_event, is_integration_topic};
use sluice_routing::{Subscriptions, subscription_bytes};
use sluice_security::{Decisions, Grant};

use super::denial::Denial;
use super::streams::catalog::Catalog;
use crate::config::{Config, TopicRestriction};
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::limits::SessionLimits;
use crate::state::quotas::shares::AllShares;

/// How many more subscriptions the client may add, and how much more memory they may use.
#[derive(Clone, Copy)]
pub(super) struct Allowance {
    subscriptions: usize,
    /// Subscriptions whose filter contains the `+` wildcard.
    plus_filters: usize,
    shared_filters: usize,
    bytes: u64,
}

impl Allowance {
    /// Returns the allowance that remains after one subscription, or `None` if a limit is reached.
    pub(super) fn after(self, filter: &TopicFilter) -> Option<Self> {
        Some(Self {
            subscriptions: self.subscriptions.checked_sub(1)?,
            plus_filters: self.plus_filters.checked_sub(filter.plain().contains('+').into())?,
            shared_filters: self.shared_filters.checked_sub(filter.is_shared().into())?,
            ..self.after_bytes(subscription_bytes(filter))?
        })
    }

    pub(super) fn after_bytes(self, bytes: u64) -> Option<Self> {
        Some(Self { bytes: self.bytes.checked_sub(bytes)?, ..self })
    }

    /// Returns the allowance after a subscription is deleted.
    pub(super) fn without(self, filter: &TopicFilter) -> Self {
        Self {
            subscriptions: self.subscriptions.saturating_add(1),
            plus_filters: self.plus_filters.saturating_add(filter.plain().contains('+').into()),
            shared_filters: self.shared_filters.saturating_add(filter.is_shared().into()),
            bytes: self.bytes.saturating_add(subscription_bytes(filter)),
        }
    }
}

pub(super) struct Checks {
    config: Config,
    session_limits: SessionLimits,
    subscriptions: Arc<Subscriptions>,
    catalog: Arc<Catalog>,
}

impl Checks {
    pub(super) fn new(
        dependencies: &Dependencies,
        engine: &Arc<dyn Engine>,
        catalog: &Arc<Catalog>,
        shares: &Arc<AllShares>,
    ) -> Self {
        Self {
            config: dependencies.config.clone(),
            session_limits: SessionLimits::new(dependencies, engine, shares),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            catalog: Arc::clone(catalog),
        }
    }

    pub(super) fn allowance(&self, handle: HandleId) -> Allowance {
        let Self { config, subscriptions, .. } = self;
        let max_count = config.max_subscriptions_per_client.get().unwrap_or(usize::MAX);
        let max_plus_filters = config.max_plus_filters.get().unwrap_or(usize::MAX);
        let max_shared = config.max_shared_filters.get().unwrap_or(usize::MAX);
        let max_bytes = config.sessions_max_bytes.get().map_or(u64::MAX, |max| max.per_client);
        let free_bytes = max_bytes.saturating_sub(subscriptions.bytes_of(handle));
        Allowance {
            subscriptions: max_count.saturating_sub(subscriptions.count(handle)),
            plus_filters: max_plus_filters.saturating_sub(subscriptions.count_plus_filters(handle)),
            shared_filters: max_shared.saturating_sub(subscriptions.count_shared(handle)),
            bytes: free_bytes.min(self.session_limits.free_bytes()),
        }
    }

    /// Applies the client's topic rules, and the restrictions of the configuration, to a filter
    /// without its mount.
    pub(super) fn check_access(
        &self,
        grant: Option<&Grant>,
        decisions: &Decisions,
        mount: &Mount,
        filter: &TopicFilter,
        qos: Option<QoS>,
    ) -> Result<(), Denial> {
        let topics = self.catalog.topics(mount, filter)?;
        // An anonymous client has no grant (set of permissions). It may subscribe to anything
        // except the connect and disconnect events under `$SYS`.
        let is_allowed = match grant {
            Some(grant) => grant.may_subscribe_with(topics.plain(), qos),
            None => !is_client_event(topics.plain()),
        };
        if !is_allowed || is_integration_topic(topics.plain()) {
            return Err(Denial::Rules);
        }
        if grant.is_some_and(|grant| grant.leaves_filter_to_service(topics.plain(), qos))
            && !decisions.allows(topics.plain(), qos).ok_or(Denial::NoAnswer)?
        {
            return Err(Denial::Service);
        }
        match self.config.restriction_of(&topics) {
            Some(TopicRestriction::TooManyLevels) => Err(Denial::TooManyLevels),
            Some(TopicRestriction::DisallowedText) => Err(Denial::DisallowedText),
            Some(TopicRestriction::RootWildcard) => Err(Denial::RootWildcard),
            Some(TopicRestriction::SharedSubscription) => Err(Denial::SharesDisabled),
            None => Ok(()),
        }
    }

    /// If `mqtt.shared-subscriptions.app-without-entity` is `false`, APPLICATION clients may use
    /// only shared subscriptions that an administrator has created (SHR-4).
    pub(super) fn check_group(
        &self,
        is_application: bool,
        filter: &TopicFilter,
    ) -> Result<(), Denial> {
        let needs_registration = is_application && !self.config.allow_unregistered_app_shares;
        if needs_registration && self.subscriptions.shared().find(filter).is_none() {
            Err(Denial::UnregisteredGroup)
        } else if self.subscriptions.collides_with_group(filter) {
            Err(Denial::GroupCollision)
        } else {
            Ok(())
        }
    }
}

//! What a grant keeps for the topic service.
//!
//! The outbox cannot wait for the service, so a subscription that the service has approved stands
//! for its messages. While all subscriptions of a client are approved or covered by its own rules,
//! no message needs a lookup.

use std::collections::HashSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use sluice_mqtt::covers;

use super::database_login::Login;
use crate::rules::permissions::Permissions;

#[derive(Debug)]
pub(crate) struct ServiceClient {
    pub(crate) login: Login,
    /// The rules for topics that the service ignores. `None`: they do not compile for this client.
    pub(crate) later_rules: OnceLock<Option<Permissions>>,
    approved_filters: RwLock<HashSet<Box<str>, ahash::RandomState>>,
    /// A subscription may deliver topics that nobody has allowed.
    needs_approval: AtomicBool,
}

impl ServiceClient {
    pub(crate) fn new(login: Login) -> Self {
        Self {
            login,
            later_rules: OnceLock::new(),
            approved_filters: RwLock::default(),
            needs_approval: AtomicBool::new(false),
        }
    }

    pub(crate) fn approve(&self, filter: &str) {
        self.approved_filters.write().insert(filter.into());
    }

    pub(crate) fn approvals(&self) -> usize {
        self.approved_filters.read().len()
    }

    pub(crate) fn retain_approvals(&self, keeps: impl Fn(&str) -> bool) {
        self.approved_filters.write().retain(|filter| keeps(filter));
    }

    pub(crate) fn require_approval(&self) {
        self.needs_approval.store(true, Ordering::Release);
    }

    /// Decides about a topic that none of the client's own rules matches.
    pub(crate) fn may_receive(&self, topic: &str) -> bool {
        !self.needs_approval.load(Ordering::Acquire) || {
            let filters = self.approved_filters.read();
            filters.contains(topic) || filters.iter().any(|filter| covers(filter, topic))
        }
    }
}

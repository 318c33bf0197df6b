//! What a grant keeps for the topic service.
//!
//! In EMQX's dialect, a subscription that the service has approved stands for its messages. While all
//! subscriptions of a client are approved or covered by its own rules, no message needs a lookup.

use std::collections::{HashMap, HashSet};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use sluice_mqtt::{QoS, covers};

use super::database_login::Login;
use crate::rules::permissions::Permissions;
use crate::rules::question::{Question, Usage};

#[derive(Debug)]
pub(crate) struct ServiceClient {
    pub(crate) login: Login,
    /// The rules for topics that the service ignores. `None`: they do not compile for this client.
    pub(crate) later_rules: OnceLock<Option<Permissions>>,
    filters: RwLock<Filters>,
    /// A subscription may deliver topics that nobody has allowed.
    needs_approval: AtomicBool,
}

#[derive(Debug, Default)]
struct Filters {
    approved: HashSet<Box<str>, ahash::RandomState>,
    /// With the QoS that the service was asked about.
    denied: HashMap<Box<str>, QoS, ahash::RandomState>,
}

impl ServiceClient {
    pub(crate) fn new(login: Login) -> Self {
        Self {
            login,
            later_rules: OnceLock::new(),
            filters: RwLock::default(),
            needs_approval: AtomicBool::new(false),
        }
    }

    pub(crate) fn approve(&self, filter: &str) {
        self.filters.write().approved.insert(filter.into());
    }

    /// The session may have this subscription already.
    pub(crate) fn deny(&self, filter: &str, qos: QoS) {
        self.filters.write().denied.insert(filter.into(), qos);
        self.require_approval();
    }

    pub(crate) fn approvals(&self) -> usize {
        let filters = self.filters.read();
        filters.approved.len() + filters.denied.len()
    }

    pub(crate) fn retain_approvals(&self, keeps: impl Fn(&str) -> bool) {
        let Filters { approved, denied } = &mut *self.filters.write();
        approved.retain(|filter| keeps(filter));
        denied.retain(|filter, _| keeps(filter) && !approved.contains(filter));
    }

    pub(crate) fn require_approval(&self) {
        self.needs_approval.store(true, Ordering::Release);
    }

    /// Whether the approved filters allow a topic that none of the client's own rules matches.
    pub(crate) fn may_receive(&self, topic: &str) -> bool {
        !self.needs_approval.load(Ordering::Acquire) || {
            let filters = &self.filters.read().approved;
            filters.contains(topic) || filters.iter().any(|filter| covers(filter, topic))
        }
    }

    /// Returns a question for each denied filter that matches the topic.
    pub(crate) fn questions_about_denied(&self, topic: &str) -> Vec<Question> {
        let filters = self.filters.read();
        let matching = filters.denied.iter().filter(|(filter, _)| covers(filter, topic));
        matching.map(|(filter, qos)| Question::new(Usage::Receive, filter, *qos)).collect()
    }
}

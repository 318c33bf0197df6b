//! Rewrite rules that take messages away from subscribers, to topics that have none.
//!
//! An expression cannot be inverted, so this looks at the rewrites that really happen. Times are by
//! the wall clock.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use sluice_mqtt::mount::{Mount, TenantName, tenant_of_topic};
use sluice_rules::Rewrites;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::gone_subscribers::{GRACE_MS, MAX_LOST_TOPICS, MAX_REPORTED, MIN_MESSAGES, QUIET_MS};
use super::sources::Sources;
use super::timing::RESTART_GRACE_MS;
use super::words::{Examples, count};
use crate::problems::problem::MAX_CLIENTS;

const MAX_TRACKED: usize = 32;

/// By the source of the rule.
pub(super) type ByRule = BTreeMap<String, Diversion>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Diversion {
    since_ms: u64,
    lost: u64,
    last_loss_ms: u64,
    /// The old and the new topics of the latest losses.
    topics: VecDeque<[Box<str>; 2]>,
    /// One of the subscriptions has had QoS 1 or 2.
    is_reliable: bool,
}

pub(super) struct Diversions {
    window_ms: u64,
    started_ms: u64,
    by_rule: ByRule,
}

impl Diversions {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, started_ms: 0, by_rule: ByRule::new() }
    }

    pub(super) fn open(&self) -> usize {
        self.by_rule.values().filter(|diversion| diversion.lost >= MIN_MESSAGES).count()
    }

    pub(super) fn save(&self) -> ByRule {
        self.by_rule.clone()
    }

    pub(super) fn restore(&mut self, saved: ByRule, now_ms: u64) {
        (self.by_rule, self.started_ms) = (saved, now_ms);
        self.by_rule.values_mut().for_each(|diversion| diversion.last_loss_ms = now_ms);
    }

    pub(super) fn check(&mut self, sources: &Sources, now_ms: u64) -> Vec<Finding> {
        let rules = sources.rules.current();
        let is_heard = |topic: &str| sources.subscriptions.recipients(topic).count > 0;
        for (topics, messages) in sources.subscriptions.samples().rewritten.take() {
            let [old, new] = &topics;
            if is_heard(old)
                && !is_heard(new)
                && let Some(source) = source(rules.rewrites(), old, new)
                && (self.by_rule.len() < MAX_TRACKED || self.by_rule.contains_key(source))
            {
                let first = Diversion { since_ms: now_ms, ..Diversion::default() };
                let diversion = self.by_rule.entry(source.to_owned()).or_insert(first);
                diversion.lose(topics, messages, now_ms);
            }
        }
        let may_return = now_ms < self.started_ms + RESTART_GRACE_MS.min(self.window_ms);
        self.by_rule.retain(|rule, diversion| {
            diversion.topics.retain(|[old, new]| {
                let is_in_force = source(rules.rewrites(), old, new) == Some(rule.as_str());
                is_in_force && (may_return || is_heard(old)) && !is_heard(new)
            });
            !diversion.topics.is_empty() && now_ms < diversion.last_loss_ms + QUIET_MS
        });
        let grace_ms = GRACE_MS.min(self.window_ms);
        let all = self.by_rule.iter_mut();
        let due = all.filter(|(_, it)| it.lost >= MIN_MESSAGES && it.since_ms + grace_ms <= now_ms);
        due.take(MAX_REPORTED).filter_map(|(rule, it)| it.finding(rule, sources)).collect()
    }
}

impl Diversion {
    fn lose(&mut self, topics: [Box<str>; 2], messages: u64, now_ms: u64) {
        self.lost += messages;
        self.last_loss_ms = now_ms;
        if !self.topics.contains(&topics) {
            self.topics.truncate(MAX_LOST_TOPICS - 1);
            self.topics.push_front(topics);
        }
    }

    fn finding(&mut self, rule: &str, sources: &Sources) -> Option<Finding> {
        let ([old, new], lost) = (self.topics.front()?, count(self.lost, "message"));
        let (_, subscribers) = sources.sessions.subscribers(old, MAX_CLIENTS);
        self.is_reliable |= subscribers.iter().any(|it| it.options.qos.is_acknowledged());
        let finding = Finding::new(
            ProblemKind::MessagesDiverted,
            format!("the rewrite rule for {rule} has sent at least {lost} to no subscriber"),
            format!("the subscribers of topics such as {old:.64}, which becomes {new:.64}"),
            "Subscribe to the new topics, or change the rule. If it is meant to discard these \
             messages, silence this problem.",
        );
        let clients = Examples::of(subscribers.iter().map(|it| it.client_id.as_str()));
        Some(finding.about(rule).critical_if(self.is_reliable).with_clients(clients))
    }
}

/// The source of the rule for `old`, unless that rule is known to have another result by now.
fn source<'a>(rewrites: &'a Rewrites, old: &str, new: &str) -> Option<&'a str> {
    let within = |mount: &Mount| {
        let (old, new) = (mount.own_topic(old)?, mount.own_topic(new)?);
        let index = rewrites.rule_for_topic(old)?;
        rewrites.may_turn(index, old, new).then(|| rewrites.source(index))
    };
    let tenant = || TenantName::new(tenant_of_topic(old)?).ok();
    within(Mount::root()).or_else(|| within(&Mount::tenant(&tenant()?)))
}

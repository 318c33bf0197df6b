//! Checks everything that stores a topic or a filter against a change of the rewrite rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::{DelayedMessages, RetainedTable, Subscriptions};
use sluice_rules::{Kind, RewriteChange, RuleStore};
use sluice_security::{AuthRules, Configurable, CredentialValue, Security};
use sluice_storage::History;

use super::rewrite_access::{STAND_IN, StoredRules, below};
use crate::dependencies::Dependencies;
use crate::subscribe::change::Subscribing;
use crate::subscribe::moves::impact::{AffectedKind, AffectedList, Impact};

const PAGE_LEN: usize = 256;

/// For each filter that has a schema, the name of its type.
pub type Bindings = BTreeMap<String, String>;

/// A change, and what the visit of all sessions has found.
pub(super) struct Findings {
    pub(super) change: Arc<RewriteChange>,
    pub(super) impact: Impact,
    pub(super) integrations: Vec<ClientId>,
    /// The groups that their members can leave.
    pub(super) drained: BTreeSet<String>,
    pub(super) bindings: Bindings,
}

/// Gets the name and the filter of a holder, and why it does not follow the change.
type Report<'a> = &'a mut dyn FnMut(&str, &str, &str);

pub(super) struct Holders {
    rules: Arc<RuleStore>,
    security: Arc<Security>,
    history: Arc<dyn History>,
    subscribing: Arc<Subscribing>,
    subscriptions: Arc<Subscriptions>,
    delayed: Arc<DelayedMessages>,
    retained: Arc<RetainedTable>,
}

impl Holders {
    pub(super) fn new(dependencies: &Dependencies, subscribing: &Arc<Subscribing>) -> Self {
        Self {
            rules: Arc::clone(&dependencies.rules),
            security: Arc::clone(&dependencies.security),
            history: Arc::clone(&dependencies.message_history),
            subscribing: Arc::clone(subscribing),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            delayed: Arc::clone(&dependencies.delayed),
            retained: Arc::clone(&dependencies.retained),
        }
    }

    /// Blocks.
    pub(super) fn check(&self, mut found: Findings) -> Impact {
        for &kind in AffectedKind::ALL {
            let mut list = AffectedList::default();
            self.check_kind(kind, &found, &mut |name, filter, why| {
                list.push(kind, name, filter, why)
            });
            found.impact.staying.append(list);
        }
        found.impact
    }

    fn check_kind(&self, kind: AffectedKind, found: &Findings, report: Report<'_>) {
        let (change, rules) = (&*found.change, self.rules.current());
        match kind {
            AffectedKind::HistoryExclusion => {
                let excluded = self.history.policy().excluded.clone();
                let filters = Vec::from_iter(excluded.iter().map(String::as_str));
                self.property(change, "history", &filters, "the history shows them", report);
            }
            AffectedKind::Integration => {
                for id in &found.integrations {
                    for filter in self.subscribing.filters(id) {
                        self.reader(change, id.as_str(), &filter, report);
                    }
                }
            }
            AffectedKind::Stream => {
                rules
                    .streams()
                    .iter()
                    .for_each(|it| self.reader(change, it.name(), it.filter(), report));
            }
            AffectedKind::SenderRule => {
                let filters = rules.list(Kind::Sender).iter();
                let filters = Vec::from_iter(filters.filter_map(|it| it["topic_filter"].as_str()));
                self.property(change, "sender", &filters, "they have no sender properties", report);
            }
            AffectedKind::SchemaBinding => {
                for name in BTreeSet::from_iter(found.bindings.values()) {
                    let same = found.bindings.iter().filter(|(_, other)| *other == name);
                    let filters = Vec::from_iter(same.map(|(filter, _)| filter.as_str()));
                    self.property(change, name, &filters, "this type does not decode them", report);
                }
            }
            AffectedKind::AutoSubscription => {
                let list = rules.list(Kind::AutoSubscribe);
                for (rule, saved) in rules.auto_subscriptions().iter().zip(list) {
                    let Ok(own) = rule.filter_for(&STAND_IN) else { continue };
                    let new = change.after().filter(&own, &STAND_IN).ok().flatten();
                    let stored = new.as_ref().map_or(&own, |(stored, _)| stored);
                    if let Some(why) = change.cut_off(own.plain(), stored.plain(), Some(&STAND_IN))
                    {
                        report("auto-subscribe", saved["topic"].as_str().unwrap_or_default(), &why);
                    }
                }
            }
            AffectedKind::Provider => self.providers(change, report),
            AffectedKind::Group => self.groups(found, report),
            AffectedKind::Credential => self.credentials(change, report),
            // The node of each session has checked these.
            AffectedKind::Subscription | AffectedKind::Publisher | AffectedKind::Will => {}
            AffectedKind::DelayedMessage => self.delayed_messages(change, report),
            AffectedKind::RetainedMessage => self.retained_messages(change, report),
        }
    }

    /// For a filter that selects messages, and is never rewritten.
    fn reader(&self, change: &RewriteChange, name: &str, filter: &TopicFilter, report: Report<'_>) {
        let mut forms = self.subscribing.topics_for_rules(filter.plain());
        let cut_off = forms.find_map(|own| change.cut_off(own, own, None));
        let in_tenants = || self.subscribing.cut_off_in_tenants(change, Mount::root(), filter);
        if let Some(reason) = cut_off.or_else(in_tenants) {
            report(name, filter.as_str(), &reason);
        }
    }

    /// For filters that all give their messages the same property. `loss` describes its lack.
    fn property(
        &self,
        change: &RewriteChange,
        name: &str,
        filters: &[&str],
        loss: &str,
        report: Report<'_>,
    ) {
        for filter in filters {
            let reason = self.forms(filter).into_iter().find_map(|(prefix, own)| {
                let peers = Vec::from_iter(filters.iter().filter_map(|it| below(it, prefix)));
                let (cause, to) = change.escapes(own, &peers, None).into_iter().next()?;
                Some(format!("{cause} to {prefix}{to}, where {loss}"))
            });
            if let Some(reason) = reason {
                report(name, filter, &reason);
            }
        }
    }

    /// Each way to split a global filter into a mount and the part that rewrite rules see.
    fn forms<'a>(&self, filter: &'a str) -> Vec<(&'a str, &'a str)> {
        let mut forms = self.security.memberships.names_for_rules(filter);
        let in_tenants = filter.strip_prefix("+/").filter(|_| !self.security.tenants().is_empty());
        forms.extend(in_tenants.map(|own| ("+/", own)));
        forms
    }

    fn credentials(&self, change: &RewriteChange, report: Report<'_>) {
        for credential in self.security.credentials.all() {
            let (id, username) = match &credential.value {
                CredentialValue::Basic(it) => (it.client_id.as_deref(), it.username.as_deref()),
                CredentialValue::Scram(it) => (None, Some(it.username.as_str())),
                CredentialValue::Certificate(_) => (None, None),
            };
            let tenant = credential.tenant();
            let obstacle = credential.value.rule_sets().into_iter().find_map(|rules| {
                self.access(change, &StoredRules::new(rules, id, username), tenant.is_some())
            });
            if let Some((filter, reason)) = obstacle {
                let prefix = tenant.map(|name| format!("{name}/")).unwrap_or_default();
                report(&format!("{prefix}{}", credential.name), &filter, &reason);
            }
        }
    }

    /// The rules for the clients that get none from their token or from the HTTP service.
    fn providers(&self, change: &RewriteChange, report: Report<'_>) {
        for kind in Configurable::ALL {
            let Some(stored) = self.security.providers.stored(kind) else { continue };
            let saved = stored.without_secrets()["authRules"].take();
            let list = |names: [&str; 2]| {
                let list = names.into_iter().find_map(|name| saved.get(name))?;
                serde_json::from_value(list.clone()).ok()
            };
            let publish = list(["pubAuthRulePatterns", "pub"]);
            let subscribe = list(["subAuthRulePatterns", "sub"]);
            let rules = AuthRules { publish, subscribe, rules: None };
            let obstacle = self.access(change, &StoredRules::new(&rules, None, None), false);
            if let Some((filter, reason)) = obstacle {
                report(kind.name(), &filter, &reason);
            }
        }
    }

    /// A tenant's rules already have the names that rewrite rules see.
    fn access(
        &self,
        change: &RewriteChange,
        rules: &StoredRules<'_>,
        is_of_tenant: bool,
    ) -> Option<(String, String)> {
        let needs_new = self.security.config().check_rewritten_topics;
        rules.obstacle(change, needs_new, |filter| match is_of_tenant {
            true => vec![("", filter)],
            false => self.forms(filter),
        })
    }

    fn groups(&self, Findings { change, impact, drained, .. }: &Findings, report: Report<'_>) {
        let shares = self.subscriptions.shared();
        let mut moves = impact.groups.clone();
        // A group whose members are all away keeps its strategy too.
        for share in shares.all().iter().filter(|it| it.policy.is_some()) {
            let (old, plain) = (share.filter.as_str(), share.filter.plain());
            let is_known =
                impact.groups.keys().any(|it| it == old || it.splitn(3, '/').nth(2) == Some(old));
            let new = self.forms(plain).into_iter().find_map(|(prefix, own)| {
                let own = TopicFilter::new(own).ok().filter(|it| !change.keeps_rule(it))?;
                let (new, _) = change.after().filter(&own, &STAND_IN).ok()??;
                Some(format!("{}{prefix}{new}", old.strip_suffix(plain)?))
            });
            moves.extend(new.filter(|_| !is_known).map(|new| (old.to_owned(), new)));
        }
        let policy = |group| Some(shares.policy(&TopicFilter::new(group).ok()?));
        for (old, new) in &moves {
            let name = old.strip_prefix("$share/").and_then(|it| it.split('/').next());
            let name = name.unwrap_or("any group");
            if impact.groups.contains_key(old) && !drained.contains(old) {
                let reason = "it has a backlog or is new, so its members are in both groups until \
                              you save the rules again";
                report(name, old, reason);
            }
            if policy(old) != policy(new) {
                report(name, old, &format!("its strategy does not apply to {new}"));
            }
        }
    }

    fn retained_messages(&self, change: &RewriteChange, report: Report<'_>) {
        let mut cursor = None;
        loop {
            let (page, next) = self.retained.page(None, cursor.as_ref());
            for message in &page {
                let (topic, from) = (message.view().topic, &message.batch().publisher().client_id);
                let mut forms = self.subscribing.topics_for_rules(topic);
                if let Some(reason) = forms.find_map(|own| change.retained(own)) {
                    report(from.as_str(), topic, reason);
                }
            }
            if next.is_none() {
                return;
            }
            cursor = next;
        }
    }

    fn delayed_messages(&self, change: &RewriteChange, report: Report<'_>) {
        let mut page = self.delayed.page("", PAGE_LEN);
        while let Some(last) = page.last() {
            for message in page.iter().map(|delayed| &delayed.message) {
                let (topic, from) = (message.view().topic, &message.batch().publisher().client_id);
                let mut forms = self.subscribing.topics_for_rules(topic);
                if forms.any(|own| change.cut_off(own, own, None).is_some()) {
                    report(from.as_str(), topic, "it keeps this topic");
                }
            }
            page = self.delayed.page(&last.id, PAGE_LEN);
        }
    }
}

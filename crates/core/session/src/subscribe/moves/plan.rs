//! Decides which subscriptions of a session move to new rewrite rules, and which must stay.

use std::collections::BTreeMap;

use sluice_mqtt::{RequestedFilter, TopicFilter, overlap};
use sluice_rules::{Client, RewriteChange};
use sluice_security::{AccessDecision, AccessQuery, Operation};
use tokio::task::coop::consume_budget;

use super::impact::{AffectedKind, AffectedList};
use crate::subscribe::change::{Change, Subscribing};
use crate::subscribe::denial::Denial;
use crate::subscribe::resolve::rewrite;

const DENIED: &str = "the client's topic rules deny the new filter";
const UNCHECKED: &str = "it moves, but the offline client's topic rules may deny the new filter";
const OTHER_MOUNT: &str = "it moves, but the messages of clients with another mount point do not";

/// A subscription that is not stored as the new rules would store it.
pub(super) struct Move {
    /// The filter that the client knows.
    pub(super) own: TopicFilter,
    pub(super) target: TopicFilter,
    pub(super) requested: Option<RequestedFilter>,
    /// Never empty. During a change, and after an interrupted one, it can include the target.
    pub(super) stored: Vec<TopicFilter>,
    /// Why the subscription must stay.
    pub(super) obstacle: Option<&'static str>,
}

impl Move {
    pub(super) fn has_target(&self) -> bool {
        self.stored.contains(&self.target)
    }

    pub(super) fn old_filters(&self) -> impl Iterator<Item = &TopicFilter> {
        self.stored.iter().filter(|filter| **filter != self.target)
    }

    pub(super) fn origin(&self) -> &TopicFilter {
        self.old_filters().next().unwrap_or(&self.target)
    }
}

/// The stored and planned filters of a session, each with the filter that the client knows.
#[derive(Default)]
struct Taken {
    literal: BTreeMap<TopicFilter, TopicFilter>,
    wildcard: BTreeMap<TopicFilter, TopicFilter>,
}

impl Taken {
    fn insert(&mut self, filter: &TopicFilter, own: &TopicFilter) {
        let map = if has_wildcard(filter) { &mut self.wildcard } else { &mut self.literal };
        map.insert(filter.clone(), own.clone());
    }

    /// A client gets one copy of a message, under one topic. So two subscriptions must not share
    /// messages that they expect under different topics.
    fn collides(&self, Move { own, target, .. }: &Move) -> bool {
        let literal = has_wildcard(target).then_some(&self.literal).into_iter().flatten();
        self.literal.contains_key(target)
            || self.wildcard.contains_key(target)
            || literal.chain(&self.wildcard).any(|(filter, other)| {
                overlap(filter.plain(), target.plain()) && !overlap(other.plain(), own.plain())
            })
    }
}

fn has_wildcard(filter: &TopicFilter) -> bool {
    filter.plain().contains(['+', '#'])
}

pub(super) struct Planner<'a> {
    pub(super) shared: &'a Subscribing,
    pub(super) rules: &'a RewriteChange,
    pub(super) global_id: &'a str,
    pub(super) client: Client<'a>,
    pub(super) is_connected: bool,
    /// The session belongs to an authenticated client.
    pub(super) has_owner: bool,
}

impl Planner<'_> {
    /// Adds to `staying` the subscriptions that have nowhere to move, and may miss messages.
    pub(super) async fn plan(
        &self,
        change: &mut Change<'_>,
        staying: &mut AffectedList,
    ) -> Vec<Move> {
        let (mut taken, mut by_own) = (Taken::default(), BTreeMap::<_, Vec<_>>::new());
        for filter in change.filters() {
            let own = change.requested(&filter).map_or(filter.clone(), |it| it.filter().clone());
            taken.insert(&filter, &own);
            by_own.entry(own).or_default().push(filter);
        }
        let (client, mut moves) = (Some(&self.client), Vec::new());
        for (own, stored) in by_own {
            consume_budget().await;
            let mount = self.shared.rule_mount(change.mount(), &own);
            // The client may have subscribed on a listener with another mount point.
            let Some(from) = mount.own_filter(&own) else { continue };
            let mut name = |reason: &str| {
                staying.push(AffectedKind::Subscription, self.global_id, own.as_str(), reason);
            };
            let Ok(rewritten) = rewrite(self.rules.after(), &mount, &own, &self.client) else {
                // The address of an offline client is unknown, which matters only to a new rule.
                if !self.rules.keeps_rule(&from) || stored.contains(&own) {
                    name(Denial::RewriteFailed.text());
                }
                continue;
            };
            let (target, requested) = rewritten.unzip();
            let target = target.unwrap_or_else(|| own.clone());
            let to = mount.own_filter(&target).unwrap_or_else(|| target.clone());
            let in_tenants = self.shared.cut_off_in_tenants(self.rules, &mount, &own);
            let others = if own.is_replay() {
                vec![]
            } else {
                self.shared.filters_of_others(&mount, own.plain())
            };
            if stored.iter().all(|it| *it == target) && change.requested(&target) == requested {
                let cut_off = self.rules.cut_off(from.plain(), to.plain(), client);
                let elsewhere = || {
                    let reason = others.iter().find_map(|it| self.rules.cut_off(it, it, None))?;
                    Some(format!("for clients with another mount point, {reason}"))
                };
                cut_off.or(in_tenants).or_else(elsewhere).as_deref().map(name);
                continue;
            }
            let mut next = Move { own: own.clone(), target, requested, stored, obstacle: None };
            next.obstacle = self.obstacle(change, &next, &from, &taken);
            if next.obstacle.is_none() {
                taken.insert(&next.target, &own);
                let diverted = self.rules.diverted(from.plain(), to.plain(), client).or(in_tenants);
                let is_unchecked = next.target != own
                    && self.is_unchecked(change, &change.unmounted(&next.target));
                let elsewhere = (!others.is_empty()).then_some(OTHER_MOUNT);
                diverted.as_deref().or(is_unchecked.then_some(UNCHECKED)).or(elsewhere).map(name);
            }
            moves.push(next);
        }
        moves
    }

    /// `for_rules` is the client's filter as rewrite rules see it.
    fn obstacle(
        &self,
        change: &Change<'_>,
        next: &Move,
        for_rules: &TopicFilter,
        taken: &Taken,
    ) -> Option<&'static str> {
        let Move { own, target, stored, .. } = next;
        let (from, to) = (change.unmounted(own), change.unmounted(target));
        if target.is_replay() || stored.iter().any(TopicFilter::is_replay) {
            Some("a replay begins or ends only when the client subscribes again")
        } else if next.has_target() {
            None
        } else if stored.contains(own) && !self.rules.after().covers_filter(for_rules, &self.client)
        {
            Some("the filter is wider than the rule")
        } else if stored.contains(own) && is_wider(target.plain(), own.plain()) {
            Some("the new filter is wider than the client's")
        } else if taken.collides(next) {
            Some("the new filter collides with another subscription of the client")
        } else {
            match change.check(target, next.requested.as_ref(), None) {
                Err(Denial::Rules) => Some(DENIED),
                Err(denial) => Some(denial.text()),
                Ok(()) if !self.shared.security.config().check_rewritten_topics => None,
                Ok(()) => {
                    (!self.may_read(change, &to) && self.may_read(change, &from)).then_some(DENIED)
                }
            }
        }
    }

    /// A session that was loaded from storage has no grant, so this asks the stored credentials.
    fn may_read(&self, change: &Change<'_>, filter: &TopicFilter) -> bool {
        match change.grant() {
            Some(grant) => grant.may_receive(filter.plain()),
            None if self.is_connected => true,
            None => self.stored_access(filter).is_some_and(|it| it.allowed),
        }
    }

    /// The rules of a token, a certificate, the HTTP service or the login database are not stored.
    fn is_unchecked(&self, change: &Change<'_>, filter: &TopicFilter) -> bool {
        let is_sure =
            |it: AccessDecision| it.allowed && (it.credential.is_some() || !self.has_owner);
        let has_grant = self.is_connected || change.grant().is_some();
        !(has_grant || self.stored_access(filter).is_some_and(is_sure))
    }

    fn stored_access(&self, filter: &TopicFilter) -> Option<AccessDecision> {
        let (client_id, username, topic) = (self.global_id, self.client.username, filter.plain());
        let operation = Operation::Subscribe;
        let query = AccessQuery {
            client_id,
            username,
            common_name: None,
            address: None,
            operation,
            topic,
            database: &[],
        };
        self.shared.security.explainer.explain_rules(&query).ok()
    }
}

fn is_wider(new: &str, old: &str) -> bool {
    let gains = |wildcard: char| new.matches(wildcard).count() > old.matches(wildcard).count();
    sluice_mqtt::covers(new, old) || gains('+') || gains('#')
}

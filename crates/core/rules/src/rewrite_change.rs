//! What a new list of rewrite rules means for existing filters.
//!
//! Which topics an expression matches cannot be derived from filters. So a filter counts as affected
//! unless it is sure to keep its messages.

use std::sync::Arc;

use sluice_mqtt::{TopicFilter, covers, overlap};

use crate::rewrite::{Rewrites, Rule};
use crate::snapshot::Rules;
use crate::template::Client;

/// Stands for any publisher. Its values are not likely to occur in a filter.
const ANY_CLIENT: Client<'static> = Client { id: "\u{1}", username: Some("\u{1}"), address: None };

/// Topics that a new rule may replace. Both filters may be wider than the real topics.
#[derive(Debug)]
pub struct Renaming {
    /// The name of the rule.
    pub rule: String,
    pub from: String,
    pub to: String,
    /// The rule applies to messages, and not only to subscriptions.
    pub is_for_topics: bool,
}

#[derive(Debug)]
pub struct RewriteChange {
    old: Arc<Rules>,
    new: Rules,
    /// The old rules that lose messages to the change, by index, with filters for their results.
    losing: Vec<(usize, String)>,
    /// The same for the new rules that gain messages.
    gaining: Vec<(usize, String)>,
    /// The new rules that apply only to subscriptions.
    for_filters: Vec<usize>,
}

impl RewriteChange {
    /// This compares all pairs of rules, so it needs a thread that may block.
    pub fn new(old: Arc<Rules>, new: Rules) -> Self {
        let (before, after) = (old.rewrites().rules(), new.rewrites().rules());
        let is_new = |at: &usize| !after[*at].is_for_topics() && !before.contains(&after[*at]);
        let for_filters = (0..after.len()).filter(is_new).collect();
        let (losing, gaining) = (only_in(before, after), only_in(after, before));
        Self { old, new, losing, gaining, for_filters }
    }

    pub fn before(&self) -> &Rewrites {
        self.old.rewrites()
    }

    pub fn after(&self) -> &Rewrites {
        self.new.rewrites()
    }

    /// Whether the same rule decides about a filter before and after the change.
    pub fn keeps_rule(&self, filter: &TopicFilter) -> bool {
        let [before, after] = [self.before(), self.after()]
            .map(|list| list.rule_for_filter(filter).map(|index| &list.rules()[index]));
        before == after
    }

    /// If a subscription to `own`, which is stored as `stored`, may miss messages because a rule
    /// begins to rewrite them, returns the reason.
    pub fn diverted(&self, own: &str, stored: &str, client: Option<&Client<'_>>) -> Option<String> {
        let rules = self.after().rules();
        let (index, _) = self.gaining.iter().find(|(index, results)| {
            let rule = &rules[*index];
            let is_shadowed = || rules[..*index].iter().any(|earlier| earlier.covers_topics(own));
            let is_safe = || match rule.result(own, client.unwrap_or(&ANY_CLIENT)) {
                Ok(Some(new)) => rule.covers_topics(own) && covers(stored, &new),
                Ok(None) => !own.contains(['+', '#']),
                Err(_) => false,
            };
            overlap(rule.source(), own) && !(covers(stored, results) || is_safe() || is_shadowed())
        })?;
        Some(format!(
            "{} may send messages to topics outside this filter",
            self.after().name(*index)
        ))
    }

    /// Like [`Self::diverted`], for a subscription that does not move. It may also depend on a rule
    /// that no longer applies.
    pub fn cut_off(&self, own: &str, stored: &str, client: Option<&Client<'_>>) -> Option<String> {
        self.diverted(own, stored, client).or_else(|| {
            let (index, _) = self.losing.iter().find(|(index, results)| {
                overlap(results, stored) && !covers(stored, self.before().rules()[*index].source())
            })?;
            let rule = self.after().rules().iter().find(|rule| rule.covers_topics(own));
            let new = rule.and_then(|rule| rule.result(own, client?).ok()?);
            (new.as_deref() != Some(stored)).then(|| {
                format!("it may no longer get the messages of {}", self.before().name(*index))
            })
        })
    }

    /// What the new rules may make of the topics of a filter.
    pub fn renamings(&self, filter: &str, client: Option<&Client<'_>>) -> Vec<Renaming> {
        let rules = self.after().rules();
        let renaming = |&index: &usize| {
            let (rule, is_for_topics) = (&rules[index], rules[index].is_for_topics());
            let (from, to) = image(rule, filter, client)?;
            let is_shadowed =
                is_for_topics && rules[..index].iter().any(|it| it.covers_topics(&from));
            let rule = self.after().name(index);
            (!is_shadowed).then_some(Renaming { rule, from, to, is_for_topics })
        };
        let gaining = self.gaining.iter().map(|(index, _)| index);
        gaining.chain(&self.for_filters).filter_map(renaming).collect()
    }

    /// For a filter that gives its messages a property, as `peers` do too: the topics without that
    /// property to which the change may send these messages, each with the cause in words.
    pub fn escapes(
        &self,
        filter: &str,
        peers: &[&str],
        client: Option<&Client<'_>>,
    ) -> Vec<(String, String)> {
        let renamed = self.renamings(filter, client).into_iter().filter(|it| it.is_for_topics);
        let renamed = renamed.map(|it| (format!("{} may send its messages", it.rule), it.to));
        let returned = self.losing.iter().filter_map(|(index, results)| {
            let (rule, lost) = (&self.before().rules()[*index], intersection(filter, results)?);
            let mut images = peers.iter().filter_map(|peer| image(rule, peer, client));
            let cause = format!("without {}, its messages may return", self.before().name(*index));
            (!images.any(|(_, to)| covers(&to, &lost))).then(|| (cause, rule.source().to_owned()))
        });
        let is_outside = |(_, to): &(String, String)| !peers.iter().any(|peer| covers(peer, to));
        renamed.chain(returned).filter(is_outside).collect()
    }

    /// If the change affects the retained message of a topic, returns how.
    pub fn retained(&self, topic: &str) -> Option<&'static str> {
        let filter = TopicFilter::new(topic).ok()?;
        let is_visible = |list: &Rewrites| matches!(list.filter(&filter, &ANY_CLIENT), Ok(None));
        match (is_visible(self.before()), is_visible(self.after())) {
            (true, false) => Some("new subscribers of this topic no longer get it"),
            (false, true) => Some("new subscribers get it again, and it may be outdated"),
            _ => self.cut_off(topic, topic, None).map(|_| "it keeps this topic"),
        }
    }

    /// Looks for a topic that a client may publish to, but whose new form it may not. Returns both.
    /// The client's real topics are unknown, so this tries typical ones.
    pub fn denied_topic(
        &self,
        client: &Client<'_>,
        may_publish: impl Fn(&str) -> bool,
    ) -> Option<(String, String)> {
        let names = || [client.id].into_iter().chain(client.username);
        let doubtful = self.gaining.iter().filter(|(_, results)| !may_publish(results));
        let examples = doubtful.flat_map(|(index, _)| {
            let source = self.after().rules()[*index].source();
            names().flat_map(move |name| {
                [format!("{name}/1"), name.to_owned()]
                    .map(|rest| source.replace('+', name).replace('#', &rest))
            })
        });
        examples.filter(|old| may_publish(old)).find_map(|old| {
            let new = self.after().topic(&old, Some(client)).ok()??;
            (!new.starts_with('$') && !may_publish(&new)).then_some((old, new))
        })
    }

    /// Names the new rules under which a subscription to a rewritten topic is rewritten again.
    pub fn warnings(&self) -> Vec<String> {
        let rules = self.after().rules();
        let is_new = |rule| !self.before().rules().contains(rule);
        let warning = |index: usize, value: &str| {
            let result = TopicFilter::new(&rules[index].example(value)).ok()?;
            let second = self.after().rule_for_filter(&result)?;
            let client = Client { id: "x", username: Some("x"), address: None };
            let (again, _) = self.after().filter(&result, &client).ok()??;
            (is_new(&rules[index]) || is_new(&rules[second])).then(|| {
                format!(
                    "The result of rule {} matches the source of {}. A subscription to a new topic \
                     such as {result} becomes {again}, and gets wrong topics or none. Narrow the \
                     source or the expression, or use the action publish.",
                    index + 1,
                    self.after().name(second),
                )
            })
        };
        let first_warning =
            |index| ["a", "a/b", "1", "1/2"].into_iter().find_map(|value| warning(index, value));
        (0..rules.len()).filter(|at| rules[*at].is_for_topics()).filter_map(first_warning).collect()
    }
}

/// The topics of a filter that a rule applies to, and their new ones. Without a client, a
/// placeholder stands for any level.
fn image(rule: &Rule, filter: &str, client: Option<&Client<'_>>) -> Option<(String, String)> {
    let from = intersection(filter, rule.source())?;
    let new = rule.result(&from, client.unwrap_or(&ANY_CLIENT));
    let to = match new.map(|new| Some(new?.replace(ANY_CLIENT.id, "+"))) {
        Ok(Some(new)) if TopicFilter::new(&new).is_ok() => new,
        Ok(None) if !from.contains(['+', '#']) => return None,
        Ok(_) | Err(_) => rule.results(),
    };
    Some((from, to))
}

/// The filter for the topics that both filters match.
fn intersection(a: &str, b: &str) -> Option<String> {
    if !overlap(a, b) {
        return None;
    }
    let (mut a, mut b, mut levels) = (a.split('/'), b.split('/'), Vec::new());
    loop {
        match (a.next(), b.next()) {
            (Some("#"), next) => break levels.extend(next.into_iter().chain(b)),
            (next, Some("#")) => break levels.extend(next.into_iter().chain(a)),
            (Some("+"), Some(level)) | (Some(level), Some(_)) => levels.push(level),
            (None, _) | (_, None) => break,
        }
    }
    Some(levels.join("/"))
}

/// The rules that decide about some messages in `list`, but not in `other`: they are missing there,
/// or a further rule for their topics comes first.
fn only_in(list: &[Rule], other: &[Rule]) -> Vec<(usize, String)> {
    let in_list: Vec<_> = other.iter().map(|rule| list.iter().position(|it| it == rule)).collect();
    let differs = |(index, rule): &(usize, &Rule)| {
        let Some(there) = other.iter().position(|it| it == *rule) else { return true };
        other[..there].iter().zip(&in_list).any(|(earlier, here)| {
            here.is_none_or(|here| here > *index)
                && earlier.is_for_topics()
                && overlap(earlier.source(), rule.source())
        })
    };
    let for_topics = list.iter().enumerate().filter(|(_, rule)| rule.is_for_topics());
    for_topics.filter(differs).map(|(index, rule)| (index, rule.results())).collect()
}

//! Rewrite rules, which replace the topics of messages and the filters of subscriptions.
//!
//! The first rule whose `source_topic` matches decides. If its expression does not match, the topic
//! stays as it is. A result is never rewritten again, so rules cannot loop.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::OnceLock;

use regex::{Regex, RegexBuilder};
use serde::Deserialize;
use serde_json::Value;
use sluice_mqtt::{
    ReplayOffset, RequestedFilter, TopicError, TopicFilter, check_topic_name, covers,
};
use sluice_topic_index::Trie;

use crate::list::{self, RuleError};
use crate::template::{Client, FillError, Part, Template};

/// Limits both a compiled expression, and its cache on each thread.
const MAX_REGEX_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Publish,
    Subscribe,
    All,
}

/// The fields of EMQX's `rewrite`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    action: Action,
    source_topic: String,
    re: String,
    dest_topic: String,
}

#[derive(Debug)]
pub(crate) struct Rule {
    action: Action,
    source: TopicFilter,
    expression: String,
    /// Compiled on first use. A storage thread applies new lists, and must not stall for a
    /// thousand expressions.
    regex: OnceLock<Result<Regex, regex::Error>>,
    destination: Template,
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        (self.action, &self.source, &self.expression, &self.destination)
            == (other.action, &other.source, &other.expression, &other.destination)
    }
}

impl Rule {
    fn new(Fields { action, source_topic, re, dest_topic }: Fields) -> Result<Self, String> {
        let source = list::plain_filter("source_topic", &source_topic)?;
        let destination =
            destination(action, &dest_topic).map_err(|reason| format!("dest_topic: {reason}"))?;
        Ok(Self { action, source, expression: re, regex: OnceLock::new(), destination })
    }

    pub(crate) fn source(&self) -> &str {
        self.source.as_str()
    }

    pub(crate) fn is_for_topics(&self) -> bool {
        self.action != Action::Subscribe
    }

    pub(crate) fn covers_topics(&self, filter: &str) -> bool {
        self.is_for_topics() && covers(self.source(), filter)
    }

    pub(crate) fn result(
        &self,
        input: &str,
        client: &Client<'_>,
    ) -> Result<Option<String>, FillError> {
        let new = self.apply(input, Some(client), &mut |_, _| {})?;
        Ok(new.map(|new| without_delay(&new).to_owned()))
    }

    /// The result if each group has this value.
    pub(crate) fn example(&self, group: &str) -> String {
        self.destination.filled(group, "x")
    }

    /// A filter that matches at least all topics to which the rule sends messages.
    pub(crate) fn results(&self) -> String {
        let (text, mut levels) = (self.destination.filled("#", "+"), Vec::new());
        for level in without_delay(&text).split('/') {
            if level.contains('#') {
                levels.push("#");
                break;
            }
            levels.push(if level.contains('+') { "+" } else { level });
        }
        levels.join("/")
    }

    fn regex(&self) -> Result<&Regex, &regex::Error> {
        let compile = || {
            RegexBuilder::new(&self.expression)
                .size_limit(MAX_REGEX_BYTES)
                .dfa_size_limit(MAX_REGEX_BYTES)
                .build()
        };
        self.regex.get_or_init(compile).as_ref()
    }

    fn check_expression(&self) -> Result<(), String> {
        let regex = self.regex().map_err(|error| {
            // The lines before the last one repeat the expression.
            let text = error.to_string();
            format!("re: {}", text.lines().last().unwrap_or_default().trim_start_matches("error: "))
        })?;
        match self.destination.highest_group() {
            Some(group) if group >= regex.captures_len() => {
                Err(format!("dest_topic: the expression has no group ${group}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Calls `copied` with each range of `input` that it copies, and its offset in the result.
    fn apply(
        &self,
        input: &str,
        client: Option<&Client<'_>>,
        copied: &mut dyn FnMut(Range<usize>, usize),
    ) -> Result<Option<String>, FillError> {
        let Some(groups) = self.regex().ok().and_then(|regex| regex.captures(input)) else {
            return Ok(None);
        };
        let mut output = String::with_capacity(2 * input.len());
        for part in self.destination.parts() {
            match (part, client) {
                (Part::Text(text), _) => output.push_str(text),
                (Part::Client(name), Some(client)) => output.push_str(&name.value(client)?),
                (Part::Client(_), None) => return Ok(None),
                (Part::Group(number), _) => {
                    if let Some(group) = groups.get(*number) {
                        copied(group.range(), output.len());
                        output.push_str(group.as_str());
                    }
                }
            }
            if output.len() > usize::from(u16::MAX) {
                return Err(TopicError::TooLong.into());
            }
        }
        Ok(Some(output).filter(|output| output != input))
    }
}

fn without_delay(topic: &str) -> &str {
    let delayed = topic.strip_prefix("$delayed/").and_then(|rest| rest.split_once('/'));
    delayed.map_or(topic, |(_, topic)| topic)
}

fn destination(action: Action, text: &str) -> Result<Template, String> {
    let template = Template::parse(text)?;
    let sample = template.sample();
    let (error, server_prefixes): (_, &[&str]) = match action {
        Action::Publish => (check_topic_name(&sample).err(), &["$delayed/"]),
        Action::Subscribe => {
            (TopicFilter::new(&sample).err(), &["$SYS/", "$sparkplug/", "$s/", "$stream/"])
        }
        Action::All => (check_topic_name(&sample).err(), &[]),
    };
    if let Some(error) = error {
        return Err(format!("the topic {error}"));
    }
    if sample.starts_with('$') && !server_prefixes.iter().any(|prefix| sample.starts_with(prefix)) {
        return Err(match sample.starts_with("$s/") || sample.starts_with("$stream/") {
            true => "a replay needs the action subscribe".to_owned(),
            false => "a rewritten topic cannot start with $".to_owned(),
        });
    }
    let offset = text.strip_prefix("$s/").and_then(|rest| rest.split('/').next());
    if offset.is_some_and(|offset| !offset.contains('$') && ReplayOffset::parse(offset).is_none()) {
        return Err("the offset is not earliest, latest or Unix time in microseconds".to_owned());
    }
    Ok(template)
}

/// The rewrite rules. They are indexed by `source_topic`, so their number hardly affects speed.
#[derive(Debug)]
pub struct Rewrites {
    rules: Vec<Rule>,
    for_topics: Trie<usize, ()>,
    for_filters: Trie<usize, ()>,
}

impl Default for Rewrites {
    fn default() -> Self {
        Self { rules: Vec::new(), for_topics: Trie::new(), for_filters: Trie::new() }
    }
}

impl Rewrites {
    pub(crate) fn read(list: &[Value]) -> Result<Self, RuleError> {
        let mut all = Self { rules: list::read(list, Rule::new)?, ..Self::default() };
        for (index, rule) in all.rules.iter().enumerate() {
            if rule.is_for_topics() {
                all.for_topics.insert(rule.source.to_arc_str(), index, ());
            }
            if rule.action != Action::Publish {
                all.for_filters.insert(rule.source.to_arc_str(), index, ());
            }
        }
        Ok(all)
    }

    pub(crate) fn check_expressions(&self) -> Result<(), RuleError> {
        self.rules.iter().zip(1..).try_for_each(|(rule, number)| {
            rule.check_expression().map_err(|reason| RuleError::Invalid { number, reason })
        })
    }

    pub(crate) fn rules(&self) -> &[Rule] {
        &self.rules
    }

    pub fn source(&self, index: usize) -> &str {
        self.rules[index].source()
    }

    /// Whether a rule can turn the topic `old` into `new`, for some publisher.
    pub fn may_turn(&self, index: usize, old: &str, new: &str) -> bool {
        let rule = &self.rules[index];
        rule.regex().is_ok_and(|regex| regex.is_match(old)) && covers(&rule.results(), new)
    }

    /// Names a rule for operators. Its number alone changes with the list.
    pub fn name(&self, index: usize) -> String {
        format!("rewrite rule {} ({:.64})", index + 1, self.rules[index].source())
    }

    /// Whether the rule for a filter is meant for all its topics. `a/+` and `[^/]+` take a `#` for
    /// one level, although it stands for more.
    pub fn covers_filter(&self, filter: &TopicFilter, client: &Client<'_>) -> bool {
        self.rule_for_filter(filter).map(|index| &self.rules[index]).is_some_and(|rule| {
            let deeper = filter.plain().replace('#', "+/#");
            covers(rule.source(), filter.plain())
                && matches!(rule.result(&deeper, client), Ok(Some(_)))
        })
    }

    pub(crate) fn affect_topics(&self) -> bool {
        self.for_topics.len() > 0
    }

    /// The index of the rule that decides about the topic of a message.
    pub fn rule_for_topic(&self, topic: &str) -> Option<usize> {
        first_match(&self.for_topics, topic)
    }

    /// The index of the rule that decides about a filter, whose wildcards count as plain text.
    pub fn rule_for_filter(&self, filter: &TopicFilter) -> Option<usize> {
        first_match(&self.for_filters, filter.plain()).filter(|_| !filter.is_replay())
    }

    /// Returns the new topic of a message, or `None` if it stays. Without a client, a rule with a
    /// placeholder such as `${clientid}` changes nothing.
    pub fn topic(
        &self,
        topic: &str,
        client: Option<&Client<'_>>,
    ) -> Result<Option<String>, FillError> {
        let Some(index) = self.rule_for_topic(topic) else { return Ok(None) };
        let new = self.rules[index].apply(check_topic_name(topic)?, client, &mut |_, _| {})?;
        new.as_deref().map(check_topic_name).transpose()?;
        Ok(new)
    }

    /// Returns the filter to subscribe to, and the way back to the client's topics, or `None` if
    /// the filter stays. A shared subscription keeps its share name.
    pub fn filter(
        &self,
        filter: &TopicFilter,
        client: &Client<'_>,
    ) -> Result<Option<(TopicFilter, RequestedFilter)>, FillError> {
        let Some(index) = self.rule_for_filter(filter) else { return Ok(None) };
        let old = filter.plain();
        let mut copies = Vec::new();
        let mut note_copy = |range, offset| copies.push((range, offset));
        let Some(new) = self.rules[index].apply(old, Some(client), &mut note_copy)? else {
            return Ok(None);
        };
        let share_prefix = filter.as_str().strip_suffix(old).unwrap_or_default();
        let rewritten = match TopicFilter::new(&format!("{share_prefix}{new}")) {
            Ok(rewritten) if rewritten.is_shared() == filter.is_shared() => rewritten,
            // The rule was not written for this filter: it has turned `a/#` into `b/#/c`, say.
            Ok(_) | Err(TopicError::MultiLevel | TopicError::SingleLevel) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // The topics of a replay lack the first two levels of its filter.
        let prefix_levels = if rewritten.is_replay() { 2 } else { 0 };
        let levels = wildcard_levels(old, &new, &copies).into_iter();
        let levels = levels.map(|level| level?.checked_sub(prefix_levels)).collect();
        Ok(Some((rewritten, RequestedFilter::new(filter.clone(), levels))))
    }
}

fn first_match(sources: &Trie<usize, ()>, topic: &str) -> Option<usize> {
    let mut first: Option<usize> = None;
    sources.matches(topic, &mut |rule| first = Some(first.unwrap_or(rule.key).min(rule.key)));
    first
}

/// For each wildcard of `old`, finds the level of `new` to which it was copied.
fn wildcard_levels(old: &str, new: &str, copies: &[(Range<usize>, usize)]) -> Vec<Option<u16>> {
    let starts = std::iter::once(0).chain(new.match_indices('/').map(|(slash, _)| slash + 1));
    let level_at: HashMap<usize, u16> = starts.zip(0..=u16::MAX).collect();
    let level_of = |(wildcard, _): (usize, &str)| {
        let (range, offset) = copies.iter().find(|(range, _)| range.contains(&wildcard))?;
        level_at.get(&(offset + wildcard - range.start)).copied()
    };
    old.match_indices(['+', '#']).map(level_of).collect()
}

//! The rewrite rules of the recent past. A message is stored only under its new topic, so finding it
//! by its publisher's topic takes the rules of its time.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use regex::Regex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_mqtt::TopicFilter;

use crate::rewrite::Rewrites;
use crate::template::Client;

/// The oldest lists give way, but the last one is always kept.
const MAX_LISTS: usize = 16;
const MAX_BYTES: usize = 64 << 10;
/// How many rules of each list are tried on a filter.
const MAX_EXAMPLES: usize = 16;

// An expression cannot be inverted. It is applied to an example with these values instead, which
// then become wildcards in the result. Most expressions accept digits.
const ANY_LEVEL: &str = "709142681533";
const ANY_LEVELS: &str = "709142681534";
const PUBLISHER: &str = "709142681535";

/// Lists of rewrite rules, oldest first, each with the Unix times in milliseconds when it applied.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PastRewrites(Vec<(RangeInclusive<u64>, Vec<Value>)>);

/// Where rules have sent the messages of one topic or filter.
#[derive(Clone, Debug, Default)]
pub struct RewrittenTopics {
    routes: Vec<Route>,
    /// A rule covers a part of the filter, and its results are not known.
    pub is_incomplete: bool,
}

#[derive(Clone, Debug)]
struct Route {
    period: RangeInclusive<u64>,
    rule: String,
    /// Each group stands for the publisher's client ID.
    topics: Regex,
}

impl PastRewrites {
    pub(crate) fn followed_by(mut self, list: &[Value], until_ms: u64) -> Self {
        let since_ms = self.0.last().map_or(0, |(period, _)| *period.end());
        self.0.push((since_ms..=until_ms, list.to_vec()));
        self
    }

    pub(crate) fn encode(mut self) -> Vec<u8> {
        loop {
            let json = serde_json::to_vec(&self).unwrap_or_default();
            if self.0.len() <= 1 || (self.0.len() <= MAX_LISTS && json.len() <= MAX_BYTES) {
                return json;
            }
            self.0.remove(0);
        }
    }

    /// This compiles regular expressions, so it needs a thread that may block.
    pub fn topics(&self, filter: &str) -> RewrittenTopics {
        let client = Client { id: PUBLISHER, username: Some(ANY_LEVEL), address: None };
        let mut found = RewrittenTopics::default();
        for (period, list) in self.0.iter().filter(|_| filter != "#") {
            let general = Vec::from_iter(list.iter().map(for_any_address));
            let Ok(rewrites) = Rewrites::read(&general) else { continue };
            let mut examples =
                Vec::from_iter(list.iter().filter_map(|it| example(filter, source(it))));
            examples.dedup();
            found.is_incomplete |= examples.len() > MAX_EXAMPLES;
            for topic in examples.iter().take(MAX_EXAMPLES) {
                let Some(index) = rewrites.rule_for_topic(topic) else { continue };
                let new = rewrites.topic(topic, Some(&client)).ok().flatten();
                let Some(topics) = new.as_deref().and_then(pattern) else {
                    found.is_incomplete |= topic != filter;
                    continue;
                };
                found.routes.push(Route {
                    period: period.clone(),
                    rule: name(list, index),
                    topics,
                });
            }
        }
        found
    }

    /// Names the last rule up to this time that covered a subscription's filter.
    pub fn rule_for_filter(&self, filter: &TopicFilter, time_ms: u64) -> Option<String> {
        let mut lists = self.0.iter().rev().filter(|(period, _)| *period.start() <= time_ms);
        lists.find_map(|(_, list)| {
            Some(name(list, Rewrites::read(list).ok()?.rule_for_filter(filter)?))
        })
    }
}

impl RewrittenTopics {
    /// Names the rule that last led to `topic` in this period, such as `rewrite rule 1 (old/#)`.
    pub fn rule(&self, publisher: &str, topic: &str, times: RangeInclusive<u64>) -> Option<&str> {
        let fits = |route: &&Route| {
            route.period.start() <= times.end()
                && times.start() <= route.period.end()
                && route.topics.is_match(topic)
                && route.topics.captures(topic).is_some_and(|groups| {
                    groups.iter().skip(1).flatten().all(|id| id.as_str() == publisher)
                })
        };
        let last = self.routes.iter().filter(fits).min_by_key(|it| Reverse(*it.period.start()));
        last.map(|route| &*route.rule)
    }
}

fn source(rule: &Value) -> &str {
    rule["source_topic"].as_str().unwrap_or_default()
}

fn for_any_address(rule: &Value) -> Value {
    let mut rule = rule.clone();
    if let Some(Value::String(topic)) = rule.get_mut("dest_topic") {
        *topic = topic.replace("${host}", "${username}").replace("${port}", "${username}");
    }
    rule
}

fn name(list: &[Value], index: usize) -> String {
    format!("rewrite rule {} ({})", index + 1, source(&list[index]))
}

/// The most general topic that both filters match.
fn example(a: &str, b: &str) -> Option<String> {
    let (mut a, mut b, mut levels) = (a.split('/'), b.split('/'), Vec::new());
    loop {
        match (a.next(), b.next()) {
            (None, None) => break,
            (Some("#"), level) => levels.extend(level.into_iter().chain(&mut b)),
            (level, Some("#")) => levels.extend(level.into_iter().chain(&mut a)),
            (Some("+"), Some(level)) | (Some(level), Some("+")) => levels.push(level),
            (Some(level), Some(other)) if level == other => levels.push(level),
            _ => return None,
        }
    }
    Some(levels.join("/").replace('+', ANY_LEVEL).replace('#', ANY_LEVELS))
}

fn pattern(example: &str) -> Option<Regex> {
    let delayed = example.strip_prefix("$delayed/").and_then(|rest| rest.split_once('/'));
    let topic = delayed.map_or(example, |(_, topic)| topic);
    let text = regex::escape(topic)
        .replace(ANY_LEVEL, "[^/]*")
        .replace(ANY_LEVELS, ".*")
        .replace(PUBLISHER, "([^/]+)");
    Regex::new(&format!("(?s)^{text}$")).ok()
}

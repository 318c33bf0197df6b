//! The rewrite rules of the recent past. A message is stored only under its new topic, so finding it
//! by its publisher's topic takes the rules of its time.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use regex::Regex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_mqtt::TopicFilter;
use sluice_mqtt::mount::Mount;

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

/// Lists of rewrite rules, oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PastRewrites(Vec<PastList>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct PastList {
    /// When it applied, in Unix milliseconds.
    period: RangeInclusive<u64>,
    list: Vec<Value>,
    /// `None` if they are not known.
    #[serde(default)]
    holders: Option<Holders>,
}

/// From `since_ms` on, only these clients had a Will or a delayed message that the list may have
/// rewritten, and the next one would not.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Holders {
    since_ms: u64,
    clients: BTreeSet<String>,
}

/// Where rules have sent the messages of one topic or filter.
#[derive(Clone, Debug, Default)]
pub struct RewrittenTopics {
    routes: Vec<Route>,
    /// The routes of a tenant's topics, in its own names.
    tenant: Option<Box<(Mount, Self)>>,
    /// A rule covers a part of the filter, and its results are not known.
    pub is_incomplete: bool,
}

#[derive(Clone, Debug)]
struct Route {
    period: RangeInclusive<u64>,
    rule: String,
    holders: Option<Holders>,
    /// The rule has not changed the messages, but replays them under other topics.
    is_replay: bool,
    /// Each group stands for the publisher's client ID.
    topics: Regex,
}

impl PastRewrites {
    pub(crate) fn followed_by(mut self, list: &[Value], until_ms: u64) -> Self {
        let since_ms = self.0.last().map_or(0, |last| *last.period.end());
        self.0.push(PastList { period: since_ms..=until_ms, list: list.to_vec(), holders: None });
        self
    }

    /// Returns `None` unless `list` is the last one, and lacks its holders.
    pub(crate) fn with_holders(
        mut self,
        list: &[Value],
        clients: BTreeSet<String>,
        since_ms: u64,
    ) -> Option<Self> {
        let last = self.0.last_mut().filter(|last| last.list == list && last.holders.is_none())?;
        last.holders = Some(Holders { since_ms, clients });
        Some(self)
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
        self.topics_below("", filter)
    }

    /// Like [`Self::topics`], for each way to split a global filter into a mount point and the rest.
    pub fn mounted_topics(&self, names: &[(&str, &str)]) -> RewrittenTopics {
        let mut all = RewrittenTopics::default();
        for (prefix, own) in names {
            let found = self.topics_below(&prefix.replace('+', ANY_LEVEL), own);
            all.is_incomplete |= found.is_incomplete;
            all.routes.extend(found.routes);
        }
        all
    }

    fn topics_below(&self, prefix: &str, filter: &str) -> RewrittenTopics {
        let client = Client { id: PUBLISHER, username: Some(ANY_LEVEL), address: None };
        let mut found = RewrittenTopics::default();
        for PastList { period, list, holders } in self.0.iter().filter(|_| filter != "#") {
            let general = Vec::from_iter(list.iter().map(for_any_address));
            let Ok(rewrites) = Rewrites::read(&general) else { continue };
            let mut examples =
                Vec::from_iter(list.iter().filter_map(|it| example(filter, source(it))));
            examples.dedup();
            found.is_incomplete |= examples.len() > MAX_EXAMPLES;
            for topic in examples.iter().take(MAX_EXAMPLES) {
                if let Some((index, topics)) = replayed(&rewrites, prefix, topic, &client) {
                    // A replay also has the messages from before its rule.
                    let (period, rule) = (0..=*period.end(), name(list, index));
                    found.routes.push(Route {
                        period,
                        rule,
                        holders: None,
                        is_replay: true,
                        topics,
                    });
                }
                let Some(index) = rewrites.rule_for_topic(topic) else { continue };
                let new = rewrites.topic(topic, Some(&client)).ok().flatten();
                let Some(topics) = new.and_then(|new| pattern(prefix, &new)) else {
                    found.is_incomplete |= topic != filter;
                    continue;
                };
                found.routes.push(Route {
                    period: period.clone(),
                    rule: name(list, index),
                    holders: holders.clone(),
                    is_replay: false,
                    topics,
                });
            }
        }
        found
    }

    /// Like [`Self::topics`], but the filter and the result have a mount's own names.
    pub fn own_topics(&self, mount: &Mount, filter: &str) -> RewrittenTopics {
        let mut found = self.topics(filter);
        for Holders { clients, .. } in found.routes.iter_mut().flat_map(|it| &mut it.holders) {
            let own = clients.iter().filter_map(|id| mount.own_client_id(id));
            *clients = own.map(str::to_owned).collect();
        }
        found
    }

    /// Like [`Self::topics`], for a global filter inside a tenant.
    pub fn global_topics(&self, tenant: &Mount, filter: &str) -> RewrittenTopics {
        let mut found = self.topics(filter);
        if let Some(own) = tenant.own_topic(filter).map(|own| self.own_topics(tenant, own)) {
            found.is_incomplete |= own.is_incomplete;
            found.tenant = Some(Box::new((tenant.clone(), own)));
        }
        found
    }

    /// Names the last rule up to this time that covered a subscription's filter.
    pub fn rule_for_filter(&self, filter: &TopicFilter, time_ms: u64) -> Option<String> {
        let mut lists = self.0.iter().rev().filter(|it| *it.period.start() <= time_ms);
        lists.find_map(|PastList { list, .. }| {
            Some(name(list, Rewrites::read(list).ok()?.rule_for_filter(filter)?))
        })
    }
}

impl RewrittenTopics {
    /// Names the rule that last led to `topic` in this period, such as `rewrite rule 1 (old/#)`.
    pub fn rule(&self, publisher: &str, topic: &str, times: RangeInclusive<u64>) -> Option<&str> {
        self.route(publisher, topic, times).map(|route| &*route.rule)
    }

    /// Like [`Self::rule`], if that rule leads to a replay.
    pub fn replay(&self, publisher: &str, topic: &str, time_ms: u64) -> Option<&str> {
        let route = self.route(publisher, topic, time_ms..=time_ms)?;
        route.is_replay.then_some(&route.rule)
    }

    fn route(&self, publisher: &str, topic: &str, times: RangeInclusive<u64>) -> Option<&Route> {
        if let Some((mount, own)) = self.tenant.as_deref() {
            let publisher = mount.own_client_id(publisher).unwrap_or(publisher);
            return own.route(publisher, mount.own_topic(topic)?, times);
        }
        let may_hold = |it: &Holders| *times.end() <= it.since_ms || it.clients.contains(publisher);
        let fits = |route: &&Route| {
            let start = if route.is_replay { times.end() } else { times.start() };
            route.period.start() <= times.end()
                && start <= route.period.end()
                && route.holders.as_ref().is_none_or(may_hold)
                && route.topics.is_match(topic)
                && route.topics.captures(topic).is_some_and(|groups| {
                    groups.iter().skip(1).flatten().all(|id| id.as_str() == publisher)
                })
        };
        self.routes.iter().filter(fits).min_by_key(|it| Reverse(*it.period.start()))
    }
}

/// If a subscription to this example becomes a replay, returns the rule and the replayed topics.
fn replayed(
    rewrites: &Rewrites,
    prefix: &str,
    example: &str,
    client: &Client<'_>,
) -> Option<(usize, Regex)> {
    let alias = TopicFilter::new(example).ok()?;
    let subscriber = Client { id: ANY_LEVEL, ..*client };
    let (replay, _) = rewrites.filter(&alias, &subscriber).ok()??;
    let topics = replay.as_str().splitn(3, '/').nth(2).filter(|_| replay.is_replay())?;
    let topics = topics.replace('+', ANY_LEVEL).replace('#', ANY_LEVELS);
    Some((rewrites.rule_for_filter(&alias)?, pattern(prefix, &topics)?))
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

fn pattern(prefix: &str, example: &str) -> Option<Regex> {
    let delayed = example.strip_prefix("$delayed/").and_then(|rest| rest.split_once('/'));
    let topic = delayed.map_or(example, |(_, topic)| topic);
    let text = regex::escape(&[prefix, topic].concat())
        .replace(ANY_LEVEL, "[^/]*")
        .replace(ANY_LEVELS, ".*")
        .replace(PUBLISHER, "([^/]+)");
    Regex::new(&format!("(?s)^{text}$")).ok()
}

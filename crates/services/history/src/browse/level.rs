//! One page of one level of the topic tree, or of the topics that contain a text.
//!
//! Messages arrive in any order, and a level can have millions of names. Only the first names in
//! sort order are kept. A name that is displaced can never return, so the counts of the others are
//! exact.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use regex::bytes::Regex;
use sluice_mqtt::{ClientId, natural_order};
use sluice_storage::MessageRef;

use super::query::{InvalidQuery, containing};

/// Topics and publishers are counted up to this number.
const MAX_DISTINCT: usize = 100;
const NAMED_PUBLISHERS: usize = 3;
const PREVIEW_BYTES: usize = 256;
const WHOLE_BYTES: usize = 32 << 10;
const RATE_WINDOW_MS: u64 = 60_000;

#[derive(Debug)]
pub struct Level {
    /// The parent and a slash, or nothing for the first level.
    prefix: String,
    search: Option<Regex>,
    start: String,
    limit: usize,
    now_ms: u64,
    /// Sorted by name. One more than `limit`, to know where the next page starts.
    branches: Vec<(String, Branch)>,
}

impl Level {
    /// Collects the first `limit` names below `parent`, beginning at the name `start`.
    pub fn new(parent: Option<&str>, start: &str, limit: usize, now_ms: u64) -> Self {
        let prefix = parent.map(|parent| format!("{parent}/")).unwrap_or_default();
        Self { prefix, search: None, start: start.to_owned(), limit, now_ms, branches: Vec::new() }
    }

    /// Collects the topics of all levels that contain `text` instead. A name is then the whole rest
    /// of a topic, and has no topics below it.
    pub fn search(self, text: Option<&str>) -> Result<Self, InvalidQuery> {
        Ok(Self { search: text.map(containing).transpose()?, ..self })
    }

    /// A filter for the topics that can be listed.
    pub fn filter(&self) -> String {
        self.topic(if self.search.is_some() { "#" } else { "+" })
    }

    pub fn branches(&self) -> impl Iterator<Item = &(String, Branch)> {
        self.branches.iter().take(self.limit)
    }

    /// The first name of the next page.
    pub fn next(&self) -> Option<&str> {
        self.branches.get(self.limit).map(|(name, _)| name.as_str())
    }

    pub fn topic(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Messages per second in the last minute, or since `since_ms` if that is later.
    pub fn rate(&self, branch: &Branch, since_ms: u64) -> f64 {
        let window_ms = self.now_ms.saturating_sub(since_ms).clamp(1000, RATE_WINDOW_MS);
        branch.recent_messages as f64 * 1000.0 / window_ms as f64
    }

    pub(super) fn parent(&self) -> Option<&str> {
        self.prefix.strip_suffix('/')
    }

    /// The name under which a topic appears on some page.
    fn name_of<'a>(&self, topic: &'a str) -> Option<&'a str> {
        let rest = topic.strip_prefix(&self.prefix)?;
        match &self.search {
            Some(search) => search.is_match(topic.as_bytes()).then_some(rest),
            None => rest.split('/').next(),
        }
    }

    fn is_on_page(&self, name: &str) -> bool {
        natural_order(name, &self.start).is_ge()
            && self.next().is_none_or(|next| natural_order(name, next).is_lt())
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.branches.binary_search_by(|(other, _)| natural_order(other, name))
    }

    /// The branch of a topic, if further topics in it would not be counted.
    pub(super) fn finished_branch(&self, topic: &str) -> Option<String> {
        let name = self.name_of(topic).filter(|_| self.search.is_none())?;
        let is_full = |index: usize| self.branches[index].1.topics_below() == MAX_DISTINCT;
        (!self.is_on_page(name) || self.position(name).is_ok_and(is_full)).then(|| self.topic(name))
    }

    /// Of two messages with the same time, the newer one must be added first.
    pub(super) fn add_past(&mut self, message: &MessageRef) {
        let time_ms = message.batch().received_at_ms();
        let is_recent = self.now_ms.saturating_sub(time_ms) < RATE_WINDOW_MS;
        let Some((branch, is_own)) = self.enter(message) else { return };
        branch.messages += 1;
        branch.recent_messages += u64::from(is_recent);
        if is_own && branch.last.as_ref().is_none_or(|last| last.time_ms < time_ms) {
            branch.last = Some(LastMessage::of(message));
        }
    }

    pub(super) fn add_retained(&mut self, message: &MessageRef) {
        if let Some((branch, true)) = self.enter(message) {
            branch.retained = Some(LastMessage::of(message));
        }
    }

    /// Counts the topic and the publisher of a message. Returns its branch, and whether the topic
    /// ends at this level.
    fn enter(&mut self, message: &MessageRef) -> Option<(&mut Branch, bool)> {
        let topic = message.view().topic;
        let name = self.name_of(topic).filter(|name| self.is_on_page(name))?;
        let index = self.position(name).unwrap_or_else(|index| {
            self.branches.truncate(self.limit);
            self.branches.insert(index, (name.to_owned(), Branch::default()));
            index
        });
        let (_, branch) = &mut self.branches[index];
        let is_own = topic.len() == self.prefix.len() + name.len();
        if !is_own {
            branch.topics_below.insert(topic);
        }
        let publisher = &message.batch().publisher().client_id;
        if branch.publishers.insert(publisher.as_str()) && branch.named.len() < NAMED_PUBLISHERS {
            branch.named.push(publisher.clone());
        }
        Some((branch, is_own))
    }
}

/// A topic, and all topics below it.
#[derive(Debug, Default)]
pub struct Branch {
    messages: u64,
    recent_messages: u64,
    topics_below: Distinct,
    publishers: Distinct,
    named: Vec<ClientId>,
    last: Option<LastMessage>,
    retained: Option<LastMessage>,
}

impl Branch {
    pub fn messages(&self) -> u64 {
        self.messages
    }

    pub fn topics_below(&self) -> usize {
        self.topics_below.0.len()
    }

    /// The number of publishers, and the first few that were added.
    pub fn publishers(&self) -> (usize, &[ClientId]) {
        (self.publishers.0.len(), &self.named)
    }

    /// The newest past message of the topic itself.
    pub fn last(&self) -> Option<&LastMessage> {
        self.last.as_ref()
    }

    pub fn retained(&self) -> Option<&LastMessage> {
        self.retained.as_ref()
    }
}

#[derive(Debug)]
pub struct LastMessage {
    pub time_ms: u64,
    pub payload_bytes: usize,
    /// The beginning of the payload.
    pub preview: Vec<u8>,
    /// For decoding, unless the message is large.
    pub whole: Option<MessageRef>,
}

impl LastMessage {
    fn of(message: &MessageRef) -> Self {
        let payload = message.view().payload;
        Self {
            time_ms: message.batch().received_at_ms(),
            payload_bytes: payload.len(),
            preview: payload[..payload.len().min(PREVIEW_BYTES)].to_vec(),
            whole: (message.view().bytes() <= WHOLE_BYTES).then(|| message.detached()),
        }
    }
}

/// The sorted hashes of up to [`MAX_DISTINCT`] texts, each of which can be 64 KiB long.
#[derive(Debug, Default)]
struct Distinct(Vec<u64>);

impl Distinct {
    /// Returns whether the text was added.
    fn insert(&mut self, text: &str) -> bool {
        if self.0.len() == MAX_DISTINCT {
            return false;
        }
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(text);
        let Err(index) = self.0.binary_search(&hash) else { return false };
        self.0.insert(index, hash);
        true
    }
}

//! The in-memory store for retained messages: one value per topic, sorted by topic.
//!
//! The sort key is the topic, with U+0000 in place of `/`. This character sorts before all others,
//! and cannot occur in a topic (MQTT-4.7.3-2). So a topic is directly followed by all topics below
//! it: `a`, `a/b`, `a/c`, then `a!`. When a key does not match a wildcard filter, the search
//! continues at the next key that could match. For example, `+/status` needs a few seeks for each
//! distinct first level, and does not read the topics in between.
//!
//! Values are read page by page. A page reads a limited number of keys, even if none matches, so
//! that the store is never locked for long. Between two pages, the reader has only a
//! [`RetainedCursor`], and the store may change. Later pages contain new values only if these are
//! after the cursor. The subscriber does not miss new values before the cursor, because normal
//! routing delivers them.
//!
//! This module uses neither Tokio nor a clock, and takes no locks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Where the next page begins: at this key, or at the next one that exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedCursor(String);

impl RetainedCursor {
    pub fn at(topic: &str) -> Self {
        Self(key_of(topic))
    }

    /// After a topic and all topics below it.
    pub fn after_branch(topic: &str) -> Self {
        Self(format!("{}{AFTER_LEVEL}", key_of(topic)))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<String> for RetainedCursor {
    /// Any string is a valid cursor, so this cannot fail.
    fn from(text: String) -> Self {
        Self(text)
    }
}

#[derive(Debug)]
struct Entry<V> {
    value: V,
    /// The size of the value and its topic.
    bytes: u64,
    expires_at_ms: Option<u64>,
}

/// One value per topic, with its size and expiry. Memory use depends on the number of topics, not
/// on the number of updates (RET-14).
#[derive(Debug)]
pub struct Retained<V> {
    by_key: BTreeMap<Arc<str>, Entry<V>>,
    /// The expiry time and key of each value that expires, earliest first. [`Self::next_expired`]
    /// removes entries from this set, but leaves their values in `by_key`.
    expiries: BTreeSet<(u64, Arc<str>)>,
    bytes: u64,
}

/// Reading a page stops when its budget is used up, so that it never takes long. The budget is the
/// number of requested values plus this constant. Each key that is examined costs 1, and long keys
/// cost more.
const EXTRA_BUDGET: usize = 256;
/// Comparing this many bytes of a key with the filter costs 1.
const BYTES_PER_COST: usize = 64;

fn key_of(topic: &str) -> String {
    topic.replace('/', "\0")
}

fn topic_of(key: &str) -> String {
    key.replace('\0', "/")
}

impl<V> Retained<V> {
    pub fn new() -> Self {
        Self { by_key: BTreeMap::new(), expiries: BTreeSet::new(), bytes: 0 }
    }

    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    /// The total size of all topics and values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Sets the value of a topic, and returns the old one. `bytes` is the size of the value without
    /// the topic.
    pub fn set(
        &mut self,
        topic: &str,
        value: V,
        bytes: u64,
        expires_at_ms: Option<u64>,
    ) -> Option<V> {
        let key = key_of(topic);
        let bytes = bytes + topic.len() as u64;
        let old = self.by_key.get_key_value(key.as_str());
        let (old_bytes, old_expiry) =
            old.map_or((0, None), |(_, old)| (old.bytes, old.expires_at_ms));
        let key: Arc<str> = old.map_or_else(|| Arc::from(key), |(key, _)| Arc::clone(key));
        self.bytes = self.bytes - old_bytes + bytes;
        if old_expiry != expires_at_ms {
            self.remove_expiry(old_expiry, &key);
            self.expiries.extend(expires_at_ms.map(|expires_ms| (expires_ms, Arc::clone(&key))));
        }
        let old = self.by_key.insert(key, Entry { value, bytes, expires_at_ms });
        old.map(|stored| stored.value)
    }

    pub fn remove(&mut self, topic: &str) -> Option<V> {
        let (key, stored) = self.by_key.remove_entry(key_of(topic).as_str())?;
        self.bytes -= stored.bytes;
        self.remove_expiry(stored.expires_at_ms, &key);
        Some(stored.value)
    }

    fn remove_expiry(&mut self, expires_ms: Option<u64>, key: &Arc<str>) {
        if let Some(expires_ms) = expires_ms {
            self.expiries.remove(&(expires_ms, Arc::clone(key)));
        }
    }

    /// Returns the value of a topic, unless it has expired.
    pub fn get(&self, topic: &str, now_ms: u64) -> Option<&V> {
        let stored = self.by_key.get(key_of(topic).as_str())?;
        stored.is_valid(now_ms).then_some(&stored.value)
    }

    /// The size of a topic and its value, even if it has expired.
    pub fn bytes_of(&self, topic: &str) -> Option<u64> {
        self.by_key.get(key_of(topic).as_str()).map(|stored| stored.bytes)
    }

    /// Returns the topics of up to `max` expired values, earliest first, without removing them.
    /// Each value is returned only once. Skips the topics for which `keep` returns `true`.
    pub fn next_expired(
        &mut self,
        now_ms: u64,
        max: usize,
        keep: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let expired = self.expiries.iter().take_while(|(expires_ms, _)| *expires_ms <= now_ms);
        let page: Vec<(u64, Arc<str>)> =
            expired.filter(|(_, key)| !keep(&topic_of(key))).take(max).cloned().collect();
        for expiry in &page {
            self.expiries.remove(expiry);
        }
        page.iter().map(|(_, key)| topic_of(key)).collect()
    }

    /// Calls `visit` for up to `max` values that match a filter without `$share`, beginning at
    /// `from`. A `max` of 0 is treated as 1. Returns where the next page begins, or `None` at the
    /// end. A page may be empty although more values follow.
    pub fn page(
        &self,
        filter: &str,
        from: Option<&RetainedCursor>,
        max: usize,
        now_ms: u64,
        mut visit: impl FnMut(&str, &V),
    ) -> Option<RetainedCursor> {
        let key_filter = KeyFilter::new(filter);
        if key_filter.first_wildcard.is_none() {
            if let Some(value) = self.get(filter, now_ms) {
                visit(filter, value);
            }
            return None;
        }
        // No key before `target` can match.
        let mut target = from.map_or_else(|| key_filter.start(), |cursor| cursor.0.clone());
        let mut keys = self.entries_from(&target);
        let mut values_left = max.max(1);
        let mut budget = max.saturating_add(EXTRA_BUDGET);
        while budget > 0 {
            // The next key is often the right one, and reading it is cheaper than a seek.
            let mut next = keys.next();
            if next.is_some_and(|(key, _)| **key < *target) {
                keys = self.entries_from(&target);
                next = keys.next();
            }
            let (key, stored) = next?;
            budget = budget.saturating_sub(1 + key.len().min(filter.len()) / BYTES_PER_COST);
            match key_filter.compare(key) {
                KeyMatch::Match if values_left == 0 => {
                    return Some(RetainedCursor(String::from(&**key)));
                }
                KeyMatch::Match => {
                    target.clear();
                    if stored.is_valid(now_ms) {
                        values_left -= 1;
                        visit(&topic_of(key), &stored.value);
                    }
                }
                KeyMatch::Seek(to) => target = to,
                KeyMatch::End => return None,
            }
        }
        // The budget is used up.
        let (key, _) = keys.next()?;
        Some(RetainedCursor(if **key < *target { target } else { String::from(&**key) }))
    }

    /// Like [`Self::page`], but for all topics. No filter matches them all, because `#` excludes
    /// topics that begin with `$`.
    pub fn page_of_all(
        &self,
        from: Option<&RetainedCursor>,
        max: usize,
        now_ms: u64,
        mut visit: impl FnMut(&str, &V),
    ) -> Option<RetainedCursor> {
        let mut entries = self.entries_from(from.map_or("", RetainedCursor::as_str));
        for (key, stored) in entries.by_ref().take(max.max(1)) {
            if stored.is_valid(now_ms) {
                visit(&topic_of(key), &stored.value);
            }
        }
        entries.next().map(|(key, _)| RetainedCursor(String::from(&**key)))
    }

    fn entries_from(
        &self,
        key: &str,
    ) -> std::collections::btree_map::Range<'_, Arc<str>, Entry<V>> {
        self.by_key.range::<str, _>((Bound::Included(key), Bound::Unbounded))
    }
}

impl<V> Entry<V> {
    fn is_valid(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_none_or(|expires_ms| now_ms < expires_ms)
    }
}

/// The result of comparing a key with a filter.
#[derive(Debug, PartialEq, Eq)]
enum KeyMatch {
    Match,
    /// No match. The search continues at the given key, because no key before it can match.
    Seek(String),
    /// No match. No later key can match either.
    End,
}

/// A filter, prepared for comparing it with keys.
struct KeyFilter {
    /// With U+0000 between the levels.
    filter: String,
    /// The position of the first wildcard.
    first_wildcard: Option<usize>,
}

/// Appending this character to a key gives a string that sorts after the key and all keys below it.
const AFTER_LEVEL: char = '\u{1}';

impl KeyFilter {
    fn new(filter: &str) -> Self {
        let first_wildcard = filter.bytes().position(|byte| byte == b'+' || byte == b'#');
        Self { filter: key_of(filter), first_wildcard }
    }

    /// The first key that could match.
    fn start(&self) -> String {
        let mut start = String::new();
        push_literals(&mut start, &self.filter);
        start
    }

    fn compare(&self, key: &str) -> KeyMatch {
        // A wildcard in the first level does not match topics that begin with `$` (MQTT-4.7.2-1).
        // `%` is the next character after `$`.
        if self.first_wildcard == Some(0) && key.starts_with('$') {
            return KeyMatch::Seek(String::from("%"));
        }
        // The end of the last level that was compared with `+`. When the following levels have no
        // more matches, the search continues after this level.
        let mut last_plus = None;
        // The start of the key's next level. It is beyond the end when no level is left.
        let mut offset = 0;
        let mut filter = Some(&*self.filter);
        while let Some(rest) = filter {
            let (level, remainder) = split_level(rest);
            if level == "#" {
                return KeyMatch::Match;
            }
            if offset > key.len() {
                // The key has too few levels. Matching keys can only be below it.
                let mut to = format!("{key}\0");
                push_literals(&mut to, rest);
                return KeyMatch::Seek(to);
            }
            let (key_level, _) = split_level(&key[offset..]);
            let end = offset + key_level.len();
            if level == "+" {
                last_plus = Some(end);
            } else if key_level < level {
                let mut to = String::from(&key[..offset]);
                push_literals(&mut to, rest);
                return KeyMatch::Seek(to);
            } else if key_level > level {
                return after_last_plus(key, last_plus);
            }
            offset = end + 1;
            filter = remainder;
        }
        if offset > key.len() { KeyMatch::Match } else { after_last_plus(key, last_plus) }
    }
}

/// Skips all keys that have the same levels as `key` up to and including the one that the last `+`
/// matched. Ends the search if no `+` has matched.
fn after_last_plus(key: &str, last_plus: Option<usize>) -> KeyMatch {
    last_plus.map_or(KeyMatch::End, |end| {
        let mut to = String::from(&key[..end]);
        to.push(AFTER_LEVEL);
        KeyMatch::Seek(to)
    })
}

fn split_level(text: &str) -> (&str, Option<&str>) {
    match text.split_once('\0') {
        Some((level, remainder)) => (level, Some(remainder)),
        None => (text, None),
    }
}

/// Appends the levels of a filter before its first wildcard. The result is at or before the first
/// key that can match.
fn push_literals(to: &mut String, filter: &str) {
    let mut levels = Some(filter);
    let mut first = true;
    while let Some(rest) = levels {
        let (level, remainder) = split_level(rest);
        if level == "#" {
            return;
        }
        if !first {
            to.push('\0');
        }
        if level == "+" {
            return;
        }
        to.push_str(level);
        first = false;
        levels = remainder;
    }
}

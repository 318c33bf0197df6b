//! Topic names and topic filters (MQTT 5 section 4.7).

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

/// Why a topic name or filter is invalid. The text needs a subject: `format!("topic {error}")`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopicError {
    #[error("is empty (MQTT-4.7.3-1)")]
    Empty,
    #[error("contains U+0000 (MQTT-4.7.3-2)")]
    Nul,
    #[error("is longer than 65 535 bytes (MQTT-4.7.3-3)")]
    TooLong,
    #[error("must not contain '+' or '#' (MQTT-3.3.2-2)")]
    Wildcard,
    #[error("may contain '#' only as the whole last level (MQTT-4.7.1-1)")]
    MultiLevel,
    #[error("may contain '+' only as a whole level (MQTT-4.7.1-2)")]
    SingleLevel,
    #[error("must have the form $share/NAME/FILTER, without '+' or '#' in NAME (MQTT-4.8.2-1, -2)")]
    Share,
}

fn check_text(text: &str) -> Result<(), TopicError> {
    if text.is_empty() {
        return Err(TopicError::Empty);
    }
    if text.len() > usize::from(u16::MAX) {
        return Err(TopicError::TooLong);
    }
    if text.as_bytes().contains(&0) { Err(TopicError::Nul) } else { Ok(()) }
}

/// Checks that `text` is a valid topic name, and returns it.
pub fn check_topic_name(text: &str) -> Result<&str, TopicError> {
    check_text(text)?;
    if text.bytes().any(|b| b == b'+' || b == b'#') {
        return Err(TopicError::Wildcard);
    }
    Ok(text)
}

/// The first levels that have a meaning in Sluice (MQTT 5 section 4.7.2). `$CONTROL` has none, but
/// Mosquitto's tools send passwords to it, which must not reach subscribers.
const RESERVED_ROOTS: [&str; 9] = [
    "$CONTROL",
    "$SYS",
    "$delayed",
    "$integration",
    "$queue",
    "$s",
    "$share",
    "$sparkplug",
    "$stream",
];

/// See [`crate::mount`].
pub(crate) const TENANT_ROOT: &str = "$tenant/";

/// Splits `$tenant/acme/$x` into `acme` and `$x`.
#[inline]
pub(crate) fn split_tenant(topic: &str) -> Option<(&str, &str)> {
    topic.strip_prefix(TENANT_ROOT)?.split_once('/').filter(|(_, own)| own.starts_with('$'))
}

/// The broker's topics within a tenant need the same protection as those outside.
#[inline]
pub(crate) fn without_tenant(topic: &str) -> &str {
    split_tenant(topic).map_or(topic, |(_, own)| own)
}

/// Whether the first level is reserved. Others that start with `$`, such as `$aws`, are not.
#[inline]
pub fn has_reserved_prefix(topic_or_filter: &str) -> bool {
    let root = || without_tenant(topic_or_filter).split('/').next();
    topic_or_filter.starts_with('$') && root().is_some_and(|root| RESERVED_ROOTS.contains(&root))
}

/// Whether clients must not publish to `topic`. Of the topics with a reserved prefix, they may use
/// only those to which Mosquitto bridges publish their state.
pub fn is_reserved(topic: &str) -> bool {
    has_reserved_prefix(topic) && !is_bridge_state(topic)
}

/// Whether a topic or filter refers only to the connect and disconnect events under `$SYS`. These
/// topics contain client IDs, so a client may receive them only if an authorization rule explicitly
/// allows it.
pub fn is_client_event(topic_or_filter: &str) -> bool {
    without_tenant(topic_or_filter).starts_with("$SYS/brokers/")
}

/// Whether the topic is `$SYS/broker/connection/<client id>/state`. The client ID can contain `/`.
/// Only bridges publish below `$SYS/broker/connection/`.
pub fn is_bridge_state(topic: &str) -> bool {
    let bridge = without_tenant(topic).strip_prefix("$SYS/broker/connection/");
    let bridge = bridge.and_then(|rest| rest.strip_suffix("/state"));
    bridge.is_some_and(|name| !name.is_empty())
}

/// A topic filter, including `$share/<group>/` for a shared subscription. Comparisons are exact
/// (MQTT-3.10.4-1).
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TopicFilter(Arc<str>);

const SHARE_PREFIX: &str = "$share/";

impl TopicFilter {
    pub fn new(text: &str) -> Result<Self, TopicError> {
        check_text(text)?;
        let plain = match text.strip_prefix(SHARE_PREFIX) {
            None if text == "$share" => return Err(TopicError::Share),
            None => text,
            Some(rest) => {
                let (group, filter) = rest.split_once('/').ok_or(TopicError::Share)?;
                let has_wildcard = group.bytes().any(|b| b == b'+' || b == b'#');
                if group.is_empty() || has_wildcard || filter.is_empty() {
                    return Err(TopicError::Share);
                }
                filter
            }
        };
        check_wildcards(plain)?;
        Ok(Self(Arc::from(text)))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the text without copying it, because a filter can be 64 KiB long.
    pub fn to_arc_str(&self) -> Arc<str> {
        Arc::clone(&self.0)
    }

    /// The name of the group, if this is a shared subscription (MQTT 5 section 4.8.2).
    pub fn share_name(&self) -> Option<&str> {
        Some(self.0.strip_prefix(SHARE_PREFIX)?.split_once('/')?.0)
    }

    pub fn is_shared(&self) -> bool {
        self.0.starts_with(SHARE_PREFIX)
    }

    /// The part that is matched against topics: the filter without `$share/<group>/`.
    pub fn plain(&self) -> &str {
        let rest = self.0.strip_prefix(SHARE_PREFIX).and_then(|rest| rest.split_once('/'));
        rest.map_or(&*self.0, |(_, filter)| filter)
    }
}

impl Borrow<str> for TopicFilter {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TopicFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TopicFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

fn check_wildcards(filter: &str) -> Result<(), TopicError> {
    let mut levels = filter.split('/').peekable();
    while let Some(level) = levels.next() {
        if level.contains('#') && (level != "#" || levels.peek().is_some()) {
            return Err(TopicError::MultiLevel);
        }
        if level.contains('+') && level != "+" {
            return Err(TopicError::SingleLevel);
        }
    }
    Ok(())
}

/// Whether a filter matches a topic (MQTT 5 section 4.7). `filter` must not have a `$share/`
/// prefix. Tests compare the faster indexes for subscriptions and retained messages with this
/// function.
pub fn matches(filter: &str, topic: &str) -> bool {
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut topic_levels = topic.split('/');
    let mut filter_levels = filter.split('/');
    loop {
        match (filter_levels.next(), topic_levels.next()) {
            (Some("#"), _) => return true,
            (Some("+"), Some(_)) => {}
            (Some(f), Some(t)) if f == t => {}
            (None, None) => return true,
            _ => return false,
        }
    }
}

/// Whether some topic matches both filters.
pub fn overlap(a: &str, b: &str) -> bool {
    if a.starts_with('$') != b.starts_with('$') {
        return false;
    }
    let (mut a, mut b) = (a.split('/'), b.split('/'));
    loop {
        match (a.next(), b.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || a == "+" || b == "+" => {}
            _ => return false,
        }
    }
}

/// Whether `filter` matches a topic, or every topic that another filter matches.
#[inline]
pub fn covers(filter: &str, topic_or_filter: &str) -> bool {
    if topic_or_filter.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let is_slash = |byte: &u8| *byte == b'/';
    let mut levels = topic_or_filter.as_bytes().split(is_slash);
    for filter_level in filter.as_bytes().split(is_slash) {
        match (filter_level, levels.next()) {
            (b"#", _) => return true,
            (b"+", Some(level)) if level != b"#" => {}
            (text, Some(level)) if text == level => {}
            _ => return false,
        }
    }
    levels.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// PAR-9
    #[test]
    fn own_prefixes_are_reserved_except_for_bridge_state() {
        for topic in [
            "a",
            "a/$SYS",
            "$aws/things/a",
            "$sys/a",
            "$streams",
            "$SYS/broker/connection/site.cloud/state",
            "$SYS/broker/connection/site/gw1/state",
        ] {
            assert!(!is_reserved(topic), "{topic}");
        }
        let reserved = [
            "$SYS",
            "$SYS/broker/connection//state",
            "$SYS/broker/connection/state",
            "$SYS/brokers/n/clients/a/state",
            "$SYS/broker/connection/a/state/x",
            "$SYS/broker/connection/a",
            "$share/g/a",
        ];
        for topic in reserved {
            assert!(is_reserved(topic), "{topic}");
        }
    }

    /// TOP-1, TOP-2, TOP-3.
    #[test]
    fn wildcards_match_as_section_4_7_specifies() {
        let matching = [
            ("a/b/#", "a/b"),
            ("+/#", "a"),
            ("/#", "/"),
            ("/#", "/x"),
            ("+", "a"),
            ("+/+", "/a"),
            ("/+", "/a"),
            ("a/+/b", "a//b"),
            ("a/+", "a/"),
            ("#", "a/b/c"),
            ("$SYS/#", "$SYS/x"),
            ("$SYS/#", "$SYS"),
            ("a", "a"),
            ("+/+/+", "//"),
            ("a//b", "a//b"),
        ];
        let not_matching = [
            ("+", "/a"),
            ("#", "$SYS/x"),
            ("+/x", "$SYS/x"),
            ("+/#", "$SYS/x"),
            ("a/+", "a"),
            ("a/b", "a/b/c"),
            ("a//b", "a/b"),
            ("a", "A"),
            ("a/#", "ab"),
            ("/#", "a"),
        ];
        for (filter, topic) in matching {
            assert!(matches(filter, topic), "{filter} does not match {topic}");
        }
        for (filter, topic) in not_matching {
            assert!(!matches(filter, topic), "{filter} matches {topic}");
        }
    }

    #[test]
    fn invalid_filters_are_rejected() {
        let good = ["a", "#", "+", "a/#", "+/+", "/", "//", "$SYS/#", "$share/g/a", "$share/g/#"];
        for text in good {
            assert!(TopicFilter::new(text).is_ok(), "{text}");
        }
        let bad = [
            "",
            "a#",
            "a/#/b",
            "+a",
            "a+/b",
            "$share",
            "$share/g",
            "$share/g/",
            "$share//a",
            "$share/+/a",
            "$share/g#/a",
            "a\0b",
        ];
        for text in bad {
            assert!(TopicFilter::new(text).is_err(), "{text}");
        }
        assert_eq!(TopicFilter::new("a/b+"), Err(TopicError::SingleLevel));
        assert_eq!(TopicFilter::new("$share//a"), Err(TopicError::Share));
    }

    #[test]
    fn a_shared_filter_has_a_name_and_a_plain_filter() {
        let filter = TopicFilter::new("$share/g/a/+").expect("valid");
        assert_eq!(filter.share_name(), Some("g"));
        assert_eq!(filter.plain(), "a/+");
        assert!(TopicFilter::new("$shared/x").expect("plain").share_name().is_none());
    }
}

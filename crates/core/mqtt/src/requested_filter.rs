//! The filter that a client has requested, if the server has subscribed it to another one.

use super::topic::TopicFilter;

/// Translates the topics of a rewritten subscription back into those that its client expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedFilter {
    filter: TopicFilter,
    wildcard_levels: Vec<Option<u16>>,
}

impl RequestedFilter {
    /// `wildcard_levels` has an entry for each wildcard of `filter`: the index of the level to which
    /// the rewrite has moved it, or `None` if the rewrite has dropped it.
    pub fn new(filter: TopicFilter, wildcard_levels: Vec<Option<u16>>) -> Self {
        Self { filter, wildcard_levels }
    }

    pub fn filter(&self) -> &TopicFilter {
        &self.filter
    }

    pub fn wildcard_levels(&self) -> &[Option<u16>] {
        &self.wildcard_levels
    }

    /// Fills the wildcards of the requested filter from a topic that matches the rewritten one. A
    /// dropped `+` becomes an empty level. Returns `None` if the result is not a valid topic name.
    pub fn restore(&self, topic: &str) -> Option<String> {
        let filter = self.filter.plain();
        if self.wildcard_levels.is_empty() {
            return Some(filter.to_owned());
        }
        let slashes = topic.bytes().zip(1..).filter(|(byte, _)| *byte == b'/');
        let starts: Vec<usize> = std::iter::once(0).chain(slashes.map(|(_, next)| next)).collect();
        let mut restored = String::with_capacity(filter.len() + topic.len());
        let mut rest = filter;
        for level in &self.wildcard_levels {
            let start = level.and_then(|level| starts.get(usize::from(level)));
            let levels = start.map(|start| &topic[*start..]);
            let (literal, value, after) = match (rest.split_once('+'), levels) {
                (Some((literal, after)), _) => {
                    (literal, levels.and_then(|levels| levels.split('/').next()), after)
                }
                (None, Some(_)) => (rest.strip_suffix('#')?, levels, ""),
                // `#` also matches its parent level.
                (None, None) => (rest.strip_suffix("/#")?, None, ""),
            };
            restored.extend([literal, value.unwrap_or_default()]);
            rest = after;
        }
        restored.push_str(rest);
        (1..=usize::from(u16::MAX)).contains(&restored.len()).then_some(restored)
    }
}

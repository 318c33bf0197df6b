//! Topic aliases for outgoing messages (MQTT 5 section 3.3.2.3.4). A topic keeps its alias until
//! the connection ends.

use std::collections::HashMap;

/// How to send a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AliasLookup {
    /// Without an alias.
    No,
    /// With the topic and a new alias.
    First(u16),
    /// With the alias only.
    Known(u16),
}

/// The first `max` topics that have at least `min_topic_bytes` bytes get an alias (MEM-7). All
/// others are sent without one.
#[derive(Debug)]
pub(super) struct Aliases {
    max: u16,
    min_topic_bytes: usize,
    known: HashMap<Box<str>, u16, ahash::RandomState>,
}

impl Aliases {
    /// Returns `None` if the client allows no aliases (MQTT-3.1.2-27).
    pub(super) fn new(max: u16, min_topic_bytes: usize) -> Option<Box<Self>> {
        let known = HashMap::default();
        (max > 0).then(|| Box::new(Self { max, min_topic_bytes, known }))
    }

    /// Does not assign an alias, because the message may still be dropped. If the result is
    /// [`AliasLookup::First`], call [`Self::remember`] once the message is buffered.
    pub(super) fn look_up(&self, topic: &str) -> AliasLookup {
        if topic.len() < self.min_topic_bytes {
            return AliasLookup::No;
        }
        match self.known.get(topic) {
            Some(alias) => AliasLookup::Known(*alias),
            None if self.known.len() < usize::from(self.max) => {
                AliasLookup::First(self.known.len() as u16 + 1)
            }
            None => AliasLookup::No,
        }
    }

    pub(super) fn remember(&mut self, topic: &str, alias: u16) {
        self.known.insert(topic.into(), alias);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// PRP-6, MEM-7: no alias is above the maximum.
    #[test]
    fn aliases_stop_at_the_maximum() {
        let mut aliases = Aliases::new(2, 3).expect("allowed");
        assert_eq!(aliases.look_up("ab"), AliasLookup::No);
        assert_eq!(aliases.look_up("abc"), AliasLookup::First(1));
        aliases.remember("abc", 1);
        assert_eq!(aliases.look_up("abc"), AliasLookup::Known(1));
        aliases.remember("abd", 2);
        assert_eq!(aliases.look_up("abe"), AliasLookup::No);
        assert!(Aliases::new(0, 3).is_none());
    }
}

//! Prefixes of topic filters that are not part of MQTT. They have the forms of EMQX, another broker,
//! so that its clients work unchanged.

use std::fmt;

use crate::topic::{TopicError, TopicFilter, covers, has_reserved_prefix, overlap, without_tenant};

/// The first levels of the reserved topics on which Sluice publishes.
const SERVED_ROOTS: [&str; 2] = ["$SYS", "$sparkplug"];
/// These messages bypass the log, and so reach no shared subscription, except for [`BRIDGE_STATES`].
const SYSTEM_TOPICS: [&str; 2] = ["$SYS/broker/#", "$SYS/brokers/+/clients/+/+"];
const BRIDGE_STATES: &str = "$SYS/broker/connection/#";
const CERTIFICATES: &str = "$sparkplug/certificates/#";
/// The first levels with which a subscriber asks EMQX for a feature that Sluice lacks.
const EMQX_ROOTS: [&str; 3] = ["$events", "$exclusive", "$q"];

/// The parts of a filter that asks for a replay. They have not been validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayFilter<'a> {
    /// `$stream/<name>` or `$stream/<name>/<topics>`.
    Named { name: &'a str, topics: Option<&'a str> },
    /// `$s/<offset>/<topics>`.
    WithOffset { offset: &'a str, topics: &'a str },
}

/// Where a replay begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayOffset {
    Earliest,
    Latest,
    /// Unix time in microseconds.
    Time(u64),
}

impl ReplayOffset {
    /// The User Property of a SUBSCRIBE that contains the offset for [`ReplayFilter::Named`].
    pub const PROPERTY: &str = "stream-offset";

    /// Refuses a time that is evidently in another unit. Seconds and milliseconds would replay
    /// everything, and nanoseconds nothing.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            _ => {
                let time: u64 = text.parse().ok()?;
                let digits = time.max(1).ilog10() + 1;
                matches!(digits, 1..=9 | 15..=17).then_some(Self::Time(time))
            }
        }
    }
}

impl fmt::Display for ReplayOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Earliest => f.write_str("earliest"),
            Self::Latest => f.write_str("latest"),
            Self::Time(micros) => micros.fmt(f),
        }
    }
}

impl TopicFilter {
    pub fn replay(&self) -> Option<ReplayFilter<'_>> {
        let (root, rest) = self.as_str().strip_prefix('$')?.split_once('/')?;
        let (first, topics) = rest.split_once('/').unzip();
        let first = first.unwrap_or(rest);
        match root {
            "stream" => Some(ReplayFilter::Named { name: first, topics }),
            "s" => Some(ReplayFilter::WithOffset { offset: first, topics: topics.unwrap_or("") }),
            _ => None,
        }
    }

    pub fn is_replay(&self) -> bool {
        self.replay().is_some()
    }

    pub fn is_shared_replay(&self) -> bool {
        self.is_shared() && Self::new(self.plain()).is_ok_and(|plain| plain.is_replay())
    }

    pub fn has_queue_prefix(&self) -> bool {
        self.as_str().starts_with("$queue/")
    }

    /// Turns `$queue/<topics>` into the shared subscription `$share/$queue/<topics>`. Other filters
    /// stay as they are.
    pub fn expanded(&self) -> Result<Self, TopicError> {
        match self.has_queue_prefix() {
            true => Self::new(&format!("$share/{self}")),
            false => Ok(self.clone()),
        }
    }

    /// Whether a client's subscription with this [expanded](Self::expanded) filter can ever get a
    /// message. Clients cannot publish to reserved topics, and Sluice uses only some of them.
    pub fn can_receive(&self) -> bool {
        let topics = without_tenant(self.plain());
        let is_system = match self.is_shared() {
            true => covers(BRIDGE_STATES, topics),
            false => SYSTEM_TOPICS.iter().any(|served| overlap(served, topics)),
        };
        !has_reserved_prefix(topics)
            || self.is_replay()
            || is_system
            || overlap(CERTIFICATES, topics)
    }

    /// The first level of an [expanded](Self::expanded) filter that asks for something that
    /// Sluice does not offer, such as `$exclusive`.
    pub fn unserved_prefix(&self) -> Option<&str> {
        let root = self.plain().split('/').next()?;
        let is_special = has_reserved_prefix(root) || EMQX_ROOTS.contains(&root);
        (is_special && !SERVED_ROOTS.contains(&root) && !self.is_replay()).then_some(root)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(text: &str) -> TopicFilter {
        TopicFilter::new(text).expect("a valid filter")
    }

    #[test]
    fn replay_filters_are_split() {
        for (text, parts) in [
            ("$stream/n", ReplayFilter::Named { name: "n", topics: None }),
            ("$stream/n//a/#", ReplayFilter::Named { name: "n", topics: Some("/a/#") }),
            ("$s/17/a/+", ReplayFilter::WithOffset { offset: "17", topics: "a/+" }),
            ("$s/17", ReplayFilter::WithOffset { offset: "17", topics: "" }),
        ] {
            assert_eq!(filter(text).replay(), Some(parts));
        }
        for text in ["stream/n", "$streams/n", "$share/g/$stream/n", "$s"] {
            assert!(!filter(text).is_replay(), "{text}");
        }
    }

    #[test]
    fn an_offset_is_a_keyword_or_a_time() {
        for text in ["earliest", "latest", "0", "1767225600000000"] {
            assert_eq!(ReplayOffset::parse(text).expect("valid").to_string(), text);
        }
        for text in [
            "",
            "Latest",
            "-1",
            "1.5",
            "1767225600",
            "1767225600000",
            "1767225600000000000",
            "18446744073709551616",
        ] {
            assert_eq!(ReplayOffset::parse(text), None, "{text}");
        }
    }

    #[test]
    fn only_unknown_prefixes_are_unserved() {
        assert_eq!(filter("$exclusive/a").unserved_prefix(), Some("$exclusive"));
        assert_eq!(filter("$share/g/$q/n").unserved_prefix(), Some("$q"));
        assert_eq!(filter("$aws/things/#").unserved_prefix(), None);
        for text in ["#", "a/$b", "$SYS/#", "$sparkplug/#", "$share/g/a", "$queue/a", "$s/0/a"] {
            assert_eq!(filter(text).expanded().expect("valid").unserved_prefix(), None, "{text}");
        }
    }
}

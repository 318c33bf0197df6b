//! Recognizes the usual mistakes in a topic filter.

use sluice_mqtt::matches;

/// The only difference between a filter and a topic. The smallest differences come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NearMiss {
    Case,
    /// A slash or white space at either end.
    Ends,
    /// A leading wildcard does not match a topic that begins with `$`.
    Dollar,
    TopicIsLonger,
    TopicIsShorter,
    /// The level with this index differs.
    Level(usize),
}

impl NearMiss {
    /// Like [`Self::between`], but without the neighbours that every topic has.
    pub(super) fn misspelling(filter: &str, topic: &str) -> Option<Self> {
        Self::between(filter, topic).filter(|miss| {
            let Self::Level(index) = *miss else { return true };
            let [a, b] = [filter, topic].map(|it| it.split('/').nth(index).unwrap_or(""));
            is_typo(a, b) && a.matches(char::is_numeric).eq(b.matches(char::is_numeric))
        })
    }

    /// `filter` must not match `topic`.
    pub(super) fn between(filter: &str, topic: &str) -> Option<Self> {
        let is_padding = |char: char| char == '/' || char.is_whitespace();
        if matches(&filter.to_lowercase(), &topic.to_lowercase()) {
            return Some(Self::Case);
        }
        if matches(filter.trim_matches(is_padding), topic.trim_matches(is_padding)) {
            return Some(Self::Ends);
        }
        let wanted: Vec<&str> = filter.split('/').take_while(|level| *level != "#").collect();
        let levels: Vec<&str> = topic.split('/').collect();
        let fits =
            wanted.len() == levels.len() || (filter.ends_with('#') && wanted.len() < levels.len());
        let (equal, different): (Vec<usize>, Vec<usize>) = (0..wanted.len().min(levels.len()))
            .filter(|index| wanted[*index] != "+")
            .partition(|index| wanted[*index] == levels[*index]);
        match different[..] {
            [] if fits => Some(Self::Dollar),
            [] if equal.is_empty() => None,
            [] if wanted.len() < levels.len() => Some(Self::TopicIsLonger),
            [] => Some(Self::TopicIsShorter),
            [index] if fits && (!equal.is_empty() || is_typo(wanted[index], levels[index])) => {
                Some(Self::Level(index))
            }
            _ => None,
        }
    }
}

/// Whether two words differ in at most two adjacent bytes, and share at least as many.
fn is_typo(a: &str, b: &str) -> bool {
    let prefix = a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count();
    let suffix = a.bytes().rev().zip(b.bytes().rev()).take_while(|(a, b)| a == b).count();
    let common = (prefix + suffix).min(a.len()).min(b.len());
    common >= 2 && common + 2 >= a.len().max(b.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_small_difference_is_a_near_miss() {
        for (filter, topic, expected) in [
            ("Order/+", "order/7", Some(NearMiss::Case)),
            ("/order/+", "order/7", Some(NearMiss::Ends)),
            ("order/7 ", "order/7", Some(NearMiss::Ends)),
            ("#", "$app/7", Some(NearMiss::Dollar)),
            ("order/+", "order/7/items", Some(NearMiss::TopicIsLonger)),
            ("order/+/#", "order", Some(NearMiss::TopicIsShorter)),
            ("order/+", "orders/7", Some(NearMiss::Level(0))),
            ("plant/8/#", "plant/7/temp", Some(NearMiss::Level(1))),
            ("order/+", "plant/7", None),
            ("+", "plant/7", None),
            ("plant/8/flow", "plant/7/temp", None),
            ("plant/8", "plant/7/temp", None),
        ] {
            assert_eq!(NearMiss::between(filter, topic), expected, "{filter} and {topic}");
        }
    }
}

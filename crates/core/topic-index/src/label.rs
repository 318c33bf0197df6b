//! Labels for the nodes of the subscription trie, and functions that split topics and filters into
//! levels. They work on bytes: `/` and the wildcards are ASCII characters, so splitting at them
//! never splits another character.

use std::ops::Deref;

/// One or more levels of a topic filter. Short labels are stored without an allocation, which saves
/// a cache miss.
#[derive(Debug)]
pub(super) enum Label {
    Short { length: u8, bytes: [u8; Self::MAX_SHORT_LEN] },
    Long(Box<[u8]>),
}

impl Label {
    /// With the length and the enum tag, this makes a label 24 bytes, which `Long` needs anyway.
    const MAX_SHORT_LEN: usize = 22;

    pub(super) fn new(text: &[u8]) -> Self {
        if text.len() > Self::MAX_SHORT_LEN {
            return Label::Long(text.into());
        }
        let mut bytes = [0; Self::MAX_SHORT_LEN];
        bytes[..text.len()].copy_from_slice(text);
        Label::Short { length: text.len() as u8, bytes }
    }
}

impl Deref for Label {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Label::Short { length, bytes } => &bytes[..usize::from(*length)],
            Label::Long(text) => text,
        }
    }
}

/// Returns the end of the level that contains `offset`.
#[inline]
pub(super) fn level_end(text: &[u8], offset: usize) -> usize {
    text[offset..]
        .iter()
        .position(|&byte| byte == b'/')
        .map_or(text.len(), |length| offset + length)
}

/// Returns the level that begins at `offset`.
#[inline]
pub(super) fn level_at(text: &[u8], offset: usize) -> &[u8] {
    &text[offset..level_end(text, offset)]
}

/// Returns the length in bytes of the longest common prefix that consists of whole levels. The
/// strings must have at least their first level in common.
pub(super) fn common_levels(a: &[u8], b: &[u8]) -> usize {
    let same = a.iter().zip(b).take_while(|(x, y)| x == y).count();
    let level_ends_here = |text: &[u8]| text.len() == same || text[same] == b'/';
    if level_ends_here(a) && level_ends_here(b) {
        return same;
    }
    a[..same].iter().rposition(|&byte| byte == b'/').unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_can_have_any_length() {
        for length in [0, 1, 22, 23, 65_535] {
            let text = vec![b'x'; length];
            assert_eq!(*Label::new(&text), *text);
        }
    }

    /// TOP-3: levels may be empty.
    #[test]
    fn whole_levels_are_compared() {
        let cases = [
            ("a/b", "a/b", 3),
            ("a/b", "a/bc", 1),
            ("a/b", "a/b/c", 3),
            ("/a", "/b", 0),
            ("a//", "a//b", 2),
            ("\u{e9}/x", "\u{e9}/y", 2),
        ];
        for (a, b, common) in cases {
            assert_eq!(common_levels(a.as_bytes(), b.as_bytes()), common, "{a} {b}");
            assert_eq!(common_levels(b.as_bytes(), a.as_bytes()), common, "{b} {a}");
        }
    }
}

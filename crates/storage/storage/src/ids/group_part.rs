//! The names of the *parts* over which a cluster spreads a shared group (docs/decisions/049).

use std::sync::Arc;

/// No topic filter contains this character.
const SEPARATOR: char = '\0';

/// The name of the part that lies `offset` queue partitions behind its group, which was spread at
/// the control position `since`.
pub fn part_name(group: &str, offset: u32, since: u64) -> Arc<str> {
    format!("{group}{SEPARATOR}{offset}@{since}").into()
}

/// The group's filter and the part's offset. `None` if `name` is not that of a part.
pub fn split_part(name: &str) -> Option<(&str, u32)> {
    let (group, rest) = name.split_once(SEPARATOR)?;
    Some((group, rest.split_once('@')?.0.parse().ok()?))
}

/// The name that users know: the group's filter for a part, and otherwise `name` itself.
pub fn without_part(name: &str) -> &str {
    split_part(name).map_or(name, |(group, _)| group)
}

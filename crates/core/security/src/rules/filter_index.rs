//! Finds the first of thousands of filters that covers a topic, without trying each of them.
//!
//! The filters are sorted, so those with a common beginning are adjacent, and each byte of the topic
//! narrows them down by binary search. Placeholders are compared during the search, so one index
//! serves all clients.

// These bytes never occur in UTF-8, and sort after all that do.
const ONE_LEVEL: u8 = 0xF8;
const ALL_LEVELS: u8 = 0xF9;
const FIRST_PLACEHOLDER: u8 = 0xFA;

#[derive(Debug)]
pub(crate) struct FilterIndex(Box<[Entry]>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// The filter, with one byte for each wildcard and each placeholder.
    key: Box<[u8]>,
    position: usize,
}

impl FilterIndex {
    /// Each filter has a flag that says whether its `+` and `#` are wildcards. Fails if it has a
    /// placeholder that is not one of `names`.
    pub(crate) fn new<'a>(
        filters: impl Iterator<Item = (&'a str, bool)>,
        names: &[&str],
    ) -> Result<Self, String> {
        let mut entries = Vec::new();
        for (position, (filter, has_wildcards)) in filters.enumerate() {
            let key = encode(filter, has_wildcards, names);
            let key = key.ok_or_else(|| format!("{filter:?} has an unknown placeholder"))?;
            entries.push(Entry { key, position });
        }
        entries.sort_unstable();
        Ok(Self(entries.into()))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().map(|entry| size_of::<Entry>() + entry.key.len()).sum()
    }

    /// Returns the lowest position that `counts`, among the filters that cover the topic as in
    /// [`sluice_mqtt::covers`]. `values` has one entry for each name of a placeholder.
    pub(crate) fn first(
        &self,
        topic_or_filter: &str,
        values: &[Box<str>],
        counts: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let mut search = Search { values, counts, first: None };
        search.descend(&self.0, 0, topic_or_filter.as_bytes());
        search.first
    }
}

fn encode(filter: &str, has_wildcards: bool, names: &[&str]) -> Option<Box<[u8]>> {
    let mut key = Vec::with_capacity(filter.len() + 1);
    for level in filter.split('/') {
        match level {
            "+" if has_wildcards => key.push(ONE_LEVEL),
            "#" if has_wildcards => key.push(ALL_LEVELS),
            _ => {
                let mut parts = level.split("${");
                key.extend_from_slice(parts.next()?.as_bytes());
                for part in parts {
                    let (name, text) = part.split_once('}')?;
                    let number = names.iter().position(|known| *known == name)?;
                    key.push(FIRST_PLACEHOLDER + number as u8);
                    key.extend_from_slice(text.as_bytes());
                }
            }
        }
        key.push(b'/');
    }
    key.pop();
    Some(key.into())
}

struct Search<'a, F> {
    values: &'a [Box<str>],
    counts: F,
    first: Option<usize>,
}

impl<F: Fn(usize) -> bool> Search<'_, F> {
    /// The keys of `entries` agree before `offset`, and match the topic up to its `rest`.
    fn descend(&mut self, mut entries: &[Entry], mut offset: usize, mut rest: &[u8]) {
        while let Some(last) = entries.last() {
            if let Some(&special) = last.key.get(offset).filter(|byte| **byte >= ONE_LEVEL) {
                let group = with_byte(entries, offset, Some(special));
                self.branch(special, group, offset, rest);
                entries = &entries[..entries.len() - group.len()];
            } else if let Some((&byte, after)) = rest.split_first() {
                entries = with_byte(entries, offset, Some(byte));
                (offset, rest) = (offset + 1, after);
            } else {
                self.found(with_byte(entries, offset, None));
                // `a/#` also covers `a`.
                let longer = with_byte(entries, offset, Some(b'/'));
                return self.found(with_byte(longer, offset + 1, Some(ALL_LEVELS)));
            }
        }
    }

    /// Continues with the entries that have a wildcard or a placeholder at `offset`.
    fn branch(&mut self, special: u8, group: &[Entry], offset: usize, rest: &[u8]) {
        let after = match special {
            ONE_LEVEL | ALL_LEVELS if offset == 0 && rest.starts_with(b"$") => None,
            ALL_LEVELS => return self.found(group),
            ONE_LEVEL => {
                let end = rest.iter().position(|byte| *byte == b'/').unwrap_or(rest.len());
                let (level, after) = rest.split_at(end);
                (level != b"#").then_some(after)
            }
            _ => {
                rest.strip_prefix(self.values[usize::from(special - FIRST_PLACEHOLDER)].as_bytes())
            }
        };
        if let Some(after) = after {
            self.descend(group, offset + 1, after);
        }
    }

    /// The entries have the same key, so they are sorted by position.
    fn found(&mut self, entries: &[Entry]) {
        let first = entries.iter().map(|entry| entry.position).find(|at| (self.counts)(*at));
        self.first = self.first.into_iter().chain(first).min();
    }
}

/// The entries that have `byte` at `offset`. `None` selects those that end there.
fn with_byte(entries: &[Entry], offset: usize, byte: Option<u8>) -> &[Entry] {
    let byte_of = |entry: &Entry| entry.key.get(offset).copied();
    if entries.first().into_iter().chain(entries.last()).all(|entry| byte_of(entry) == byte) {
        return entries;
    }
    let entries = &entries[entries.partition_point(|entry| byte_of(entry) < byte)..];
    &entries[..entries.partition_point(|entry| byte_of(entry) == byte)]
}

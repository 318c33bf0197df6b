//! Searches and sorts long lists for the REST API.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use sluice_mqtt::natural_order;

/// A case-insensitive substring search.
#[derive(Debug)]
pub struct TextSearch(Option<String>);

impl TextSearch {
    /// `None` matches everything.
    pub fn new(text: Option<&str>) -> Self {
        Self(text.filter(|text| !text.is_empty()).map(str::to_lowercase))
    }

    /// Whether one of the strings contains the search text.
    pub fn matches(&self, texts: &[&str]) -> bool {
        let Some(wanted) = &self.0 else { return true };
        // Avoid the allocation in `to_lowercase` if it would change nothing.
        let is_lowercase = |byte: u8| byte.is_ascii() && !byte.is_ascii_uppercase();
        texts.iter().any(|text| match text.bytes().all(is_lowercase) {
            true => text.contains(wanted),
            false => text.to_lowercase().contains(wanted),
        })
    }
}

/// Returns `true` if `text` contains `wanted`, or if no filter is given. Case-insensitive.
pub fn contains(text: &str, wanted: Option<&str>) -> bool {
    TextSearch::new(wanted).matches(&[text])
}

/// Returns `true` if the comma-separated `list` contains `item`, or if no list is given.
pub fn is_listed(list: Option<&str>, item: &str) -> bool {
    list.is_none_or(|list| list.split(',').any(|listed| listed.trim() == item))
}

/// The value of the property that a list is sorted by.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SortKey {
    Number(u64),
    Text(String),
}

impl SortKey {
    pub fn text(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl Ord for SortKey {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Number(a), Self::Number(b)) => a.cmp(b),
            (Self::Text(a), Self::Text(b)) => natural_order(a, b),
            (Self::Number(_), Self::Text(_)) => Ordering::Less,
            (Self::Text(_), Self::Number(_)) => Ordering::Greater,
        }
    }
}

impl PartialOrd for SortKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The sort key of an entry, and its name (see [`entry_name`]). Entries with a lower rank come
/// first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ascending((SortKey, SortKey)),
    Descending(Reverse<(SortKey, SortKey)>),
}

/// Selects the first `limit` entries in sort order without sorting the whole list. It holds only
/// sort keys and indexes; the caller keeps the entries themselves in a vector.
#[derive(Debug)]
pub struct Ranking {
    limit: usize,
    descending: bool,
    /// The entries that sort first among those offered so far, with their indexes in the vector.
    first: BinaryHeap<(Rank, usize)>,
}

impl Ranking {
    pub fn new(limit: usize, descending: bool) -> Self {
        Self { limit, descending, first: BinaryHeap::new() }
    }

    /// Returns the index at which to store an entry: the end of the vector, or the index of the
    /// entry that it replaces. Returns `None` if the entry is not among the first `limit` entries.
    /// `name` decides the order of entries with equal keys.
    pub fn offer(&mut self, key: SortKey, name: String) -> Option<usize> {
        let name = SortKey::Text(name);
        let rank = match self.descending {
            true => Rank::Descending(Reverse((key, name))),
            false => Rank::Ascending((key, name)),
        };
        let end = self.first.len();
        if end < self.limit {
            self.first.push((rank, end));
            return Some(end);
        }
        let mut last = self.first.peek_mut().filter(|last| rank < last.0)?;
        last.0 = rank;
        Some(last.1)
    }

    /// Returns the indexes of the first entries in sort order.
    pub fn finish(self) -> Vec<usize> {
        self.first.into_sorted_vec().into_iter().map(|(_, index)| index).collect()
    }
}

/// Joins the fields that identify an entry into a name for [`Ranking::offer`].
pub fn entry_name(fields: &[&str]) -> String {
    fields.join("\0")
}

//! Notes: the data that only few subscriptions have, and that routing does not need.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use sluice_delivery::HandleId;
use sluice_mqtt::{RequestedFilter, TopicFilter};

/// Estimated memory of a note, here and in the client's connection, without its texts.
const NOTE_BYTES: u64 = 512;

#[derive(Clone, Debug)]
pub(super) enum Note {
    /// A rule has rewritten the filter.
    Requested(RequestedFilter),
    /// How far a replay has come.
    Bookmark(String),
}

#[derive(Serialize, Deserialize)]
enum StoredNote<'a> {
    Requested(&'a str, Vec<Option<u16>>),
    Bookmark(&'a str),
}

impl Note {
    pub(super) fn encode(&self) -> Vec<u8> {
        let stored = match self {
            Self::Requested(own) => {
                StoredNote::Requested(own.filter().as_str(), own.wildcard_levels().to_vec())
            }
            Self::Bookmark(text) => StoredNote::Bookmark(text),
        };
        // Serializing these types to memory cannot fail.
        postcard::to_stdvec(&stored).unwrap_or_default()
    }

    pub(super) fn decode(encoded: &[u8]) -> Option<Self> {
        Some(match postcard::from_bytes(encoded).ok()? {
            StoredNote::Requested(filter, levels) => {
                Self::Requested(RequestedFilter::new(TopicFilter::new(filter).ok()?, levels))
            }
            StoredNote::Bookmark(text) => Self::Bookmark(text.to_owned()),
        })
    }

    pub(super) fn requested(&self) -> Option<RequestedFilter> {
        if let Self::Requested(requested) = self { Some(requested.clone()) } else { None }
    }

    pub(super) fn bookmark(&self) -> Option<String> {
        if let Self::Bookmark(text) = self { Some(text.clone()) } else { None }
    }

    fn bytes(&self, filter: &TopicFilter) -> u64 {
        match self {
            Self::Requested(requested) => rewrite_bytes(filter, requested),
            Self::Bookmark(text) => NOTE_BYTES + text.len() as u64,
        }
    }
}

/// Estimated memory that a subscription needs in addition if it is rewritten.
pub fn rewrite_bytes(filter: &TopicFilter, requested: &RequestedFilter) -> u64 {
    let own = requested.filter().as_str().len() + size_of_val(requested.wildcard_levels());
    NOTE_BYTES + (filter.as_str().len() + 2 * own) as u64
}

/// A table of its own, so that other sessions and subscriptions need no memory for it.
#[derive(Debug, Default)]
pub(super) struct Notes(HashMap<HandleId, HashMap<TopicFilter, Note>>);

impl Notes {
    pub(super) fn of(&self, handle: HandleId) -> Option<&HashMap<TopicFilter, Note>> {
        self.0.get(&handle)
    }

    /// Returns the change in memory.
    pub(super) fn set(&mut self, handle: HandleId, filter: &TopicFilter, new: Option<Note>) -> i64 {
        let bytes = |note: &Note| note.bytes(filter) as i64;
        let added = new.as_ref().map_or(0, bytes);
        let old = match new {
            Some(new) => self.0.entry(handle).or_default().insert(filter.clone(), new),
            None => self.0.get_mut(&handle).and_then(|notes| notes.remove(filter)),
        };
        if self.of(handle).is_some_and(HashMap::is_empty) {
            self.remove_all(handle);
        }
        added - old.as_ref().map_or(0, bytes)
    }

    pub(super) fn remove_all(&mut self, handle: HandleId) {
        self.0.remove(&handle);
    }
}

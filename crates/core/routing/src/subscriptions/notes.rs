//! Notes: the data that only few subscriptions have, and that routing does not need.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use sluice_delivery::HandleId;
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{RequestedFilter, TopicFilter};

/// Estimated memory of a note, here and in the client's connection, without its texts.
const NOTE_BYTES: u64 = 512;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Note {
    /// How far a replay has come.
    pub bookmark: Option<String>,
    /// The client's own filter, if a rule has rewritten it.
    pub requested: Option<RequestedFilter>,
    /// The rewritten filters that the subscription had before it was moved, oldest first. Their
    /// messages may still be queued, and must arrive under the client's topics.
    pub former: Vec<(TopicFilter, RequestedFilter)>,
    /// The mount point of the client's listener, which new rewrite rules need while the client is
    /// offline. A tenant's mount follows from the client ID instead.
    pub mount_point: Option<Mount>,
}

/// A stored note is a sequence of parts.
#[derive(Serialize, Deserialize)]
enum Part<'a> {
    Requested(&'a str, Vec<Option<u16>>),
    Bookmark(&'a str),
    Former(&'a str, &'a str, Vec<Option<u16>>),
    MountPoint(&'a str),
}

impl Note {
    pub(super) fn encode(&self) -> Vec<u8> {
        let levels = |own: &RequestedFilter| own.wildcard_levels().to_vec();
        let mut parts = Vec::from_iter(self.bookmark.as_deref().map(Part::Bookmark));
        if let Some(own) = &self.requested {
            parts.push(Part::Requested(own.filter().as_str(), levels(own)));
        }
        for (filter, own) in &self.former {
            parts.push(Part::Former(filter.as_str(), own.filter().as_str(), levels(own)));
        }
        parts.extend(self.mount_point.iter().map(|mount| Part::MountPoint(mount.topic_prefix())));
        // Serializing these types to memory cannot fail.
        parts.iter().flat_map(|part| postcard::to_vec(part).unwrap_or_default()).collect()
    }

    pub(super) fn decode(mut encoded: &[u8]) -> Option<Self> {
        let parse = |filter| TopicFilter::new(filter).ok();
        let mut note = Self::default();
        while let Ok((part, rest)) = postcard::take_from_bytes(encoded) {
            match part {
                Part::Requested(own, levels) => {
                    note.requested = Some(RequestedFilter::new(parse(own)?, levels));
                }
                Part::Bookmark(text) => note.bookmark = Some(text.to_owned()),
                Part::Former(filter, own, levels) => {
                    note.former.push((parse(filter)?, RequestedFilter::new(parse(own)?, levels)));
                }
                Part::MountPoint(text) => note.mount_point = Mount::prefix(text).ok(),
            }
            encoded = rest;
        }
        (note != Self::default()).then_some(note)
    }

    /// Estimated memory.
    pub fn bytes(&self, filter: &TopicFilter) -> u64 {
        self.bookmark.as_ref().map_or(0, |text| NOTE_BYTES + text.len() as u64)
            + self.mount_point.as_ref().map_or(0, |it| NOTE_BYTES + it.topic_prefix().len() as u64)
            + self.requested.as_ref().map_or(0, |own| rewrite_bytes(filter, own))
            + self.former.iter().map(|(filter, own)| rewrite_bytes(filter, own)).sum::<u64>()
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

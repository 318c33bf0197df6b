//! Tracks this node's shared group members that had no durable queue and were replaced by a new
//! connection with the same client ID. This is needed only in a cluster.
//!
//! The log may still contain messages for these members. Only this node knows which of those
//! messages were never sent, so it is responsible for returning them to their groups.

use std::collections::{HashSet, VecDeque};

use sluice_storage::Incarnation;

/// Above this limit, the oldest member is forgotten. Later messages for it are counted as dropped.
const MAX_MEMBERS: usize = 10_000;

/// The session incarnations of the replaced members.
#[derive(Debug, Default)]
pub(crate) struct ReplacedMembers {
    incarnations: HashSet<Incarnation, ahash::RandomState>,
    oldest_first: VecDeque<Incarnation>,
}

impl ReplacedMembers {
    pub(crate) fn insert(&mut self, incarnation: Incarnation) {
        self.incarnations.insert(incarnation);
        self.oldest_first.push_back(incarnation);
        if self.oldest_first.len() > MAX_MEMBERS
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.incarnations.remove(&oldest);
        }
    }

    pub(crate) fn contains(&self, incarnation: Incarnation) -> bool {
        self.incarnations.contains(&incarnation)
    }
}

//! What the journals of all nodes say about one message, and for which times they are complete.

use std::collections::BTreeMap;

use sluice_storage::facts::CopyEvent;
use sluice_storage::{Epoch, Incarnation};

/// Consecutive pages of one node.
#[derive(Clone, Default)]
pub(super) struct Stretch {
    pub(super) node: Box<str>,
    pub(super) first_epoch: Epoch,
    pub(super) since_ms: u64,
    pub(super) until_ms: u64,
    pub(super) last_page: u64,
    /// The node stopped in good order.
    pub(super) is_closed: bool,
    /// The node has later pages, so this stretch cannot grow.
    pub(super) is_superseded: bool,
    /// The page by which the node's connections were offered the message.
    pub(super) reached_in: Option<u64>,
    /// For the sessions whose connection came or went: whether it was there when the message was
    /// routed, or `None` if it changed at that moment.
    pub(super) attached: BTreeMap<Incarnation, Option<bool>>,
    pub(super) omits_attachments: bool,
}

/// All notes of one event for one recipient.
#[derive(Clone, Copy)]
pub(super) struct Noted {
    pub(super) event: CopyEvent,
    /// How often they name the message without the RETAIN flag, and with it.
    pub(super) counts: [usize; 2],
    pub(super) may_be_omitted: bool,
    /// Where they last name it.
    pub(super) stretch: usize,
    pub(super) page: u64,
    pub(super) page_ms: u64,
}

impl Noted {
    /// `retain` is the flag of the copy, or `None` for either.
    pub(super) fn count(&self, retain: Option<bool>) -> usize {
        retain.map_or(self.counts[0] + self.counts[1], |retain| self.counts[usize::from(retain)])
    }
}

/// By client ID, or by the filter of a group.
pub(super) type Notes = BTreeMap<Box<str>, Vec<Noted>>;

/// A summary whose size does not depend on the number of pages.
pub(super) struct Records {
    received_ms: u64,
    stretches: Vec<Stretch>,
    notes: Notes,
    has_overflowed: bool,
}

impl Records {
    pub(super) fn new(
        received_ms: u64,
        stretches: Vec<Stretch>,
        notes: Notes,
        has_overflowed: bool,
    ) -> Self {
        Self { received_ms, stretches, notes, has_overflowed }
    }

    pub(super) fn received_ms(&self) -> u64 {
        self.received_ms
    }

    pub(super) fn stretches(&self) -> &[Stretch] {
        &self.stretches
    }

    pub(super) fn about(&self, recipient: &str) -> &[Noted] {
        self.notes.get(recipient).map_or(&[], Vec::as_slice)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&str, &Noted)> {
        self.notes.iter().flat_map(|(name, all)| all.iter().map(move |noted| (&**name, noted)))
    }

    /// Whether notes about the message may be missing for any recipient.
    pub(super) fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }
}

//! Handles what dispatchers and other nodes send to this node.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use sluice_cluster_control::{Address, Channel, Control};
use sluice_cluster_queues::Source;
use sluice_storage::{LogOffset, StorageError};

use crate::milestones::Milestones;
use crate::notice::{DirectCopies, Item, Notice};
use crate::outboxes::Outboxes;
use crate::publish::Tickets;
use crate::sources::HighestSources;

pub(crate) struct Receiver {
    control: Control,
    outboxes: Arc<Outboxes>,
    tickets: Arc<Tickets>,
    milestones: Arc<Milestones>,
    highest: Mutex<HighestSources>,
    /// All claims of this run are above this control position.
    started_at: OnceLock<LogOffset>,
}

impl Receiver {
    pub(crate) fn new(
        control: &Control,
        outboxes: &Arc<Outboxes>,
        tickets: &Arc<Tickets>,
        milestones: &Arc<Milestones>,
    ) -> Self {
        Self {
            control: control.clone(),
            outboxes: Arc::clone(outboxes),
            tickets: Arc::clone(tickets),
            milestones: Arc::clone(milestones),
            highest: Mutex::default(),
            started_at: OnceLock::new(),
        }
    }

    /// Call this before the node accepts clients.
    pub(crate) fn start(&self) {
        self.started_at.get_or_init(|| self.control.position());
    }

    pub(crate) fn receive(&self, from: Address, body: &[u8]) -> Result<(), StorageError> {
        match Notice::decode(body)? {
            Notice::Output { items, milestone } => {
                if let Some(&(last, _)) = items.last() {
                    self.outboxes.deliver(self.accept(items), last, body.len());
                }
                if let Some(milestone) = milestone {
                    // If this fails, the next milestone makes up for it.
                    let sender = self.control.downlink().sender(Channel::Routing);
                    sender.send(from, &Notice::Reached(milestone).encode(), Box::new(drop));
                }
            }
            Notice::Reached(milestone) => self.milestones.confirm(from, milestone),
            Notice::Receipts(receipts) => {
                for (ticket, copies) in receipts {
                    self.tickets.close(ticket, Some(copies));
                }
            }
        }
        Ok(())
    }

    /// Counts the new drops, and returns the new copies.
    fn accept(&self, items: Vec<(Source, Item)>) -> Vec<DirectCopies> {
        let started_at = self.started_at.get().copied().unwrap_or(LogOffset::MAX);
        let mut highest = self.highest.lock();
        let mut accepted = Vec::with_capacity(items.len());
        for (_, item) in items.into_iter().filter(|(source, _)| highest.advance(*source)) {
            match item {
                Item::Dropped(dropped) => dropped.count(),
                Item::Copies(copies) if copies.control > started_at => accepted.push(copies),
                // These were for an earlier run of this node, which may have delivered them.
                Item::Copies(_) => {}
            }
        }
        accepted
    }
}

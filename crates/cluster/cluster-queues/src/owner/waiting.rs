//! Notices that wait for their payloads, or for room in a downlink.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use sluice_cluster_control::Address;
use sluice_storage::MessageRef;

use crate::effects::{Addressee, Notice};
use crate::payloads::{PayloadId, Payloads};

/// Further notices for a node are discarded, and asked for again once half of this is free.
const MAX_BYTES: usize = 8 << 20;
/// The payloads of one load, with an allowance for each key.
const LOAD_BYTES: usize = 1 << 20;
const KEY_BYTES: usize = 256;

pub(super) struct Pending {
    pub notice: Notice,
    /// The payloads that were in memory. They may be freed before the others arrive.
    pub messages: Vec<Option<MessageRef>>,
}

impl Pending {
    pub(super) fn is_complete(&self) -> bool {
        self.messages.iter().all(Option::is_some)
    }

    /// Without the messages, which notices can share.
    fn memory(&self) -> usize {
        size_of::<Self>() + self.notice.body.len() + 32 * self.messages.len()
    }

    fn held(&self) -> impl Iterator<Item = (PayloadId, usize)> {
        let pairs = self.notice.payloads.iter().zip(&self.messages);
        pairs.filter_map(|(id, message)| Some((*id, message.as_ref()?.batch().memory())))
    }
}

/// The memory of the notices for one node.
#[derive(Default)]
struct Memory {
    bytes: usize,
    holders: BTreeMap<PayloadId, u32>,
}

impl Memory {
    fn add(&mut self, pending: &Pending) {
        self.bytes += pending.memory();
        for (id, bytes) in pending.held() {
            let holders = self.holders.entry(id).or_default();
            self.bytes += if *holders == 0 { bytes } else { 0 };
            *holders += 1;
        }
    }

    fn remove(&mut self, pending: &Pending) {
        self.bytes -= pending.memory();
        for (id, bytes) in pending.held() {
            match self.holders.remove(&id) {
                Some(holders @ 2..) => _ = self.holders.insert(id, holders - 1),
                Some(_) | None => self.bytes -= bytes,
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Waiting {
    /// By whether they are complete, and by node. No list is empty. The numbers give one order.
    lists: BTreeMap<(bool, Address), VecDeque<(u64, Pending)>>,
    next_number: u64,
    memory: BTreeMap<Address, Memory>,
    /// The questions whose answers wait or are being loaded.
    questions: BTreeSet<(Address, u64)>,
}

impl Waiting {
    pub(super) fn is_crowded(&self, node: Address) -> bool {
        self.memory.get(&node).is_some_and(|memory| memory.bytes > MAX_BYTES / 2)
    }

    pub(super) fn has(&self, complete: bool) -> bool {
        self.lists.keys().any(|(is_complete, _)| *is_complete == complete)
    }

    pub(super) fn has_complete_for(&self, node: Address) -> bool {
        self.lists.contains_key(&(true, node))
    }

    /// Returns `false` if the notice is lost.
    pub(super) fn push(&mut self, pending: Pending) -> bool {
        let memory = self.memory.entry(pending.notice.node).or_default();
        if memory.bytes >= MAX_BYTES {
            return false;
        }
        // A repeated question needs no second answer.
        if question(&pending.notice).is_none_or(|question| self.questions.insert(question)) {
            memory.add(&pending);
            self.next_number += 1;
            let list = self.lists.entry((pending.is_complete(), pending.notice.node)).or_default();
            list.push_back((self.next_number, pending));
        }
        true
    }

    /// Removes the oldest notices of one node. Call [`Self::finish`] for each.
    pub(super) fn take(
        &mut self,
        complete: bool,
        payloads: &Payloads,
        is_busy: impl Fn(Address) -> bool,
    ) -> Vec<Pending> {
        let lists =
            self.lists.iter_mut().filter(|((is, node), _)| *is == complete && !is_busy(*node));
        let oldest = lists.min_by_key(|(_, list)| list.front().map(|(number, _)| *number));
        let Some((&key, list)) = oldest else { return Vec::new() };
        let (mut taken, mut seen, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
        while let Some((_, pending)) = list.pop_front_if(|_| bytes < LOAD_BYTES) {
            let ids = pending.notice.payloads.iter().filter(|id| seen.insert(**id));
            bytes += ids.map(|id| KEY_BYTES + payloads.info(*id).bytes as usize).sum::<usize>();
            self.memory.entry(pending.notice.node).and_modify(|memory| memory.remove(&pending));
            taken.push(pending);
        }
        if list.is_empty() {
            self.lists.remove(&key);
            self.memory.retain(|_, memory| memory.bytes > 0);
        }
        taken
    }

    pub(super) fn finish(&mut self, notice: &Notice) {
        if let Some(question) = question(notice) {
            self.questions.remove(&question);
        }
    }
}

fn question(notice: &Notice) -> Option<(Address, u64)> {
    match notice.addressee {
        Addressee::Question(number) => Some((notice.node, number)),
        Addressee::Part(_) => None,
    }
}

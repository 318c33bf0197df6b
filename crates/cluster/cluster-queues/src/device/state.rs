//! The DEVICE queues of one partition.
//!
//! A dispatcher and a connection write to the log independently. So a copy that precedes `Open`
//! creates its queue. So does a copy that follows `Remove`; the sweep removes that queue again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use sluice_cluster_control::Address;
use sluice_mqtt::ClientId;
use sluice_storage::{Epoch, Incarnation, QueueState};
use sluice_telemetry::DropReason;

use super::largest::Largest;
use super::protocol::{Backlogs, Change, Filling, Listed, Listing, Push, Request};
use super::queue::Queue;
use crate::burst::{Cut, Level, Limited};
use crate::effects::{Effects, Output, Size};
use crate::payloads::{Contents, NewPayload, PayloadId, PayloadInfo, Payloads};
use crate::record::SessionCopy;
use crate::sessions::Sessions;
use crate::trace::{Key, Place};

/// How many queues one step of the sweep compares with their sessions.
const SWEEP_QUEUES: usize = 128;
/// The approximate size of one [`Backlogs`].
const BACKLOGS_BYTES: usize = 64 << 10;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Devices {
    queues: BTreeMap<Box<str>, Box<Queue>>,
    /// Collects the new entries of each queue during one record.
    #[serde(skip)]
    pushes: BTreeMap<ClientId, (Address, Push, Vec<PayloadId>)>,
    /// `None` until it is first needed.
    #[serde(skip)]
    largest: Option<Largest>,
}

impl Devices {
    /// Call [`Self::send_pushes`] after the last copy of a record.
    pub(crate) fn append(
        &mut self,
        copy: SessionCopy,
        payload: NewPayload<'_>,
        is_live: bool,
        fx: &mut Effects<'_>,
    ) {
        let SessionCopy { client_id, incarnation, delivery, subscription_ids } = copy;
        let name = client_id.as_str();
        let queue = match self.queues.get_mut(name) {
            Some(queue) if queue.incarnation() == incarnation => Some(&mut **queue),
            Some(_) | None => begin(&mut self.queues, name, incarnation, fx),
        };
        fx.count_device_copy(queue.is_some());
        let Some(queue) = queue else {
            return fx.dropped_message(DropReason::SessionEnded, name, payload.message);
        };
        // A connection must learn of each retained message, or it could replay an older one later.
        let is_pushed = queue.reader().is_some()
            && (!queue.is_far_behind() || is_live && payload.message.view().retain);
        let (seq, expires_at_ms) = (queue.status().next_seq, payload.info.expires_at_ms);
        let entry = Listed { seq, delivery, subscription_ids, expires_at_ms, has_pubrec: false };
        fx.trace(name, [Key::Arriving], |copy, _| copy.place = Place::Device { seq });
        fx.hold(payload.id);
        queue.push(&entry, payload.id, payload.info.bytes);
        queue.trim(name, Size { messages: fx.limits().messages, bytes: fx.limits().bytes }, fx);
        fx.note_length(queue.status().depth, || Limited::Device(client_id.clone()));
        self.largest.iter_mut().for_each(|largest| largest.offer(name, queue.counted_size()));

        let Some((node, epoch)) = queue.reader() else { return };
        let status = queue.status();
        let new_push = || {
            let listing = Listing { status, seqs: seq..seq, entries: Vec::new() };
            Push { client_id: client_id.clone(), epoch, is_live, listing }
        };
        let (_, push, ids) =
            self.pushes.entry(client_id.clone()).or_insert_with(|| (node, new_push(), Vec::new()));
        push.listing.status = status;
        if is_pushed {
            if push.listing.seqs.end != seq || push.is_live != is_live {
                fx.notify(node, &std::mem::replace(push, new_push()), std::mem::take(ids));
            }
            push.listing.seqs.end = seq + 1;
            push.listing.entries.push(entry);
            ids.push(payload.id);
        }
    }

    pub(crate) fn send_pushes(&mut self, fx: &mut Effects<'_>) {
        for (node, push, ids) in std::mem::take(&mut self.pushes).into_values() {
            fx.notify(node, &push, ids);
        }
    }

    pub(crate) fn apply(&mut self, request: Request, fx: &mut Effects<'_>) {
        let Request { client_id, incarnation, epoch, change } = request;
        let name = client_id.as_str();
        if matches!(change, Change::ListBacklogs) {
            return fx.answer(&Some(self.backlogs_after(name)), Vec::new());
        }
        let queue = match self.queues.get_mut(name) {
            Some(queue) if queue.incarnation() == incarnation => Some(&mut **queue),
            _ if matches!(change, Change::Open) => begin(&mut self.queues, name, incarnation, fx),
            Some(_) | None => None,
        };
        let Some(queue) = queue else { return fx.answer(&None::<()>, Vec::new()) };
        trace_change(name, &change, epoch, fx);
        match change {
            Change::Open => {
                let opened = queue.open(name, epoch, fx);
                fx.answer(&opened, Vec::new());
            }
            Change::Read { after, max_messages, max_bytes } => {
                let limit = Size { messages: max_messages.into(), bytes: max_bytes.into() };
                let (listing, ids) =
                    queue.read(name, epoch, after.saturating_add(1), limit, fx).unzip();
                fx.answer(&listing, ids.unwrap_or_default());
            }
            Change::ReserveIds(range) => fx.answer(&Some(queue.reserve(epoch, range)), Vec::new()),
            Change::Received(seqs) => queue.mark_received(&seqs),
            Change::Ack { seqs, sent_below, reason: _ } => {
                queue.report_sent(epoch, sent_below);
                evicting(name, queue, fx, |queue, fx| queue.ack(epoch, seqs, fx));
            }
            Change::Close { sent_below } => {
                queue.close(name, epoch, sent_below, fx);
                self.largest.iter_mut().for_each(|it| it.offer(name, queue.counted_size()));
            }
            Change::Remove(_) => {
                if let Some(queue) = self.queues.remove(name) {
                    queue.discard(name, fx);
                }
            }
            Change::Describe => fx.answer(&Some(queue.summary(fx.payloads())), Vec::new()),
            Change::Fill(filling) => {
                let Filling { source, message, delivery, subscription_ids, expires_at_ms } =
                    *filling;
                if queue.admit_filling(source) {
                    let subscription_ids = subscription_ids.to_vec();
                    let copy = SessionCopy { client_id, incarnation, delivery, subscription_ids };
                    fx.with_payload(&message.0, expires_at_ms, |payload, fx| {
                        self.append(copy, payload, false, fx);
                    });
                    self.send_pushes(fx);
                }
            }
            Change::Disconnect => queue.disconnect(epoch),
            Change::ListBacklogs => {}
            Change::Abandon => queue.abandon(epoch),
            Change::Expire => evicting(name, queue, fx, |queue, fx| queue.expire(name, fx)),
        }
    }

    fn backlogs_after(&self, after: &str) -> Backlogs {
        let queues = self.queues.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let mut waiting = queues.filter(|(_, queue)| queue.status().depth > 0);
        let (mut depths, mut bytes) = (Vec::new(), 0);
        while bytes < BACKLOGS_BYTES
            && let Some((name, queue)) = waiting.next()
        {
            bytes += name.len() + size_of::<u64>();
            depths.push((name.clone(), queue.status().depth));
        }
        Backlogs { depths, has_more: waiting.next().is_some() }
    }

    pub(crate) fn trim(&mut self, limit: Size, fx: &mut Effects<'_>) {
        for (name, queue) in &mut self.queues {
            evicting(name, queue, fx, |queue, fx| queue.give_way(name, limit, fx));
        }
    }

    pub(crate) fn longer_than(&self, messages: u64) -> impl Iterator<Item = Limited> {
        let long = self.sizes().filter(move |(_, size)| size.messages > messages);
        long.map(|(name, _)| Limited::Device(ClientId::new(name)))
    }

    pub(crate) fn level(&self, client_id: &ClientId, limit: u64) -> Option<Level> {
        Some(self.queues.get(client_id.as_str())?.level(limit))
    }

    pub(crate) fn cut(&mut self, name: &str, cut: &Cut, fx: &mut Effects<'_>) {
        if let Some(queue) = self.queues.get_mut(name)
            && cut.holds_at(queue.activity())
        {
            let limit = Size { messages: cut.messages, bytes: u64::MAX };
            evicting(name, queue, fx, |queue, fx| queue.trim(name, limit, fx));
        }
    }

    pub(crate) fn lose(&mut self, lost: &BTreeSet<PayloadId>, fx: &mut Effects<'_>) {
        for (name, queue) in &mut self.queues {
            evicting(name, queue, fx, |queue, fx| queue.lose(name, lost, fx));
        }
    }

    pub(crate) fn announce(&self, output: &mut Output) {
        let waiting = self.queues.iter().filter(|(_, queue)| queue.status().depth > 0);
        for (node, push) in waiting.filter_map(|(name, queue)| status_push(name, queue)) {
            output.notify(node, &push, Vec::new());
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.queues.len()
    }

    pub(crate) fn sizes(&self) -> impl Iterator<Item = (&str, Size)> {
        self.queues.iter().map(|(name, queue)| (&**name, queue.counted_size()))
    }

    pub(crate) fn contents(&self) -> impl Iterator<Item = Contents<'_>> {
        let used = self.queues.iter().filter(|(_, queue)| queue.status().depth > 0);
        used.map(|(name, queue)| queue.contents(name))
    }

    /// Visits the queues only if a largest one has shrunk.
    pub(crate) fn largest(&mut self) -> Size {
        let size_of = |name: &str| self.queues.get(name).map(|queue| queue.counted_size());
        let known = self.largest.take();
        let known = known.filter(|it| it.is_current(|name| size_of(name).unwrap_or_default()));
        let largest = known.unwrap_or_else(|| {
            let mut largest = Largest::default();
            self.sizes().for_each(|(name, size)| largest.offer(name, size));
            largest
        });
        debug_assert_eq!(largest.size, self.sizes().fold(Size::default(), |a, (_, b)| a.max(b)));
        self.largest.insert(largest).size
    }

    /// Compares the queues after `cursor` with their sessions, and advances it.
    pub(crate) fn sweep(
        &self,
        cursor: &mut String,
        sessions: &Sessions,
        now_ms: u64,
    ) -> Vec<Request> {
        let after = std::mem::take(cursor);
        let queues = self.queues.range::<str, _>((Bound::Excluded(&*after), Bound::Unbounded));
        if let Some((last, _)) = queues.clone().nth(SWEEP_QUEUES - 1) {
            cursor.push_str(last);
        }
        let corrections = queues.take(SWEEP_QUEUES).filter_map(|(name, queue)| {
            let incarnation = queue.incarnation();
            let presence = sessions.presence(name, incarnation, queue.known_at())?;
            let (epoch, change) = queue.correction(presence, now_ms)?;
            Some(Request { client_id: ClientId::new(name), incarnation, epoch, change })
        });
        corrections.collect()
    }

    /// Forgets the queues that belong to another partition.
    pub(crate) fn retain(&mut self, stays: impl Fn(&str) -> bool, payloads: &mut Payloads) {
        for (_, queue) in self.queues.extract_if(.., |name, _| !stays(name)) {
            let held: Vec<_> = queue.list(0, payloads).map(|(_, id)| id).collect();
            held.into_iter().for_each(|id| _ = payloads.release(id));
        }
    }

    // === conversions and backups ===

    pub(crate) fn restore_queue(&mut self, client_id: &ClientId, epoch: Epoch, state: &QueueState) {
        self.queues.insert(client_id.as_str().into(), Box::new(Queue::restored(epoch, state)));
    }

    /// Adds the newest entry to a restored queue. The caller holds the payload for it.
    pub(crate) fn restore_entry(
        &mut self,
        client_id: &ClientId,
        payload: PayloadId,
        info: PayloadInfo,
        entry: &Listed,
    ) {
        let queue = self.queues.get_mut(client_id.as_str());
        queue.expect("the queue is restored first").push(entry, payload, info.bytes);
    }

    pub(crate) fn export(
        &self,
        payloads: &Payloads,
    ) -> impl Iterator<Item = (ClientId, QueueState, Vec<(Listed, PayloadId)>)> {
        self.queues.iter().map(move |(name, queue)| {
            (ClientId::new(name), queue.state(), queue.list(0, payloads).collect())
        })
    }
}

fn trace_change(name: &str, change: &Change, epoch: Epoch, fx: &mut Effects<'_>) {
    if let Change::Ack { seqs, .. } | Change::Received(seqs) = change {
        let keys = seqs.iter().copied().map(Key::Device);
        fx.trace(name, keys, |copy, now_ms| copy.consume(epoch, now_ms));
    } else if matches!(change, Change::Open) {
        fx.trace_connection(name, epoch);
    }
}

/// Creates the queue of a session, in place of an earlier one. `None` if there is a later one.
fn begin<'a>(
    queues: &'a mut BTreeMap<Box<str>, Box<Queue>>,
    name: &str,
    incarnation: Incarnation,
    fx: &mut Effects<'_>,
) -> Option<&'a mut Queue> {
    let queue = &mut **queues.entry(name.into()).or_default();
    if queue.incarnation() > incarnation {
        return None;
    }
    std::mem::replace(queue, Queue::new(incarnation, fx.control())).discard(name, fx);
    Some(queue)
}

/// Tells the connection if `change` removes entries, because its node may have read them ahead.
fn evicting(
    name: &str,
    queue: &mut Queue,
    fx: &mut Effects<'_>,
    change: impl FnOnce(&mut Queue, &mut Effects<'_>),
) {
    let before = queue.status().evicted;
    change(queue, fx);
    if queue.status().evicted != before
        && let Some((node, push)) = status_push(name, queue)
    {
        fx.notify(node, &push, Vec::new());
    }
}

fn status_push(name: &str, queue: &Queue) -> Option<(Address, Push)> {
    let (node, epoch) = queue.reader()?;
    let listing = Listing { status: queue.status(), seqs: 0..0, entries: Vec::new() };
    Some((node, Push { client_id: ClientId::new(name), epoch, is_live: false, listing }))
}

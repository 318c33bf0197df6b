//! The backlogs of shared groups (docs/decisions/010). A message that no member of a group can take
//! waits in the group's backlog, which is a queue like that of a client. This module knows which
//! backlogs exist, and which may contain messages. While a backlog may contain messages, new QoS 1
//! and 2 messages must queue behind them.
//!
//! Log records create and remove a backlog, and its existence is part of the dispatcher's stored
//! state. So a replay finds the same backlogs at the same log position.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use sluice_storage::{Incarnation, LogOffset, Position, QueueKey};
use tokio::sync::Notify;

/// The value of [`BacklogState::end`] while an append is in progress.
const APPENDING: LogOffset = LogOffset::MAX;

/// The backlogs of all shared groups. There is at most one per group, and the backlog of a group
/// without members is removed.
#[derive(Debug, Default)]
pub struct GroupBacklogs {
    /// Keyed by the group's complete filter, including `$share/<group>/`.
    backlogs: Mutex<BTreeMap<Arc<str>, BacklogState>>,
    /// The number of backlogs that may contain messages. It is usually 0, and then no lock is
    /// needed.
    nonempty: AtomicUsize,
    /// Some backlogs contain messages that no connected member is allowed to receive.
    has_denied: AtomicBool,
    /// The number of calls to [`Self::retry_denied`]. Accessed only while `backlogs` is locked.
    retries: AtomicU64,
    /// Notified when a backlog has received a message, or when a member may have capacity for one.
    changed: Notify,
}

#[derive(Debug, Default)]
struct BacklogState {
    /// The backlog is stored like the queue of an APPLICATION client. The first log record for the
    /// backlog determines this.
    application: bool,
    /// The incarnation of the queue: the log offset of the backlog's first record, plus 1. `None`
    /// until the dispatcher has read that record.
    incarnation: Option<Incarnation>,
    /// This process has opened the queue.
    is_open: bool,
    /// Messages may be in the queue, or on their way to it.
    may_have_messages: bool,
    /// All records for this backlog are below this log offset.
    end: LogOffset,
    /// Up to this sequence number, the queue contains only messages that no connected member is
    /// allowed to receive. They wait for other members; later messages need not wait behind them.
    last_denied_seq: u64,
}

/// A copy of a backlog's state.
#[derive(Clone, Debug)]
pub(crate) struct BacklogSnapshot {
    pub(crate) filter: Arc<str>,
    pub(crate) queue: QueueKey,
    pub(crate) incarnation: Option<Incarnation>,
    pub(crate) end: LogOffset,
    pub(crate) last_denied_seq: u64,
    /// The value of [`GroupBacklogs::retries`] when the copy was made.
    retries: u64,
}

fn queue_key(filter: &Arc<str>, application: bool) -> QueueKey {
    match application {
        true => QueueKey::ApplicationGroup(Arc::clone(filter)),
        false => QueueKey::DeviceGroup(Arc::clone(filter)),
    }
}

impl GroupBacklogs {
    fn set_may_have_messages(&self, backlog: &mut BacklogState, value: bool) {
        match (backlog.may_have_messages, value) {
            (false, true) => _ = self.nonempty.fetch_add(1, Ordering::AcqRel),
            (true, false) => _ = self.nonempty.fetch_sub(1, Ordering::AcqRel),
            (false, false) | (true, true) => {}
        }
        backlog.may_have_messages = value;
    }

    /// Waits for a call of [`Self::notify`] or a new message in a backlog. Cancel safe: yes.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(crate) fn notify(&self) {
        self.changed.notify_one();
    }

    // === called by matching and the output ===

    /// Whether messages may be waiting for the group. If so, a new message at QoS 1 or 2 has to
    /// wait as well.
    pub fn may_have_messages(&self, filter: &str) -> bool {
        self.nonempty.load(Ordering::Acquire) > 0
            && self.backlogs.lock().get(filter).is_some_and(|backlog| backlog.may_have_messages)
    }

    /// Returns the key of a group's backlog. If there is no backlog yet, `application` tells
    /// whether it will be an APPLICATION queue.
    pub(crate) fn queue(&self, filter: &Arc<str>, application: impl FnOnce() -> bool) -> QueueKey {
        let backlogs = self.backlogs.lock();
        let existing = backlogs.get(filter).filter(|backlog| backlog.incarnation.is_some());
        let known = existing.map(|backlog| backlog.application);
        drop(backlogs);
        queue_key(filter, known.unwrap_or_else(application))
    }

    /// Records that a message for the backlog is about to be appended to the log.
    pub(crate) fn append_started(&self, filter: &Arc<str>) {
        let mut backlogs = self.backlogs.lock();
        let backlog = backlogs.entry(Arc::clone(filter)).or_default();
        backlog.end = APPENDING;
        self.set_may_have_messages(backlog, true);
    }

    /// Like [`Self::append_started`], for the backlog with this key.
    pub(crate) fn append_started_to(&self, backlog: &QueueKey) {
        if let Some(filter) = backlog.group_filter() {
            self.append_started(filter);
        }
    }

    /// Records that the messages for the backlog are now in the log, below the offset `end`.
    pub(crate) fn append_finished(&self, filter: &str, end: LogOffset) {
        if let Some(backlog) = self.backlogs.lock().get_mut(filter) {
            backlog.end = end;
        }
    }

    /// Applies a log record for a group's backlog. Returns the queue and its incarnation. The first
    /// record creates the backlog and determines whether it is a DEVICE or an APPLICATION queue.
    pub(crate) fn add_record(
        &self,
        filter: &Arc<str>,
        to: &QueueKey,
        position: Position,
    ) -> (QueueKey, Incarnation) {
        let mut backlogs = self.backlogs.lock();
        let backlog = backlogs.entry(Arc::clone(filter)).or_default();
        if backlog.incarnation.is_none() {
            backlog.application = to.is_application();
        }
        let queue = queue_key(filter, backlog.application);
        backlog.end = backlog.end.max(position.offset + 1);
        self.set_may_have_messages(backlog, true);
        let incarnation = *backlog.incarnation.get_or_insert(Incarnation::at(position.offset + 1));
        drop(backlogs);
        self.changed.notify_one();
        (queue, incarnation)
    }

    /// Applies the log record that removes a backlog. Returns the queue to delete, or `None` if
    /// this incarnation has already been removed.
    pub(crate) fn remove(&self, filter: &Arc<str>, incarnation: Incarnation) -> Option<QueueKey> {
        let mut backlogs = self.backlogs.lock();
        let backlog = backlogs.get_mut(filter)?;
        if backlog.incarnation != Some(incarnation) {
            return None;
        }
        let queue = queue_key(filter, backlog.application);
        if backlog.end == APPENDING {
            // The message that is being appended will create a new backlog.
            backlog.incarnation = None;
            backlog.is_open = false;
            backlog.last_denied_seq = 0;
            return Some(queue);
        }
        self.set_may_have_messages(backlog, false);
        backlogs.remove(filter);
        Some(queue)
    }

    /// Forgets a backlog that never got a queue, because its messages did not fit on the disk.
    pub(crate) fn forget(&self, seen: &BacklogSnapshot) {
        let mut backlogs = self.backlogs.lock();
        if let Some(backlog) = backlogs.get_mut(&seen.filter)
            && (backlog.incarnation, backlog.end) == (None, seen.end)
        {
            self.set_may_have_messages(backlog, false);
            backlogs.remove(&seen.filter);
        }
    }

    /// Whether the group's backlog has this incarnation. Once removed, it never has it again.
    pub fn exists(&self, filter: &str, incarnation: Incarnation) -> bool {
        self.backlogs.lock().get(filter).is_some_and(|known| known.incarnation == Some(incarnation))
    }

    pub(super) fn is_open(&self, filter: &str, incarnation: Incarnation) -> bool {
        let backlogs = self.backlogs.lock();
        let backlog = backlogs.get(filter);
        backlog.is_some_and(|known| known.is_open && known.incarnation == Some(incarnation))
    }

    pub(crate) fn set_open(&self, filter: &str, incarnation: Incarnation) {
        let mut backlogs = self.backlogs.lock();
        if let Some(backlog) = backlogs.get_mut(filter)
            && backlog.incarnation == Some(incarnation)
        {
            backlog.is_open = true;
        }
    }

    // === called by `moves::redelivery`, which defines the terms *pass* and *page* ===

    /// All backlogs that may contain messages.
    pub(crate) fn nonempty(&self) -> Vec<BacklogSnapshot> {
        let backlogs = self.backlogs.lock();
        let nonempty = backlogs.iter().filter(|(_, backlog)| backlog.may_have_messages);
        nonempty.map(|(filter, backlog)| backlog.snapshot(filter, self.retries())).collect()
    }

    pub(crate) fn all(&self) -> Vec<BacklogSnapshot> {
        let backlogs = self.backlogs.lock();
        backlogs.iter().map(|(filter, backlog)| backlog.snapshot(filter, self.retries())).collect()
    }

    fn retries(&self) -> u64 {
        self.retries.load(Ordering::Relaxed)
    }

    /// Records that no connected member is allowed to receive the messages up to `last_seq`, so
    /// that later reads skip them. Does nothing and returns `false` if [`Self::retry_denied`] was
    /// called since the snapshot `seen`, or if the backlog was removed.
    pub(crate) fn skip_denied(&self, seen: &BacklogSnapshot, last_seq: u64) -> bool {
        let mut backlogs = self.backlogs.lock();
        let Some(backlog) = backlogs.get_mut(&seen.filter) else { return false };
        let is_current = backlog.incarnation == seen.incarnation && self.retries() == seen.retries;
        if is_current {
            backlog.last_denied_seq = last_seq;
            self.has_denied.store(true, Ordering::Release);
        }
        is_current
    }

    /// Whether reads still skip the messages up to `last_seq`. [`Self::retry_denied`] ends that.
    pub(crate) fn still_skips(&self, filter: &str, last_seq: u64) -> bool {
        self.backlogs.lock().get(filter).is_some_and(|known| known.last_denied_seq == last_seq)
    }

    /// Records that the backlog is empty, except for the messages up to `last_denied_seq`, which no
    /// connected member is allowed to receive. Does nothing and returns `false` if the backlog has
    /// changed since the snapshot `seen`, or if the denied messages must be retried. A backlog that
    /// no longer exists counts as empty.
    pub(crate) fn mark_empty(&self, seen: &BacklogSnapshot, last_denied_seq: u64) -> bool {
        let mut backlogs = self.backlogs.lock();
        let Some(backlog) = backlogs.get_mut(&seen.filter) else { return true };
        let is_unchanged = backlog.end == seen.end
            && backlog.incarnation == seen.incarnation
            && backlog.last_denied_seq == last_denied_seq;
        if is_unchanged {
            self.set_may_have_messages(backlog, false);
        }
        is_unchanged
    }

    /// Makes the next read start over at the messages that no connected member was allowed to
    /// receive. Call this when a member has connected, or permissions may have changed.
    pub(crate) fn retry_denied(&self) {
        let mut backlogs = self.backlogs.lock();
        // Count the retry even if nothing was skipped yet: a pass may be about to skip a page.
        self.retries.fetch_add(1, Ordering::Relaxed);
        if !self.has_denied() {
            return;
        }
        self.has_denied.store(false, Ordering::Release);
        for backlog in backlogs.values_mut().filter(|backlog| backlog.last_denied_seq > 0) {
            backlog.last_denied_seq = 0;
            self.set_may_have_messages(backlog, true);
        }
    }

    /// Whether messages were skipped as denied, or a pass may be about to skip some.
    pub(crate) fn may_hold_denied_messages(&self) -> bool {
        // The order matters: a pass sets `has_denied` before it marks the backlog as empty.
        self.nonempty.load(Ordering::Acquire) > 0 || self.has_denied()
    }

    fn has_denied(&self) -> bool {
        self.has_denied.load(Ordering::Acquire)
    }

    // === for backups and the dispatcher's stored state ===

    /// The queues of all backlogs, with their incarnations.
    pub fn queues(&self) -> Vec<(QueueKey, Incarnation)> {
        let backlogs = self.all().into_iter();
        backlogs.filter_map(|backlog| Some((backlog.queue, backlog.incarnation?))).collect()
    }

    /// Adds a backlog from the dispatcher's stored state. `log_end` is the end of the log.
    pub(crate) fn restore(
        &self,
        filter: &str,
        incarnation: Incarnation,
        application: bool,
        log_end: LogOffset,
    ) {
        let mut backlog = BacklogState {
            application,
            incarnation: Some(incarnation),
            end: log_end,
            ..BacklogState::default()
        };
        // `may_have_messages` is not stored, so assume there are messages until the first read.
        self.set_may_have_messages(&mut backlog, true);
        self.backlogs.lock().insert(Arc::from(filter), backlog);
    }
}

impl BacklogState {
    fn snapshot(&self, filter: &Arc<str>, retries: u64) -> BacklogSnapshot {
        BacklogSnapshot {
            filter: Arc::clone(filter),
            queue: queue_key(filter, self.application),
            incarnation: self.incarnation,
            end: self.end,
            last_denied_seq: self.last_denied_seq,
            retries,
        }
    }
}

#[cfg(test)]
mod tests {
    use sluice_storage::Committed;

    use super::*;
    use crate::addressed::decisions::Decisions;
    use crate::dedup::deduplicator::Deduplicator;
    use crate::dispatcher::stored_state::DurableState;
    use crate::test_support::at;

    fn filter(text: &str) -> Arc<str> {
        Arc::from(text)
    }

    /// SHR-15: new messages wait until a read has found the backlog empty, and no message was
    /// appended since that read began.
    #[test]
    fn a_backlog_is_empty_when_all_appended_messages_are_delivered() {
        let (backlogs, g) = (GroupBacklogs::default(), filter("g"));
        assert!(!backlogs.may_have_messages("g"));
        backlogs.append_started(&g);
        assert!(backlogs.may_have_messages("g") && !backlogs.may_have_messages("h"));
        let early = backlogs.nonempty().remove(0);
        backlogs.append_finished("g", LogOffset::new(11));
        assert!(!backlogs.mark_empty(&early, 0), "the append finished after the snapshot");
        let to = queue_key(&g, false);
        assert_eq!(backlogs.add_record(&g, &to, at(10)), (to.clone(), Incarnation::new(11)));
        let seen = backlogs.nonempty().remove(0);
        backlogs.append_started(&g);
        backlogs.append_finished("g", LogOffset::new(21));
        assert!(!backlogs.mark_empty(&seen, 0), "another message was appended");
        assert_eq!(
            backlogs.add_record(&g, &to, at(20)),
            (to, Incarnation::new(11)),
            "the same incarnation"
        );
        assert!(backlogs.mark_empty(&backlogs.nonempty().remove(0), 0));
        assert!(!backlogs.may_have_messages("g") && backlogs.all().len() == 1);
    }

    /// SHR-1.
    #[test]
    fn new_messages_do_not_wait_behind_denied_ones() {
        let (backlogs, g) = (GroupBacklogs::default(), filter("g"));
        let to = queue_key(&g, false);
        backlogs.add_record(&g, &to, at(10));
        let seen = backlogs.nonempty().remove(0);
        assert!(backlogs.skip_denied(&seen, 7) && backlogs.mark_empty(&seen, 7));
        assert!(!backlogs.may_have_messages("g") && backlogs.has_denied());
        backlogs.add_record(&g, &to, at(20));
        assert_eq!(backlogs.nonempty().remove(0).last_denied_seq, 7, "the next read begins here");
        let seen = backlogs.nonempty().remove(0);
        assert!(backlogs.skip_denied(&seen, 8) && backlogs.mark_empty(&seen, 8));
        backlogs.retry_denied();
        assert!(!backlogs.skip_denied(&seen, 9), "an earlier pass must not undo the retry");
        assert!(!backlogs.mark_empty(&seen, 8));
        assert!(backlogs.may_have_messages("g") && !backlogs.has_denied());
        assert_eq!(backlogs.nonempty().remove(0).last_denied_seq, 0);
    }

    /// SHR-1: a member that connects while the first page is being checked must get that page.
    #[test]
    fn a_retry_keeps_the_first_page_from_being_skipped() {
        let (backlogs, g) = (GroupBacklogs::default(), filter("g"));
        backlogs.add_record(&g, &queue_key(&g, false), at(10));
        let seen = backlogs.nonempty().remove(0);
        assert!(backlogs.may_hold_denied_messages(), "a connecting member must cause a retry");
        backlogs.retry_denied();
        assert!(!backlogs.skip_denied(&seen, 7));
        assert!(backlogs.skip_denied(&backlogs.nonempty().remove(0), 7), "the next pass");
    }

    /// SHR-3.
    #[test]
    fn backlogs_survive_a_restart_and_are_removed_only_once() {
        let durable = DurableState::default();
        for (name, application, offset) in [("g", false, 4), ("app", true, 9)] {
            let filter = filter(name);
            durable.backlogs.add_record(&filter, &queue_key(&filter, application), at(offset));
        }
        let state = durable.encode(&Decisions::default());
        let committed = Committed { state, ..Committed::default() };
        let (restored, _) = DurableState::decode(&committed, LogOffset::new(30)).expect("decodes");
        let restored = restored.backlogs;
        let found: Vec<_> = restored
            .nonempty()
            .into_iter()
            .map(|backlog| {
                (backlog.queue, backlog.incarnation.map(Incarnation::get), backlog.end.get())
            })
            .collect();
        let app = (QueueKey::ApplicationGroup(filter("app")), Some(10), 30);
        assert_eq!(found, [app, (QueueKey::DeviceGroup(filter("g")), Some(5), 30)]);
        assert_eq!(
            restored.remove(&filter("g"), Incarnation::new(4)),
            None,
            "an earlier incarnation"
        );
        assert_eq!(
            restored.remove(&filter("g"), Incarnation::new(5)),
            Some(QueueKey::DeviceGroup(filter("g")))
        );
        assert_eq!(restored.remove(&filter("g"), Incarnation::new(5)), None);
        assert!(!restored.may_have_messages("g") && restored.may_have_messages("app"));
        let old = Committed { state: Deduplicator::default().encode(), ..Committed::default() };
        let (none, _) = DurableState::decode(&old, LogOffset::new(30))
            .expect("decodes an earlier version's state");
        assert!(none.backlogs.all().is_empty());
    }
}

//! Collects a node's notes in memory, until the engine stores them as a page.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_telemetry::{DropReason, clock};

use super::page::{
    Attachment, CopyEvent, CopyKey, CopyNote, JournalPage, Omitted, Refusal, WillFate, WillNote,
};
use crate::ids::{AtomicLogOffset, Incarnation, LogOffset, Position};
use crate::record::Batch;

// The limits of a page, which keep it below 900 kB. A page says what it omits.
const COPIES_PER_NOTE: usize = 4096;
/// For exceptions, and separately for [`CopyEvent::Taken`].
const COPIES: usize = 12_288;
const NOTE_BYTES: usize = 128 * 1024;
/// The stored size of a note without its recipient and copies.
const NOTE_OVERHEAD: usize = 48;
const ATTACHMENTS: usize = 12_288;
const REFUSALS: usize = 64;
const REFUSALS_PER_CLIENT: usize = 8;
/// For the client ID and the topic of one refusal.
const REFUSAL_BYTES: usize = 1024;
const WILL_BYTES: usize = 16 * 1024;

/// This many pages follow the last activity, to show that nothing else has happened.
const QUIET_PAGES: u8 = 6;

/// A connection with unqueued copies that are not acknowledged yet.
pub trait Sweep: Send + Sync {
    /// Notes the copies that have become [overdue](CopyEvent::Overdue). Returns `true` to be called
    /// again for the next page.
    fn sweep(&self) -> bool;
}

/// A handle to the journal of one node. It is off at first, and then ignores all notes. No method
/// waits for storage.
#[derive(Clone, Default)]
pub struct Journal(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_on: AtomicBool,
    is_active: AtomicBool,
    routed: AtomicLogOffset,
    routing: AtomicLogOffset,
    has_dispatcher: AtomicBool,
    draft: Mutex<Draft>,
    watched: Mutex<Vec<Weak<dyn Sweep>>>,
    /// Locked before the others.
    series: Mutex<Series>,
}

#[derive(Default)]
struct Draft {
    page: JournalPage,
    exceptions: usize,
    taken: usize,
    note_bytes: usize,
    will_bytes: usize,
}

#[derive(Default)]
struct Series {
    started_ms: u64,
    pages: u64,
    last_page_ms: u64,
    quiet_pages: u8,
    reached: Vec<Position>,
}

impl Journal {
    /// How often an engine calls [`Self::turn_page`].
    pub const PAGE_INTERVAL: Duration = Duration::from_millis(500);

    #[inline]
    pub fn is_on(&self) -> bool {
        self.0.is_on.load(Ordering::Relaxed)
    }

    pub fn set_on(&self, is_on: bool) {
        let mut series = self.0.series.lock();
        if self.0.is_on.swap(is_on, Ordering::SeqCst) != is_on {
            let started_ms = clock::wall_ms();
            *series = Series { started_ms, last_page_ms: started_ms, ..Series::default() };
        }
    }

    /// `recipient` is a client ID, or the complete filter of a shared group.
    pub fn note(&self, recipient: &str, event: CopyEvent, copy: CopyKey) {
        if self.is_on() {
            self.0.draft.lock().note(recipient, event, copy);
        }
    }

    /// Notes a dropped copy that has no RETAIN flag of its own: that of a group or an integration.
    pub fn note_dropped(&self, recipient: &str, reason: DropReason, batch: &Batch, index: usize) {
        if self.is_on() {
            self.note(recipient, CopyEvent::Dropped(reason), CopyKey::of(batch, index, false));
        }
    }

    /// Notes a PUBLISH that does not reach the log.
    pub fn note_refusal(&self, client_id: &str, topic: &str, reason: DropReason) {
        if self.is_on() {
            self.0.draft.lock().note_refusal(client_id, topic, reason);
        }
    }

    pub fn note_will(&self, client_id: &str, topic: &str, fate: WillFate) {
        if !self.is_on() {
            return;
        }
        let mut draft = self.0.draft.lock();
        let will_bytes = draft.will_bytes + client_id.len() + topic.len() + NOTE_OVERHEAD;
        if will_bytes <= WILL_BYTES {
            draft.will_bytes = will_bytes;
            let (client_id, topic) = (client_id.into(), topic.into());
            draft.page.wills.push(WillNote { client_id, topic, fate, time_ms: clock::wall_ms() });
        }
    }

    /// Call this under the lock that the dispatcher takes to find the connection. It has no effect
    /// in a cluster.
    pub fn note_attachment(&self, session: Incarnation, is_attached: bool) {
        if !self.is_on() || !self.0.has_dispatcher.load(Ordering::Relaxed) {
            return;
        }
        let page = &mut self.0.draft.lock().page;
        let routing = self.0.routed.load(Ordering::SeqCst)..self.0.routing.load(Ordering::SeqCst);
        match page.attachments.len() < ATTACHMENTS {
            true => page.attachments.push(Attachment { session, is_attached, routing }),
            false => page.omits_attachments = true,
        }
    }

    /// The dispatcher of a single node is about to route the messages below `end`.
    pub fn begin_routing(&self, end: LogOffset) {
        self.0.has_dispatcher.store(true, Ordering::Relaxed);
        self.0.routing.store(end, Ordering::SeqCst);
    }

    /// The dispatcher of a single node has offered the messages below `end` to all connections.
    pub fn end_routing(&self, end: LogOffset) {
        self.0.routed.store(end, Ordering::SeqCst);
    }

    /// Reports that copies were removed from a queue, so that pages cover this time.
    #[inline]
    pub fn touch(&self) {
        if !self.0.is_active.load(Ordering::Relaxed) {
            self.0.is_active.store(true, Ordering::Relaxed);
        }
    }

    /// Sweeps a connection before each page, until it declines. Do not call this again until then.
    pub fn watch(&self, connection: Weak<dyn Sweep>) {
        self.0.watched.lock().push(connection);
    }

    /// Whether the next page may say that a copy was removed without an acknowledgement.
    pub fn has_drops(&self) -> bool {
        let page = &self.0.draft.lock().page;
        let is_drop = |note: &CopyNote| {
            matches!(
                note.event,
                CopyEvent::Dropped(_) | CopyEvent::Filtered | CopyEvent::Rejected(_)
            )
        };
        page.omitted.is_some() || page.notes.values().flatten().any(is_drop)
    }

    /// Returns the next page to store, unless the node is idle. The engine sets `is_last` at a
    /// shutdown. This locks outboxes, so the caller must hold no lock of a queue.
    pub fn turn_page(
        &self,
        node: &str,
        reached: &[Position],
        is_last: bool,
    ) -> Option<JournalPage> {
        let mut series = self.0.series.lock();
        let mut watched = std::mem::take(&mut *self.0.watched.lock());
        watched.retain(|connection| connection.upgrade().is_some_and(|it| it.sweep()));
        self.0.watched.lock().append(&mut watched);

        let time_ms = clock::wall_ms();
        let mut page = std::mem::take(&mut *self.0.draft.lock()).page;
        page.reached.extend(reached.iter().filter(|position| !series.reached.contains(position)));
        series.reached = reached.to_vec();
        let was_touched = self.0.is_active.swap(false, Ordering::Relaxed);
        // No outcome follows from the lack of a note about a Will, so it needs no further pages.
        let wills = std::mem::take(&mut page.wills);
        let is_quiet = !was_touched && !is_last && page == JournalPage::default();
        series.quiet_pages = if is_quiet { series.quiet_pages.saturating_add(1) } else { 0 };
        if !self.is_on() || (series.quiet_pages > QUIET_PAGES && wills.is_empty()) {
            return None;
        }
        series.pages += 1;
        Some(JournalPage {
            node: node.into(),
            started_ms: series.started_ms,
            number: series.pages - 1,
            since_ms: std::mem::replace(&mut series.last_page_ms, time_ms),
            time_ms,
            is_last,
            wills,
            ..page
        })
    }
}

impl Draft {
    fn note(&mut self, recipient: &str, event: CopyEvent, copy: CopyKey) {
        let is_taken = matches!(event, CopyEvent::Taken(_));
        let used = if is_taken { &mut self.taken } else { &mut self.exceptions };
        let mut add_to = |note: &mut CopyNote| {
            // Each note has room for one copy, so that a flood does not hide a rare exception.
            if note.copies.is_empty() || (*used < COPIES && note.copies.len() < COPIES_PER_NOTE) {
                *used += 1;
                note.copies.push(copy);
            } else {
                Omitted::add(&mut note.omitted, copy.received_ms());
            }
        };
        let notes = self.page.notes.get_mut(recipient);
        let note_bytes = self.note_bytes + recipient.len() + NOTE_OVERHEAD;
        if let Some(note) = notes.into_iter().flatten().find(|note| note.event == event) {
            add_to(note);
        } else if note_bytes <= NOTE_BYTES {
            self.note_bytes = note_bytes;
            let mut note = CopyNote { event, copies: Vec::new(), omitted: None };
            add_to(&mut note);
            self.page.notes.entry(recipient.into()).or_default().push(note);
        } else {
            Omitted::add(&mut self.page.omitted, copy.received_ms());
        }
    }

    fn note_refusal(&mut self, client_id: &str, topic: &str, reason: DropReason) {
        let (refusals, time_ms) = (&mut self.page.refusals, clock::wall_ms());
        let mut of_client = 0;
        for refusal in refusals.iter_mut().filter(|refusal| *refusal.client_id == *client_id) {
            if *refusal.topic == *topic && refusal.reason == reason {
                (refusal.count, refusal.time_ms) = (refusal.count + 1, time_ms);
                return;
            }
            of_client += 1;
        }
        if of_client < REFUSALS_PER_CLIENT
            && refusals.len() < REFUSALS
            && client_id.len() + topic.len() <= REFUSAL_BYTES
        {
            let (client_id, topic) = (client_id.into(), topic.into());
            refusals.push(Refusal { client_id, topic, reason, count: 1, time_ms });
        } else {
            self.page.omits_refusals = true;
        }
    }
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Journal").field("is_on", &self.is_on()).finish()
    }
}

//! The streams whose oldest message has failed, and that are retried apart from the others.
//!
//! A failure can be the fault of the message or of the target. Only other messages can tell: a held
//! message is blamed if it still fails after the target has accepted a later attempt.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::backoff::Backoff;
use super::message::{WaitingMessage, sizes};
use super::sender::{Blame, SendResult};
use crate::integrations::settings::IntegrationSettings;

/// A suspect becomes a dead letter after this many strikes, if it has waited for [`SUSPECT_WAIT`].
const MAX_STRIKES: u32 = 3;
const SUSPECT_WAIT: Duration = Duration::from_mins(1);
/// The maximum number of held messages that follow one failed retry as probes.
const MAX_PROBES: usize = 100;

/// Numbers the attempts of a worker in the order in which they begin.
#[derive(Clone, Copy, Default)]
pub(super) struct Attempts {
    pub(super) last_started: u64,
    /// The newest attempt in which the target has accepted a message.
    pub(super) last_accepted: u64,
}

pub(super) struct HeldStreams {
    streams: HashMap<u64, Stream>,
    /// When each stream is due, except one that is being sent.
    schedule: BTreeSet<(Instant, u64)>,
    /// Keeps many streams from flooding a target that accepts nothing.
    backoff: Backoff,
}

struct Stream {
    messages: VecDeque<HeldMessage>,
    since: Instant,
    backoff: Backoff,
    /// [`Attempts::last_started`] at the stream's last failure.
    failed_after: u64,
    /// How often the stream has had a suspect although the target had just accepted other messages.
    /// They outlast a dead letter, because all messages of a device may have the same fault.
    strikes: u32,
    /// A probe that the target has accepted, as long as it accepts no older message.
    accepted_probe: Option<u64>,
}

struct HeldMessage {
    waiting: WaitingMessage,
    /// [`Attempts::last_started`] when the message was held.
    held_after: u64,
    was_probe: bool,
}

impl HeldMessage {
    fn new(waiting: WaitingMessage, attempts: Attempts) -> Self {
        Self { waiting, held_after: attempts.last_started, was_probe: false }
    }
}

impl HeldStreams {
    pub(super) fn new() -> Self {
        Self { streams: HashMap::new(), schedule: BTreeSet::new(), backoff: Backoff::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    pub(super) fn contains(&self, stream: u64) -> bool {
        self.streams.contains_key(&stream)
    }

    pub(super) fn has_waited_long(&self, stream: u64) -> bool {
        self.streams.get(&stream).is_some_and(|stream| stream.since.elapsed() >= SUSPECT_WAIT)
    }

    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.schedule.first().map(|(due, _)| self.backoff.until().max(*due))
    }

    pub(super) fn reset_backoff(&mut self) {
        self.backoff = Backoff::new();
    }

    pub(super) fn push(&mut self, waiting: WaitingMessage, attempts: Attempts) {
        let stream = self.streams.entry(waiting.stream).or_insert_with(|| {
            let mut backoff = Backoff::new();
            backoff.fail();
            self.schedule.insert((backoff.until(), waiting.stream));
            let (messages, failed_after) = (VecDeque::with_capacity(1), attempts.last_started);
            Stream {
                messages,
                since: Instant::now(),
                backoff,
                failed_after,
                strikes: 0,
                accepted_probe: None,
            }
        });
        stream.messages.push_back(HeldMessage::new(waiting, attempts));
    }

    /// Returns the oldest messages of the next stream. Call [`Self::finish`] with the result.
    pub(super) fn take_batch(
        &mut self,
        settings: &IntegrationSettings,
        attempts: Attempts,
    ) -> Option<(Vec<WaitingMessage>, Blame)> {
        let stream = self.streams.get_mut(&self.schedule.pop_first()?.1)?;
        let blamed = stream.messages.iter().take_while(|held| {
            held.held_after < attempts.last_accepted
                && Some(held.waiting.seq) != stream.accepted_probe
        });
        let len = settings.batch_len(sizes(blamed.map(|held| &held.waiting)));
        let has_waited = stream.since.elapsed() >= SUSPECT_WAIT;
        let (len, blame) = match (len, stream.strikes) {
            (0, _) => (1, Blame::FewRejections),
            (_, 0) => (len, Blame::AllRejections),
            (_, MAX_STRIKES..) if has_waited => (1, Blame::Suspects),
            _ => (1, Blame::AllRejections),
        };
        Some((stream.messages.drain(..len).map(|held| held.waiting).collect(), blame))
    }

    /// Returns copies of the stream's oldest messages that have not served as probes yet.
    pub(super) fn take_probes(&mut self, stream: u64) -> Vec<WaitingMessage> {
        let Some(stream) = self.streams.get_mut(&stream) else { return Vec::new() };
        let unused = stream.messages.iter_mut().filter(|held| !held.was_probe);
        let copy = |held: &mut HeldMessage| {
            held.was_probe = true;
            held.waiting.clone()
        };
        unused.take(MAX_PROBES).map(copy).collect()
    }

    /// Takes back the unsent messages of a retry. Returns the whole stream if it works again.
    pub(super) fn finish(
        &mut self,
        id: u64,
        result: &mut SendResult,
        attempts: Attempts,
    ) -> Vec<WaitingMessage> {
        let Some(mut stream) = self.streams.remove(&id) else { return Vec::new() };
        let has_failed = !result.unsent.is_empty();
        stream.accepted_probe =
            stream.accepted_probe.or(result.accepted_probe).filter(|_| !result.has_delivered);
        let next = stream.messages.front().filter(|_| !has_failed).map(|held| held.waiting.seq);
        result.completed_probe = stream.accepted_probe.take_if(|seq| Some(*seq) == next);
        if result.completed_probe.is_some() {
            stream.messages.pop_front();
        }
        if !has_failed && (result.has_delivered || stream.messages.is_empty()) {
            return stream.messages.into_iter().map(|held| held.waiting).collect();
        }
        for waiting in result.unsent.drain(..).rev() {
            stream.messages.push_front(HeldMessage::new(waiting, attempts));
        }
        if !result.completed.is_empty() {
            stream.backoff = Backoff::new();
        }
        if has_failed {
            let has_suspect = result.error.as_ref().is_some_and(|error| error.suspect.is_some());
            stream.strikes +=
                u32::from(has_suspect && stream.failed_after < attempts.last_accepted);
            stream.failed_after = attempts.last_started;
            stream.backoff.fail();
            self.backoff.fail_for_one_message();
        }
        self.schedule.insert((stream.backoff.until(), id));
        self.streams.insert(id, stream);
        Vec::new()
    }
}

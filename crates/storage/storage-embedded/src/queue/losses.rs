//! The entries that have left a queue other than through its reader, until a checkpoint passes them
//! to the message history. A queue is in the order of the log, so the first and the last entry of a
//! run identify all its messages.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use sluice_storage::{Incarnation, LogOffset, QueueKey};
use sluice_storage_io::Database;
use sluice_telemetry::DropReason;

use crate::chunks::PageSources;
use crate::chunks::cold_read::{PageRequest, entries};
use crate::chunks::entry::MessageLocation;

/// The offset of a frame, and the index of a message in it.
pub(crate) type Place = (LogOffset, u32);

pub(crate) const LAST_PLACE: Place = (LogOffset::MAX, u32::MAX);
/// Further runs of a queue between two checkpoints are combined, and their causes are lost.
const MAX_RUNS: usize = 256;

/// The order of the variants is part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    Limit,
    /// Like `Limit`, for entries that may have been in flight.
    LimitInFlight,
    Expired,
    Damaged,
    SessionEnded,
    /// The queue was removed. The run covers all messages after its last one.
    Closed,
    /// The client has acknowledged entries of an earlier run.
    LateAck,
    /// For example, the client may have acknowledged the entries just before a crash.
    Unknown,
}

impl Cause {
    pub(crate) fn reason(self) -> Option<DropReason> {
        match self {
            Self::Limit | Self::LimitInFlight => Some(DropReason::QueueLimitExceeded),
            Self::Expired => Some(DropReason::MessageExpired),
            Self::Damaged => Some(DropReason::StorageDamaged),
            Self::SessionEnded | Self::Closed => Some(DropReason::SessionEnded),
            Self::LateAck | Self::Unknown => None,
        }
    }
}

/// Where to find the [`Place`] of an entry.
#[derive(Clone, Debug)]
pub(crate) enum Locator {
    Known(Place),
    InChunk(u64, PageSources),
}

impl Locator {
    /// Returns `None` if the chunk cannot be read. Blocks.
    pub(crate) fn resolve(&self, database: &dyn Database, queue_number: u64) -> Option<Place> {
        let (seq, sources) = match self.clone() {
            Self::Known(place) => return Some(place),
            Self::InChunk(seq, sources) => (seq, sources),
        };
        let page = PageRequest { queue_number, seqs: &[seq], sources, max_bytes: 0 };
        match entries(database, &page, &mut Vec::new()).ok()?.pop()?.1.location {
            MessageLocation::Pointer { offset, index } => Some((offset, index)),
            // The message was imported, or is older than the log.
            MessageLocation::Inline(_) => Some(Place::default()),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Loss {
    pub(crate) seqs: Range<u64>,
    pub(crate) first: Locator,
    pub(crate) last: Locator,
    pub(crate) cause: Cause,
}

#[derive(Debug, Default)]
pub(crate) struct Losses(Vec<Loss>);

impl Losses {
    pub(crate) fn add(&mut self, seqs: Range<u64>, cause: Cause, locate: &dyn Fn(u64) -> Locator) {
        let is_full = self.0.len() > MAX_RUNS;
        match self.0.last_mut() {
            Some(run) if run.cause == cause && run.seqs.end == seqs.start => {
                (run.seqs.end, run.last) = (seqs.end, locate(seqs.end - 1));
            }
            Some(run) if is_full && run.cause != Cause::LateAck && cause != Cause::LateAck => {
                run.cause = Cause::Unknown;
                if seqs.start < run.seqs.start {
                    (run.seqs.start, run.first) = (seqs.start, locate(seqs.start));
                }
                if seqs.end > run.seqs.end {
                    (run.seqs.end, run.last) = (seqs.end, locate(seqs.end - 1));
                }
            }
            Some(_) | None => {
                let (first, last) = (locate(seqs.start), locate(seqs.end - 1));
                self.0.push(Loss { seqs, first, last, cause });
            }
        }
    }

    pub(crate) fn into_runs(self) -> Vec<Loss> {
        self.0
    }
}

#[derive(Debug)]
pub(crate) struct QueueLosses {
    pub(crate) key: QueueKey,
    pub(crate) number: u64,
    pub(crate) incarnation: Incarnation,
    /// The last message that the queue has got.
    pub(crate) newest: Place,
    pub(crate) losses: Vec<Loss>,
}

impl QueueLosses {
    /// Adds the runs that say that the queue gets no more messages. If recovery has found the
    /// removal, at the offset `replayed_at`, it does not know what the queue got before.
    pub(crate) fn close(&mut self, replayed_at: Option<LogOffset>) {
        let first = Locator::Known((self.newest.0, self.newest.1 + 1));
        let run = |last, cause| Loss {
            seqs: 0..0,
            first: first.clone(),
            last: Locator::Known(last),
            cause,
        };
        self.losses.extend(replayed_at.map(|offset| run((offset, 0), Cause::Unknown)));
        self.losses.push(run(LAST_PLACE, Cause::Closed));
    }
}

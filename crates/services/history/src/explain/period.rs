//! Reads the messages of a period in parts that fit into memory, newest first.

use std::cmp::Reverse;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sluice_storage::{Cursor, History, HistoryError, PastMessage, Seek, Selector};
use tokio::time::Instant;

use super::search::{Wanted, after};
use crate::view::View;

const PART_BYTES: usize = 32 << 20;
/// An estimate of the memory for the facts about one message.
const FACTS_BYTES: usize = 1536;

pub struct Period {
    /// Unix times in milliseconds.
    pub times: RangeInclusive<u64>,
    /// A message counts if it fits any of these.
    pub wanted: Vec<Wanted>,
}

pub(super) struct Part {
    /// Newest first.
    pub(super) messages: Arc<[PastMessage]>,
    /// How far back the history has been read. `None` for the last part.
    pub(super) reached_ms: Option<u64>,
}

pub(super) struct Parts {
    start: Cursor,
    /// `None` after the last step.
    cursor: Option<Cursor>,
    /// The messages of the last step that are in no part yet.
    rest: std::vec::IntoIter<PastMessage>,
    select: Selector,
    reached_ms: Arc<AtomicU64>,
}

impl Parts {
    pub(super) async fn open(
        history: &dyn History,
        view: View,
        period: Period,
    ) -> Result<Self, HistoryError> {
        let Period { times, wanted } = period;
        let start = history.seek(Seek::Time(*times.start())).await?;
        let cursor = (!wanted.is_empty()).then_some(history.seek(after(*times.end())).await?);
        let reached_ms = Arc::new(AtomicU64::new(u64::MAX));
        let oldest_ms = Arc::clone(&reached_ms);
        let select: Selector = Arc::new(move |batch, message| {
            oldest_ms.fetch_min(batch.received_at_ms(), Ordering::Relaxed);
            wanted.iter().any(|it| it.selects(&view, batch, message))
        });
        Ok(Self { start, cursor, rest: Vec::new().into_iter(), select, reached_ms })
    }

    /// The part ends early at `deadline`, and may be empty.
    pub(super) async fn next(
        &mut self,
        history: &dyn History,
        deadline: Instant,
    ) -> Result<Part, HistoryError> {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        let reached_ms = loop {
            if let Some(PastMessage { id, message }) = self.rest.next() {
                // Otherwise the message would keep its whole batch in memory.
                messages.push(PastMessage { id, message: message.detached() });
                bytes += message.view().bytes() + FACTS_BYTES;
                if bytes >= PART_BYTES {
                    break Some(message.batch().received_at_ms());
                }
                continue;
            }
            let Some(cursor) = &self.cursor else { break None };
            if Instant::now() >= deadline {
                break Some(self.reached_ms.load(Ordering::Relaxed));
            }
            let step = history.read_back(cursor, Some(&self.start), &self.select).await?;
            self.cursor = (!step.is_last).then_some(step.next);
            self.rest = step.messages.into_iter();
        };
        messages.sort_by_key(|it| Reverse(it.message.batch().received_at_ms()));
        Ok(Part { messages: messages.into(), reached_ms })
    }
}

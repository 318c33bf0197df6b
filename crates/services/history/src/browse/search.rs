//! Finds messages, one page at a time. The broker keeps nothing between two pages, so any node can
//! continue a search, and the caller cancels it by not asking again.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sluice_payloads::Decoded;
use sluice_storage::{Cursor, History, HistoryError, InvalidId, PastMessage, Selector, Step};
use tokio::time::Instant;

use super::query::Query;
use super::scan::SCANS;

/// After this time, a page is returned even if it is empty, so that the caller sees progress.
const PAGE_TIME: Duration = Duration::from_millis(500);
/// A page ends with the message that reaches this size.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    NewestFirst,
    OldestFirst,
}

/// The part of the log that a search has yet to read. Later messages never extend it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SearchCursor {
    start: Cursor,
    end: Cursor,
    /// The distance between the two when the search began.
    total: u64,
}

impl SearchCursor {
    /// From 0 to 1.
    pub fn progress(&self) -> f64 {
        let done = self.total.saturating_sub(self.end.distance_from(&self.start));
        done as f64 / self.total.max(1) as f64
    }
}

impl fmt::Display for SearchCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.start, self.end, self.total)
    }
}

impl FromStr for SearchCursor {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        let (start, rest) = text.split_once('.').ok_or(InvalidId)?;
        let (end, total) = rest.split_once('.').ok_or(InvalidId)?;
        let total = total.parse().map_err(|_| InvalidId)?;
        Ok(Self { start: start.parse()?, end: end.parse()?, total })
    }
}

#[derive(Debug, Default)]
pub struct Page {
    pub messages: Vec<(PastMessage, Option<Decoded>)>,
    /// How many messages of the view were examined for this page.
    pub scanned: u64,
    /// `None`: the search is complete.
    pub next: Option<SearchCursor>,
    bytes: usize,
}

impl Page {
    fn is_full(&self, limit: usize) -> bool {
        self.messages.len() >= limit || self.bytes >= PAGE_BYTES
    }

    /// Takes the messages that fit, and moves `cursor` past them. Returns whether more can follow.
    async fn take(
        &mut self,
        step: Step,
        cursor: &mut SearchCursor,
        query: &Query,
        order: Order,
        limit: usize,
        deadline: Instant,
    ) -> bool {
        self.scanned += step.scanned;
        let mut round = Vec::new().into_iter();
        for (index, PastMessage { id, message }) in step.messages.iter().enumerate() {
            let needs_round = round.len() == 0;
            if self.is_full(limit) || (needs_round && index > 0 && Instant::now() >= deadline) {
                return true;
            }
            if needs_round {
                let rest = &step.messages[index..];
                let wanted = if query.text.is_some() { rest.len() } else { limit };
                round = query.decode_some(&rest[..wanted.min(rest.len())]).await.into_iter();
            }
            match order {
                Order::NewestFirst => cursor.end.move_before(*id),
                Order::OldestFirst => cursor.start.move_after(*id),
            }
            let decoded = round.next().flatten();
            let json = decoded.as_ref().and_then(|it| it.json.as_deref().ok()).unwrap_or_default();
            if query.has_text(message.view().payload) || query.has_text(json.as_bytes()) {
                self.bytes += message.view().bytes() + json.len();
                let message = query.view.shown_message(message).detached();
                self.messages.push((PastMessage { id: *id, message }, decoded));
            }
        }
        match order {
            Order::NewestFirst => cursor.end = step.next,
            Order::OldestFirst => cursor.start = step.next,
        }
        !step.is_last
    }
}

/// Returns up to `limit` messages. `cursor` comes from the previous page of the same search.
pub async fn search(
    history: &dyn History,
    query: &Query,
    order: Order,
    cursor: Option<SearchCursor>,
    limit: usize,
) -> Result<Page, HistoryError> {
    let _permit = SCANS.acquire().await;
    let longer = query.longer_history(history);
    let history = longer.as_deref().unwrap_or(history);
    let mut cursor = match cursor {
        Some(cursor) => cursor,
        None => {
            let (start, end) = query.range(history).await?;
            SearchCursor { total: end.distance_from(&start), start, end }
        }
    };
    let outside = Arc::new(AtomicU64::new(0));
    let select = selector(query.clone(), Arc::clone(&outside));
    let deadline = Instant::now() + PAGE_TIME;
    let mut page = Page::default();
    loop {
        let step = match order {
            Order::NewestFirst => history.read_back(&cursor.end, Some(&cursor.start), &select),
            Order::OldestFirst => history.read(&cursor.start, Some(&cursor.end), &select),
        };
        let mut step = step.await?;
        step.scanned = step.scanned.saturating_sub(outside.swap(0, Ordering::Relaxed));
        if !page.take(step, &mut cursor, query, order, limit, deadline).await {
            return Ok(page);
        }
        if page.is_full(limit) || Instant::now() >= deadline {
            return Ok(Page { next: Some(cursor), ..page });
        }
    }
}

/// Also counts the messages outside the view.
fn selector(query: Query, outside: Arc<AtomicU64>) -> Selector {
    Arc::new(move |batch, message| {
        query.matches(batch, message).unwrap_or_else(|| {
            outside.fetch_add(1, Ordering::Relaxed);
            false
        })
    })
}

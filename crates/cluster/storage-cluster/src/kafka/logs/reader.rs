//! Implements [`LogReader`]: takes items from a [`Feed`], and does what the [`Cursor`] says.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_services::{Bounds, LogId, LogReader, Read, ReadFrom, RecordNumber, Topic};
use sluice_storage::{BoxFuture, StorageError};
use sluice_telemetry::Throttle;

use super::consumer::{Feed, Fetched};
use super::cursor::{Cursor, Step};
use super::extent::Extents;

const RETRY_DELAY: Duration = Duration::from_millis(500);

static SKIPPED: Throttle = Throttle::per_minute();
static FETCH_ERRORS: Throttle = Throttle::per_minute();

pub(super) struct Reader {
    log: LogId,
    topic: String,
    extents: Arc<Extents>,
    /// An error is final.
    feed: Result<Feed, StorageError>,
    cursor: Cursor,
    /// The step to take once the caller has the records before it.
    step: Step,
    /// Kept here, so that it makes progress even if the caller keeps cancelling its reads.
    locating: Option<BoxFuture<'static, Result<Bounds, StorageError>>>,
    next_number: RecordNumber,
}

impl Reader {
    pub(super) fn new(
        log: LogId,
        topic: String,
        from: ReadFrom,
        extents: Arc<Extents>,
        open: impl FnOnce(RecordNumber) -> Result<Feed, StorageError>,
    ) -> Self {
        let cursor = Cursor::new(from, log.topic == Topic::Payload);
        let feed = open(cursor.fetch_from())
            .map_err(|error| StorageError::Rejected(format!("cannot read topic {topic}: {error}")));
        let next_number = cursor.next_number().unwrap_or_default();
        let step = Step::Continue;
        Self { log, topic, extents, feed, cursor, step, locating: None, next_number }
    }

    async fn read(&mut self) -> Result<Read, StorageError> {
        loop {
            let feed = self.feed.as_mut().map_err(|error| error.clone())?;
            if let Some(locating) = &mut self.locating {
                let bounds = locating.await;
                self.locating = None;
                self.step = bounds.map_or_else(Step::Fail, |bounds| self.cursor.locate(bounds));
            }
            match std::mem::replace(&mut self.step, Step::Continue) {
                Step::Continue | Step::Deliver(_) => {
                    let items = feed.take().await;
                    if let Some(read) = self.advance(items) {
                        return Ok(read);
                    }
                }
                Step::Refetch => feed.seek(self.cursor.fetch_from()),
                Step::Locate => {
                    self.locating = Some(Box::pin(locate(Arc::clone(&self.extents), self.log)));
                }
                Step::Report(read) => {
                    feed.seek(self.cursor.fetch_from());
                    self.next_number = self.cursor.next_number().unwrap_or(self.next_number);
                    return Ok(read);
                }
                Step::Fail(mut error) => {
                    if let StorageError::Damaged(text) | StorageError::Rejected(text) = &mut error {
                        let Self { topic, log, .. } = self;
                        *text = format!("partition {} of topic {topic}: {text}", log.partition);
                    }
                    self.feed = Err(error);
                }
            }
        }
    }

    /// Passes items to the cursor until it asks for another step. The rest will be fetched again.
    fn advance(&mut self, items: Vec<Fetched>) -> Option<Read> {
        let before = self.next_number;
        let mut records = Vec::new();
        for item in items {
            self.log_if_unusual(&item);
            match self.cursor.advance(item) {
                Step::Continue => {}
                Step::Deliver(record) => records.push(record),
                step => {
                    self.step = step;
                    break;
                }
            }
            self.next_number = self.cursor.next_number().unwrap_or(self.next_number);
        }
        (self.next_number != before).then_some(Read::Records(records))
    }

    fn log_if_unusual(&self, item: &Fetched) {
        let Self { topic, log: LogId { partition, .. }, .. } = self;
        if let Fetched::Error(error) = item
            && let Some(suppressed) = FETCH_ERRORS.ready()
        {
            tracing::info!(topic, partition, %error, suppressed, "a fetch from Kafka has failed");
        } else if let Fetched::Record { content: None, number, .. } = item
            && *number >= self.next_number
            && let Some(suppressed) = SKIPPED.ready()
        {
            tracing::warn!(topic, suppressed, "ignoring a record that Sluice did not write");
        }
    }
}

/// Waits through an outage.
async fn locate(extents: Arc<Extents>, log: LogId) -> Result<Bounds, StorageError> {
    loop {
        match Arc::clone(&extents).bounds(log).await {
            Err(StorageError::Unavailable(_)) => tokio::time::sleep(RETRY_DELAY).await,
            answer => return answer,
        }
    }
}

impl LogReader for Reader {
    fn next(&mut self) -> BoxFuture<'_, Result<Read, StorageError>> {
        Box::pin(self.read())
    }

    fn next_number(&self) -> RecordNumber {
        self.next_number
    }

    fn known_end(&self) -> RecordNumber {
        self.feed.as_ref().map_or(self.next_number, Feed::known_end).max(self.next_number)
    }
}

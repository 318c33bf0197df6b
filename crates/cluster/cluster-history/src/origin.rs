//! Where a message was matched.

use sluice_cluster_queues::Source;
use sluice_cluster_routing::{Outline, Router};
use sluice_cluster_services::{LogId, RecordNumber};
use sluice_storage::{HistoryError, LogOffset};

use crate::bookmark::{Bookmark, Bookmarks};
use crate::pages::Accepted;
use crate::scan::{Scans, in_time};

/// A message in its publish partition.
pub(crate) struct Published {
    /// The source of the first message of its batch.
    first: Source,
    index: u32,
    due_at: Option<LogOffset>,
    is_retained: bool,
}

impl Published {
    pub(crate) fn of(Accepted { routed, index, .. }: Accepted<'_>) -> Self {
        let is_retained = routed.batch.view(index).retain;
        Self { first: routed.source, index: index as u32, due_at: routed.due_at, is_retained }
    }
}

pub(crate) struct Origin {
    /// As the copies name it. They are all stored.
    pub(crate) source: Source,
    /// The position of the tables against which the message was matched.
    pub(crate) control: LogOffset,
    /// The last one before the message.
    pub(crate) bookmark: Bookmark,
}

impl Origin {
    pub(crate) async fn find(
        scans: &Scans,
        router: &Router,
        bookmarks: &Bookmarks,
        Published { first, index, due_at, is_retained }: Published,
    ) -> Result<Self, HistoryError> {
        let number = RecordNumber::at(first.position);
        let bookmark = bookmarks.before(first.log.partition, number)?.clone();
        let Some((position, published_at)) = forward(scans, bookmarks, &bookmark, first).await?
        else {
            let control = match due_at {
                Some(due_at) => due_at,
                None => control_at(scans, &bookmark, first.log, first.position).await?,
            };
            let source = Source { index: first.index + index, ..first };
            return Ok(Self { source, control, bookmark });
        };
        let log = LogId::RETAINED;
        in_time(log, router.route_marker(log)).await?;
        let control = match is_retained {
            true => control_at(scans, &bookmark, log, position).await?,
            false => published_at,
        };
        Ok(Self { source: Source { log, position, index, part: 0 }, control, bookmark })
    }
}

/// If the batch took the detour, returns the position and the control position of its forward.
async fn forward(
    scans: &Scans,
    bookmarks: &Bookmarks,
    bookmark: &Bookmark,
    batch: Source,
) -> Result<Option<(LogOffset, LogOffset)>, HistoryError> {
    let routed = bookmarks.iter().find(|it| it.position(batch.log) >= batch.position);
    let end = match routed {
        Some(routed) => routed.retained,
        None => scans.bounds(LogId::RETAINED).await?.end,
    };
    let mut scan = scans.open(LogId::RETAINED, bookmark.retained..end).await;
    while let Some(record) = scan.next().await? {
        let Outline { forwarded, control, .. } = Outline::decode(&record.value)?;
        if let Some(source) = forwarded.filter(|it| it.log == batch.log && *it >= batch) {
            return Ok((source == batch).then_some((record.position, control)));
        }
    }
    Ok(None)
}

/// The control position of a log after one of its records.
async fn control_at(
    scans: &Scans,
    bookmark: &Bookmark,
    log: LogId,
    position: LogOffset,
) -> Result<LogOffset, HistoryError> {
    let checkpoint = bookmark.checkpoints.get(&log);
    let after = |position| RecordNumber::at(position).next();
    let mut scan = scans.open(log, after(bookmark.position(log))..after(position)).await;
    let mut control = checkpoint.map_or(LogOffset::ZERO, |it| it.control_position());
    while let Some(record) = scan.next().await? {
        control = control.max(Outline::decode(&record.value)?.control);
    }
    Ok(control)
}

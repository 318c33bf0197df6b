//! Stores the pages of every node's [`Journal`](sluice_storage::facts::Journal) in one log.

use std::ops::RangeInclusive;

use sluice_cluster_control::Control;
use sluice_cluster_queues::Source;
use sluice_cluster_routing::Router;
use sluice_cluster_services::{LogId, NewRecord, RecordNumber, write};
use sluice_storage::facts::{JournalPage, PageVisitor};
use sluice_storage::{Epoch, HistoryError, LogOffset, Position};

use crate::bookmark::Bookmarks;
use crate::scan::Scans;

/// Allows for the clocks of two nodes, and for a page that is stored late.
const MARGIN_MS: u64 = 60_000;
/// The bits that a record number leaves free.
const INDEX_BITS: u32 = 20;

/// The position of a message in the journal. The copies for one record can reach a node in several
/// pieces, so this includes the index of the message.
pub(crate) fn position_of(source: Source) -> Position {
    let partition = if source.log == LogId::RETAINED { u32::MAX } else { source.log.partition };
    let index = u64::from(source.index).min((1 << INDEX_BITS) - 1);
    let offset = LogOffset::new(RecordNumber::at(source.position).get() << INDEX_BITS | index);
    Position { partition, offset }
}

/// A page that is not stored leaves a hole in the series, which readers notice.
pub(crate) async fn turn_page(control: &Control, router: &Router, is_last: bool) {
    let offered = router.offered().into_iter().map(position_of);
    let reached: Vec<_> = offered.map(|it| Position { offset: it.offset.next(), ..it }).collect();
    let Some(page) = router.journal().turn_page(control.node(), &reached, is_last) else { return };
    let joined = control.peers().members().by_run(control.run()).map(|(_, member)| member.joined);
    let page = JournalPage { first_epoch: Epoch::at(joined.unwrap_or(LogOffset::MAX)), ..page };
    let writer = control.services().logs.writer(LogId::JOURNAL);
    if let Err(error) = write(&*writer, NewRecord::new(page.encode())).await {
        tracing::debug!(?error, "cannot store a page of the journal");
    }
}

pub(crate) async fn read_pages(
    scans: &Scans,
    bookmarks: &Bookmarks,
    period: RangeInclusive<u64>,
    visit: PageVisitor,
) -> Result<(), HistoryError> {
    let bounds = scans.bounds(LogId::JOURNAL).await?;
    let earlier = bookmarks.iter().rfind(|it| it.at_ms + MARGIN_MS < *period.start());
    let later = bookmarks.iter().find(|it| it.at_ms.saturating_sub(MARGIN_MS) > *period.end());
    let start = earlier.map_or(bounds.start, |it| it.journal.max(bounds.start));
    let end = later.map_or(bounds.end, |it| it.journal.min(bounds.end));
    let mut scan = scans.open(LogId::JOURNAL, start..end).await;
    while let Some(record) = scan.next().await? {
        visit(&record.value);
    }
    Ok(())
}

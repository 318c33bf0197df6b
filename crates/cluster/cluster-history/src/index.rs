//! The log of bookmarks. Every node appends to it.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_control::Control;
use sluice_cluster_services::{Layout, LogId, NewRecord, RecordNumber, Topic, write};
use sluice_storage::{HistoryError, LogIncarnation};
use sluice_telemetry::clock;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::bookmark::{Bookmark, Bookmarks};
use crate::scan::Scans;

/// An outdated list only makes a read start earlier than necessary.
const FRESH_FOR: Duration = Duration::from_secs(1);

pub(crate) struct Index {
    control: Control,
    scans: Arc<Scans>,
    loaded: Mutex<Loaded>,
    first_layout: Layout,
}

#[derive(Default)]
struct Loaded {
    era: LogIncarnation,
    bookmarks: Arc<Bookmarks>,
    next: RecordNumber,
    at: Option<Instant>,
}

impl Index {
    pub(crate) fn new(control: &Control, scans: &Arc<Scans>) -> Self {
        Self {
            control: control.clone(),
            scans: Arc::clone(scans),
            loaded: Mutex::default(),
            first_layout: control.past_layouts().first().map_or(control.layout(), |it| it.layout),
        }
    }

    /// The layout with which the history began.
    pub(crate) fn first_layout(&self) -> Layout {
        self.first_layout
    }

    /// The history begins anew when this changes. After a loss, Kafka gives the same numbers to
    /// other records. Release bfd615f7 added publish partitions without noting the past layout.
    pub(crate) fn era(&self) -> LogIncarnation {
        let mut era = self.control.incarnation().get() ^ u64::from(self.first_layout.publish);
        for (log, position) in self.control.losses() {
            if log.topic != Topic::Payload {
                era = era.rotate_left(7).wrapping_add(position.get());
            }
        }
        LogIncarnation::new(era)
    }

    /// Those of the current era. Cancel safe: yes.
    pub(crate) async fn bookmarks(&self) -> Result<Arc<Bookmarks>, HistoryError> {
        let (loaded, era) = (&mut *self.loaded.lock().await, self.era());
        if loaded.era != era || loaded.at.is_none_or(|at| at.elapsed() >= FRESH_FOR) {
            let bounds = self.scans.bounds(LogId::BOOKMARKS).await?;
            if loaded.era != era || loaded.next > bounds.end {
                *loaded = Loaded { era, ..Loaded::default() };
            }
            let bookmarks = Arc::make_mut(&mut loaded.bookmarks);
            bookmarks.forget_below(bounds.start);
            let unread = loaded.next.max(bounds.start)..bounds.end;
            let mut scan = self.scans.open(LogId::BOOKMARKS, unread).await;
            while let Some(record) = scan.next().await? {
                let number = RecordNumber::at(record.position);
                loaded.next = number.next();
                match Bookmark::decode(&record.value) {
                    Ok(bookmark) if bookmark.era == era => {
                        bookmarks.push(number, bookmark.extended_to(self.control.layout()));
                    }
                    Ok(_) => {}
                    Err(error) => tracing::warn!(%error, "skipping a bookmark of the history"),
                }
            }
            loaded.at = bookmarks.oldest().is_ok().then(Instant::now);
        }
        Ok(Arc::clone(&loaded.bookmarks))
    }

    /// A bookmark without a size. It takes the places of a dispatcher's output before those of its input.
    pub(crate) async fn ends(&self) -> Result<Bookmark, HistoryError> {
        let (era, layout) = (self.era(), self.control.layout());
        let newest = |log| (log, self.control.newest_checkpoint(log));
        let checkpoints = layout.worked_logs().map(newest).collect();
        let rulings = self.scans.ends((0..layout.publish).map(LogId::rulings).collect()).await?;
        let ends =
            self.scans.ends(vec![LogId::RETAINED, LogId::ROW_CHANGES, LogId::JOURNAL]).await?;
        let (retained, rows, journal) = (ends[0], ends[1], ends[2]);
        let messages = self.scans.ends(layout.logs(Topic::Publish).collect()).await?;
        let at_ms = clock::wall_ms();
        Ok(Bookmark {
            era,
            at_ms,
            bytes: 0,
            messages,
            rulings,
            retained,
            rows,
            journal,
            checkpoints,
            snapshot: None,
        })
    }

    pub(crate) async fn add(&self, bookmark: Bookmark) -> Result<(), HistoryError> {
        let writer = self.control.services().logs.writer(LogId::BOOKMARKS);
        let written = write(&*writer, NewRecord::new(bookmark.encode())).await;
        written.map_err(|error| HistoryError::Storage(error.into()))?;
        self.expire().await;
        Ok(())
    }

    /// Makes the next call of [`Self::bookmarks`] ask Kafka.
    pub(crate) async fn expire(&self) {
        self.loaded.lock().await.at = None;
    }
}

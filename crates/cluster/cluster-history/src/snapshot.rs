//! The stored form of the messages that were spared from deletion (docs/decisions/036).
//!
//! A bookmark carries a [`SnapshotLink`], which leads to a [`Snapshot`]. That lists the pages of
//! each tenant. A page is a row with the [`Run`]s of one tenant in consecutive records.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_cluster_services::RecordNumber;
use sluice_storage::{HistoryError, decode_row};
use tokio::sync::OnceCell;

use crate::blob::Blob;
use crate::scan::{Place, Scans};

/// From where on all messages are kept.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) since_ms: u64,
    places: BTreeMap<u32, Place>,
}

impl Start {
    pub(crate) fn new(since_ms: u64, places: impl IntoIterator<Item = (u32, Place)>) -> Self {
        Self { since_ms, places: places.into_iter().collect() }
    }

    pub(crate) fn place(&self, partition: u32) -> Place {
        self.places.get(&partition).copied().unwrap_or((RecordNumber::FIRST, 0))
    }

    /// Moves to `other`, wherever that is later.
    pub(crate) fn advance(&mut self, other: &Self) {
        self.since_ms = self.since_ms.max(other.since_ms);
        for (&partition, &place) in &other.places {
            self.places.insert(partition, self.place(partition).max(place));
        }
    }
}

/// Consecutive messages of one batch and tenant.
#[derive(Serialize, Deserialize)]
pub(crate) struct Run {
    /// The latest time of receipt in the partition so far, so runs expire in the order of the log.
    pub(crate) time_ms: u64,
    pub(crate) place: Place,
    pub(crate) batch: Bytes,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredPage {
    pub(crate) partition: u32,
    /// The record after its last run.
    pub(crate) end: RecordNumber,
    /// In [`Snapshot::pages`].
    pub(crate) bytes: Range<usize>,
}

/// One tenant's part of a snapshot.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Part {
    /// After the last message that the tenant has lost.
    pub(crate) start: Start,
    /// In the order of their partitions and records.
    pub(crate) pages: Vec<StoredPage>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    /// For all tenants, including those without a part.
    pub(crate) start: Start,
    /// Where the publish log continues.
    pub(crate) end: Start,
    pub(crate) parts: BTreeMap<String, Part>,
    pub(crate) pages: Blob,
}

impl Snapshot {
    pub(crate) fn start_of(&self, tenant: &str) -> Start {
        let mut start = self.start.clone();
        if let Some(part) = self.parts.get(tenant) {
            start.advance(&part.start);
        }
        start
    }

    /// The records that the tenant's page with `number` covers, and that page unless it is empty.
    pub(crate) fn page_at(
        &self,
        tenant: &str,
        partition: u32,
        number: RecordNumber,
    ) -> (Range<RecordNumber>, Option<&StoredPage>) {
        let all = self.parts.get(tenant).map_or(&[][..], |part| &part.pages);
        let (earlier, later) =
            all.split_at(all.partition_point(|it| (it.partition, it.end) <= (partition, number)));
        let [previous, page] =
            [earlier.last(), later.first()].map(|it| it.filter(|it| it.partition == partition));
        let start = previous.map_or(RecordNumber::FIRST, |it| it.end);
        (start..page.map_or(self.end.place(partition).0, |it| it.end), page)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotLink {
    /// The number of the bookmark at which the snapshot ends. Once that is deleted, the snapshot is
    /// void, because a gap follows it.
    pub(crate) ends_at: RecordNumber,
    stored: Blob,
    #[serde(skip)]
    loaded: OnceCell<Snapshot>,
}

impl SnapshotLink {
    pub(crate) fn new(ends_at: RecordNumber, stored: Blob) -> Self {
        Self { ends_at, stored, loaded: OnceCell::new() }
    }

    pub(crate) async fn load(&self, scans: &Scans) -> Result<&Snapshot, HistoryError> {
        let read = || async {
            let bytes = self.stored.read(scans, 0..self.stored.len).await?;
            Ok(decode_row(&bytes, "history snapshot")?)
        };
        self.loaded.get_or_try_init(read).await
    }
}

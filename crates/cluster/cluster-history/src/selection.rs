//! Chooses the messages for a snapshot: the tenant with the most loses its oldest first.

use std::collections::BTreeMap;
use std::sync::Arc;

use sluice_storage::{Batch, StorageError, decode_row, encode_row};

use crate::scan::Place;
use crate::snapshot::{Part, Run, Snapshot, Start, StoredPage};

/// A page ends with the record in which it reaches this size.
const PAGE_BYTES: usize = 256 << 10;

pub(crate) struct Selection {
    /// For the memory of all runs.
    room: usize,
    bytes: usize,
    start: Start,
    tenants: BTreeMap<String, Chosen>,
}

#[derive(Default)]
struct Chosen {
    start: Start,
    /// By [`Run::time_ms`], partition and place.
    runs: BTreeMap<(u64, u32, Place), Arc<Batch>>,
    bytes: usize,
}

impl Chosen {
    fn shrink(&mut self, max_bytes: usize, oldest_ms: u64) {
        while let Some(oldest) = self.runs.first_entry()
            && (self.bytes > max_bytes || oldest.key().0 < oldest_ms)
        {
            let ((time_ms, partition, (number, index)), batch) = oldest.remove_entry();
            self.bytes -= batch.memory();
            let after = (number, index + batch.len() as u32);
            self.start.advance(&Start::new(time_ms + 1, [(partition, after)]));
        }
    }
}

impl Selection {
    pub(crate) fn new(room: usize, start: Start) -> Self {
        Self { room, bytes: 0, start, tenants: BTreeMap::new() }
    }

    /// Begins with the messages of a snapshot, whose pages are in `pages`.
    pub(crate) fn after(
        room: usize,
        snapshot: &Snapshot,
        pages: &[u8],
    ) -> Result<Self, StorageError> {
        let mut selection = Self::new(room, snapshot.start.clone());
        for (tenant, part) in &snapshot.parts {
            let chosen = Chosen { start: part.start.clone(), ..Chosen::default() };
            selection.tenants.insert(tenant.clone(), chosen);
            for page in &part.pages {
                for run in decode_row::<Vec<Run>>(&pages[page.bytes.clone()], "spared messages")? {
                    let batch = Arc::new(Batch::parse(run.batch)?);
                    selection.add(tenant, (run.time_ms, page.partition, run.place), batch);
                }
            }
        }
        Ok(selection)
    }

    /// The runs of a partition must come in their order.
    pub(crate) fn add(&mut self, tenant: &str, at: (u64, u32, Place), batch: Arc<Batch>) {
        let chosen = self.tenants.entry(tenant.to_owned()).or_default();
        chosen.bytes += batch.memory();
        self.bytes += batch.memory();
        chosen.runs.insert(at, batch);
        if self.bytes > self.room + self.room / 8 {
            self.shrink(0);
        }
    }

    /// The most that each tenant can keep, so that all fit into the room.
    fn level(&self) -> usize {
        let mut sizes = Vec::from_iter(self.tenants.values().map(|it| it.bytes));
        sizes.sort_unstable();
        let mut left = self.room;
        for (smaller, size) in sizes.iter().enumerate() {
            let share = left / (sizes.len() - smaller);
            if *size > share {
                return share;
            }
            left -= size;
        }
        self.room
    }

    fn shrink(&mut self, oldest_ms: u64) {
        let level = self.level();
        self.tenants.values_mut().for_each(|chosen| chosen.shrink(level, oldest_ms));
        self.bytes = self.tenants.values().map(|it| it.bytes).sum();
    }

    /// Returns the fields of a [`Snapshot`]: its start, its parts, and their pages.
    pub(crate) fn finish(mut self, oldest_ms: u64) -> (Start, BTreeMap<String, Part>, Vec<u8>) {
        self.shrink(oldest_ms);
        let (mut parts, mut bytes) = (BTreeMap::new(), Vec::new());
        for (tenant, Chosen { start, runs, .. }) in self.tenants {
            if runs.is_empty() && start.since_ms <= oldest_ms {
                // All messages before its start are too old for the other tenants too.
                self.start.advance(&start);
            } else {
                parts.insert(tenant, Part { start, pages: paginate(runs, &mut bytes) });
            }
        }
        (self.start, parts, bytes)
    }
}

fn paginate(runs: BTreeMap<(u64, u32, Place), Arc<Batch>>, bytes: &mut Vec<u8>) -> Vec<StoredPage> {
    let mut runs = Vec::from_iter(runs);
    runs.sort_unstable_by_key(|((_, partition, place), _)| (*partition, *place));
    let (mut pages, mut page, mut size) = (Vec::new(), Vec::new(), 0);
    let mut runs = runs.into_iter().peekable();
    while let Some(((time_ms, partition, place), batch)) = runs.next() {
        size += batch.memory();
        page.push(Run { time_ms, place, batch: batch.body().clone() });
        let continues = runs.peek().is_some_and(|((_, next_partition, next), _)| {
            *next_partition == partition && (size < PAGE_BYTES || next.0 == place.0)
        });
        if !continues {
            let start = bytes.len();
            bytes.extend_from_slice(&encode_row(&std::mem::take(&mut page)));
            pages.push(StoredPage { partition, end: place.0.next(), bytes: start..bytes.len() });
            size = 0;
        }
    }
    pages
}

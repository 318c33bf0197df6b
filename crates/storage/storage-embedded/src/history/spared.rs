//! The *spared* messages: those that a tenant keeps after their block has left the history. This
//! module does the bookkeeping, and `sparing` moves the messages.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use sluice_storage::give_way::level;
use sluice_storage::{LogOffset, StorageError, decode_row, encode_row};
use sluice_storage_io::{Database, WriteBatch};

use super::notes::{self, ALL_BLOCKS, Kind, SPACE};

/// A tenant has all its messages from this offset and this time on.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) offset: LogOffset,
    pub(crate) since_ms: u64,
}

/// The messages of one tenant in one block.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) block: u64,
    /// The end of the tenant's previous part, or else its start.
    pub(crate) start: Start,
    pub(crate) end: LogOffset,
    pub(crate) newest_ms: u64,
    pub(crate) bytes: u64,
}

impl Part {
    pub(crate) fn key(&self, kind: Kind, tenant: &str) -> Vec<u8> {
        let mut hash = [0; 8];
        hash.copy_from_slice(&Sha256::digest(tenant)[..8]);
        notes::key(kind, self.block, u64::from_be_bytes(hash))
    }

    fn following(&self) -> Start {
        Start { offset: self.end, since_ms: self.start.since_ms.max(self.newest_ms + 1) }
    }
}

#[derive(Debug)]
struct Shelf {
    /// Oldest first.
    parts: VecDeque<Part>,
    bytes: u64,
    /// The start of the next part.
    next: Start,
}

#[derive(Debug, Default)]
pub(crate) struct Spared {
    shelves: BTreeMap<String, Shelf>,
    /// The start of a tenant without a shelf.
    start: Start,
    /// The blocks below this offset were offered to their tenants.
    end: LogOffset,
    bytes: u64,
    /// The keys to delete.
    garbage: Vec<Vec<u8>>,
}

impl Spared {
    /// `log` is the start of the index.
    pub(crate) fn load(database: &dyn Database, log: Start) -> Result<Self, StorageError> {
        let end = database.get(SPACE, &end_key())?;
        let end = end.map(|end| decode_row::<Start>(&end, "history")).transpose()?.unwrap_or(log);
        let mut spared = Self { start: end, end: end.offset, ..Self::default() };
        notes::scan(database, Kind::SparedPart, ALL_BLOCKS, &mut |record| {
            notes::take(record).map(|(tenant, part): (&str, Part)| spared.push(tenant, part))
        })?;
        spared.follow(log);
        Ok(spared)
    }

    pub(crate) fn end(&self) -> LogOffset {
        self.end
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn tenants(&self) -> impl Iterator<Item = &str> {
        self.shelves.iter().filter(|(_, it)| it.bytes > 0).map(|(tenant, _)| tenant.as_str())
    }

    pub(crate) fn start_of(&self, tenant: &str) -> Start {
        let start = |shelf: &Shelf| shelf.parts.front().map_or(shelf.next, |part| part.start);
        self.shelves.get(tenant).map_or(self.start, start)
    }

    /// The offsets around `offset` that have at most one part of the tenant, and this part. `None`
    /// if some of its messages there are deleted.
    pub(crate) fn at(
        &self,
        tenant: &str,
        offset: LogOffset,
    ) -> Option<(Range<LogOffset>, Option<Part>)> {
        let shelf = self.shelves.get(tenant);
        let part = shelf.and_then(|it| it.parts.get(it.parts.partition_point(|p| p.end <= offset)));
        let offsets = match part {
            Some(part) => part.start.offset..part.end,
            None => shelf.map_or(self.start, |shelf| shelf.next).offset..self.end,
        };
        offsets.contains(&offset).then(|| (offsets, part.copied()))
    }

    pub(crate) fn first_since(&self, tenant: &str, time_ms: u64) -> Option<Part> {
        self.shelves.get(tenant)?.parts.iter().find(|part| part.newest_ms >= time_ms).copied()
    }

    // === changes ===

    /// Starts again if blocks have left the history without being offered, because the spared
    /// messages would then be followed by a gap.
    pub(crate) fn follow(&mut self, log: Start) {
        if self.end < log.offset {
            self.clear(log);
        }
    }

    pub(crate) fn clear(&mut self, log: Start) {
        self.remove_while(|_, _, _| true);
        (self.shelves, self.start, self.end) = (BTreeMap::new(), log, log.offset);
    }

    /// Returns an empty part for the tenant's messages in the next block.
    pub(crate) fn next_part(&self, tenant: &str, block: u64, end: Start) -> Part {
        let start = self.shelves.get(tenant).map_or(self.start, |shelf| shelf.next);
        Part { block, start, end: end.offset, newest_ms: end.since_ms.saturating_sub(1), bytes: 0 }
    }

    pub(crate) fn add(
        &mut self,
        tenant: &str,
        part: Part,
        record: Vec<u8>,
        batch: &mut WriteBatch,
    ) {
        batch.put(SPACE, part.key(Kind::SparedPart, tenant), encode_row(&(tenant, part)).into());
        batch.put(SPACE, part.key(Kind::SparedMessages, tenant), record);
        self.push(tenant, part);
    }

    fn push(&mut self, tenant: &str, part: Part) {
        let empty = Shelf { parts: VecDeque::new(), bytes: 0, next: part.start };
        let shelf = self.shelves.entry(tenant.to_owned()).or_insert(empty);
        shelf.parts.push_back(part);
        shelf.bytes += part.bytes;
        shelf.next = part.following();
        self.bytes += part.bytes;
    }

    /// The tenant loses its messages below `end`.
    pub(crate) fn skip(&mut self, tenant: &str, end: Start) {
        let empty = Shelf { parts: VecDeque::new(), bytes: 0, next: end };
        if let Some(old) = self.shelves.insert(tenant.to_owned(), empty) {
            self.bytes -= old.bytes;
            self.garbage.extend(old.parts.iter().flat_map(|part| keys(part, tenant)));
        }
    }

    /// Ends a block. All changes so far must be stored atomically.
    pub(crate) fn advance(&mut self, end: Start, batch: &mut WriteBatch) {
        self.end = end.offset;
        batch.put(SPACE, end_key(), encode_row(&end).into());
        self.delete_garbage(batch);
    }

    pub(crate) fn delete_garbage(&mut self, batch: &mut WriteBatch) {
        self.garbage.drain(..).for_each(|key| batch.delete(SPACE, key));
    }

    /// Removes the oldest parts, until each tenant has at most `room_of` and all have at most
    /// `max_bytes`.
    pub(crate) fn limit(&mut self, room_of: impl Fn(&str) -> u64, max_bytes: u64, oldest_ms: u64) {
        self.remove_while(|tenant, part, bytes| {
            part.newest_ms < oldest_ms || bytes > room_of(tenant)
        });
        let level = level(self.shelves.values().map(|shelf| shelf.bytes), max_bytes);
        self.remove_while(|_, _, bytes| bytes > level);
        // This forgets deleted tenants.
        self.shelves.retain(|_, shelf| {
            let is_outdated = shelf.parts.is_empty() && shelf.next.since_ms < oldest_ms;
            if is_outdated && shelf.next.offset > self.start.offset {
                self.start = shelf.next;
            }
            !is_outdated
        });
    }

    /// `is_surplus` gets a tenant, its oldest part, and the size of all its parts.
    fn remove_while(&mut self, is_surplus: impl Fn(&str, &Part, u64) -> bool) {
        for (tenant, shelf) in &mut self.shelves {
            while let Some(&part) = shelf.parts.front()
                && is_surplus(tenant, &part, shelf.bytes)
            {
                shelf.parts.pop_front();
                shelf.bytes -= part.bytes;
                self.bytes -= part.bytes;
                self.garbage.extend(keys(&part, tenant));
            }
        }
    }
}

fn keys(part: &Part, tenant: &str) -> [Vec<u8>; 2] {
    [Kind::SparedPart, Kind::SparedMessages].map(|kind| part.key(kind, tenant))
}

fn end_key() -> Vec<u8> {
    notes::key(Kind::SparedEnd, 0, 0)
}

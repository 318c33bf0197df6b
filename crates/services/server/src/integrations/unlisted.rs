//! The *unlisted* dead letters, of which only the place in the integration's queue is stored
//! (docs/decisions/055).
//!
//! Each row holds a *chunk* of places. Its key is `unlisted-letters/1/<integration ID>/<chunk>`, and
//! later chunks have higher numbers. A chunk never grows, so two nodes that change it at once cannot
//! lose a place. The rows are in the settings table, where release 0.3.0 ignores them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{Position, Row, StorageError, Table, TableObserver, decode_row, encode_row};
use sluice_telemetry::clock;

use super::letter::DeadLetter;

/// The number is the version of the format.
const KEY_PREFIX: &str = "unlisted-letters/1/";

/// Identifies a message in a queue. The time is needed because a restore reuses sequence numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) seq: u64,
    pub(super) received_ms: u64,
}

impl Place {
    pub(super) fn of(letter: &DeadLetter) -> Self {
        Self { seq: letter.queue_seq(), received_ms: letter.message.batch().received_at_ms() }
    }
}

/// The places stay encoded, so that each needs only a few bytes.
#[derive(Clone)]
struct Chunk {
    count: usize,
    first_seq: u64,
    last_seq: u64,
    value: Bytes,
}

/// The unlisted dead letters of all integrations. It must observe the settings table.
#[derive(Default)]
pub struct UnlistedLetters(Mutex<BTreeMap<String, BTreeMap<u64, Chunk>>>);

/// Stores each place as its difference from the previous one. `places` must be sorted.
pub(super) fn chunk_row(id: &str, chunk: u64, places: &[Place]) -> Row {
    let mut previous = Place::default();
    let steps = Vec::from_iter(places.iter().map(|place| {
        let before = std::mem::replace(&mut previous, *place);
        (place.seq - before.seq, place.received_ms.wrapping_sub(before.received_ms).cast_signed())
    }));
    let value = (!steps.is_empty()).then(|| encode_row(&steps));
    Row { table: Table::Settings, key: format!("{KEY_PREFIX}{id}/{chunk}").into(), value }
}

fn decode(value: &[u8]) -> Result<Vec<Place>, StorageError> {
    let steps: Vec<(u64, i64)> = decode_row(value, "unlisted dead letters")?;
    let mut place = Place::default();
    let places = steps.into_iter().map(|(seqs, ms)| {
        place.seq = place.seq.wrapping_add(seqs);
        place.received_ms = place.received_ms.wrapping_add_signed(ms);
        place
    });
    Ok(places.collect())
}

impl Chunk {
    fn parse(value: &[u8]) -> Result<Self, StorageError> {
        let places = decode(value)?;
        let [first_seq, last_seq] =
            [places.first(), places.last()].map(|place| place.map_or(0, |place| place.seq));
        Ok(Self { count: places.len(), first_seq, last_seq, value: Bytes::copy_from_slice(value) })
    }

    fn places(&self) -> Vec<Place> {
        decode(&self.value).expect("the chunk was decoded before")
    }
}

impl UnlistedLetters {
    pub(super) fn ids(&self) -> Vec<String> {
        self.0.lock().keys().cloned().collect()
    }

    pub(super) fn count(&self, id: &str) -> usize {
        self.0.lock().get(id).map_or(0, |chunks| chunks.values().map(|chunk| chunk.count).sum())
    }

    /// The numbers of an integration's chunks, oldest first.
    pub(super) fn chunks(&self, id: &str) -> Vec<u64> {
        self.0.lock().get(id).map_or_else(Vec::new, |chunks| chunks.keys().copied().collect())
    }

    /// The places of a chunk, in the order of the queue.
    pub(super) fn places(&self, id: &str, chunk: u64) -> Vec<Place> {
        let chunk = self.0.lock().get(id).and_then(|chunks| chunks.get(&chunk).cloned());
        chunk.map_or_else(Vec::new, |chunk| chunk.places())
    }

    /// The places that have one of these sequence numbers.
    pub(super) fn find(&self, id: &str, seqs: &BTreeSet<u64>) -> BTreeSet<Place> {
        let all = self.0.lock();
        let chunks = all.get(id).into_iter().flat_map(BTreeMap::values);
        let chunks = chunks.filter(|it| seqs.range(it.first_seq..=it.last_seq).next().is_some());
        chunks.flat_map(Chunk::places).filter(|place| seqs.contains(&place.seq)).collect()
    }

    /// The row of a new chunk with the places of these letters.
    pub(super) fn new_row(&self, id: &str, letters: &[&DeadLetter]) -> Row {
        let mut places = Vec::from_iter(letters.iter().map(|letter| Place::of(letter)));
        places.sort();
        // The clock keeps a new chunk from getting the number of a deleted one.
        let last = self.chunks(id).into_iter().fold(clock::wall_ms(), u64::max);
        chunk_row(id, last + 1, &places)
    }

    /// The rows that remove all places whose sequence number is outside `kept`, and the number of
    /// these places.
    pub(super) fn trimming_rows(&self, id: &str, kept: Range<u64>) -> (Vec<Row>, usize) {
        let chunks = self.0.lock().get(id).cloned().unwrap_or_default();
        let (mut rows, mut removed) = (Vec::new(), 0);
        for (number, chunk) in chunks {
            if kept.contains(&chunk.first_seq) && kept.contains(&chunk.last_seq) {
                continue;
            }
            let overlaps = chunk.first_seq < kept.end && kept.start <= chunk.last_seq;
            let mut places = if overlaps { chunk.places() } else { Vec::new() };
            places.retain(|place| kept.contains(&place.seq));
            removed += chunk.count - places.len();
            rows.push(chunk_row(id, number, &places));
        }
        (rows, removed)
    }

    fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        let invalid = || StorageError::Damaged("invalid key of unlisted dead letters".into());
        let key = std::str::from_utf8(key).map_err(|_| invalid())?;
        let (id, number) = key.split_once('/').ok_or_else(invalid)?;
        let number: u64 = number.parse().map_err(|_| invalid())?;
        let chunk = value.map(Chunk::parse).transpose()?;
        let mut all = self.0.lock();
        let chunks = all.entry(id.to_owned()).or_default();
        match chunk {
            Some(chunk) => drop(chunks.insert(number, chunk)),
            None => drop(chunks.remove(&number)),
        }
        if chunks.is_empty() {
            all.remove(id);
        }
        Ok(())
    }
}

impl TableObserver for UnlistedLetters {
    fn apply(&self, _: Position, row: &Row) {
        if let Some(key) = row.key.strip_prefix(KEY_PREFIX.as_bytes())
            && let Err(error) = self.set(key, row.value.as_deref())
        {
            tracing::error!(%error, "skipping a setting that cannot be decoded");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INT-3, INV-5: the times of a queue need not ascend.
    #[test]
    fn places_are_small_and_can_be_trimmed_at_both_ends() {
        let place = |n: u64| Place { seq: (1 << 40) + 3 * n, received_ms: (1 << 41) - n % 2 };
        let places = Vec::from_iter((0..3000).map(place));
        let unlisted = UnlistedLetters::default();
        for (number, part) in (8..).zip(places.chunks(1000)) {
            let row = chunk_row("id", number, part);
            assert!(row.value.as_ref().unwrap().len() < 2100);
            unlisted.apply(Position::default(), &row);
        }
        assert_eq!((unlisted.chunks("id"), unlisted.count("id")), (vec![8, 9, 10], 3000));
        assert!(unlisted.trimming_rows("id", 0..u64::MAX).0.is_empty());
        let (rows, removed) = unlisted.trimming_rows("id", place(1500).seq..place(2001).seq);
        rows.iter().for_each(|row| unlisted.apply(Position::default(), row));
        assert_eq!((removed, unlisted.chunks("id")), (2499, vec![9, 10]));
        assert_eq!(unlisted.places("id", 9), places[1500..2000]);
        assert_eq!(unlisted.places("id", 10), [place(2000)]);
    }
}

//! Keeps one tenant from erasing the history of the others (docs/decisions/036). Before the size
//! limit removes a block, this copies the messages of the tenants that have less than an equal share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use sluice_storage::give_way::OUTSIDE;
use sluice_storage::{
    Batch, BatchBuilder, HistoryError, HistoryPolicy, LogOffset, MessageKind, StorageError,
    TenantStorage, encode_row,
};
use sluice_storage_io::{Database, WriteBatch};

use super::index::Index;
use super::notes::{self, Kind, SPACE};
use super::recorder::Recorder;
use super::spared::{Part, Spared, Start};
use crate::wal::{FrameKind, Wal};

/// A checkpoint offers at most this many blocks to their tenants.
const MAX_OFFERED_BLOCKS: usize = 512;
/// A checkpoint measures this many new blocks, and [`MEASURED_PER_OFFER`] for each that it offers.
const MEASURED_BLOCKS: usize = 32;
const MEASURED_PER_OFFER: usize = 2;
/// Measuring pauses while it has this many sizes in memory.
const MAX_SIZES: usize = 250_000;
/// A part counts as at least this much more than its messages, and as a millionth of the size limit,
/// because it is in memory.
const PART_BYTES: u64 = 256;
/// A message counts as its topic, properties and payload plus this many bytes.
const MESSAGE_BYTES: u64 = 32;

/// By tenant.
type Sizes = BTreeMap<String, u64>;
/// The offset of a frame, and some of its messages with their indices in it.
pub(crate) type SparedFrame = (LogOffset, Vec<u32>, Arc<Batch>);

#[derive(Debug)]
pub(crate) struct Sparing {
    recorder: Arc<Recorder>,
    database: Arc<dyn Database>,
    pub(crate) tenants: Arc<TenantStorage>,
    state: Mutex<State>,
    /// Locked for writing while `state` is ahead of the database.
    stored: RwLock<()>,
}

#[derive(Debug, Default)]
struct State {
    /// That of the index.
    generation: u64,
    spared: Spared,
    /// The oldest blocks of the index, each with its end.
    measured: VecDeque<(LogOffset, Sizes)>,
    /// The sum of `measured`, and its number of sizes.
    in_log: Sizes,
    size_count: usize,
    /// An equal share of the size limit. `None` until the limit has been applied.
    share: Option<u64>,
}

impl State {
    fn room_of(in_log: &Sizes, share: Option<u64>, tenant: &str) -> u64 {
        share.unwrap_or(u64::MAX).saturating_sub(in_log.get(tenant).copied().unwrap_or(0))
    }

    fn has_room(&self, tenant: &str) -> bool {
        Self::room_of(&self.in_log, self.share, tenant) > 0
    }

    fn add_measured(&mut self, end: LogOffset, sizes: Sizes) {
        for (tenant, bytes) in &sizes {
            *self.in_log.entry(tenant.clone()).or_default() += bytes;
        }
        self.size_count += sizes.len();
        self.measured.push_back((end, sizes));
    }

    /// Forgets the blocks below `offset`, and returns the tenants of the last one.
    fn forget_measured(&mut self, offset: LogOffset) -> Option<Sizes> {
        let mut last = None;
        while self.measured.front().is_some_and(|(end, _)| *end <= offset) {
            let (_, sizes) = self.measured.pop_front()?;
            for (tenant, bytes) in &sizes {
                let left = self.in_log.remove(tenant).unwrap_or(0).saturating_sub(*bytes);
                self.in_log.extend((left > 0).then(|| (tenant.clone(), left)));
            }
            self.size_count -= sizes.len();
            last = Some(sizes);
        }
        last
    }

    /// The log keeps at least a quarter, because only its messages can be explained.
    fn limit(&mut self, stored: &HistoryPolicy) {
        let only_spared = self.spared.tenants().filter(|it| !self.in_log.contains_key(*it));
        let tenants = (self.in_log.len() + only_spared.count()).max(2);
        self.share = Some(stored.max_bytes / tenants as u64);
        let room_of = |tenant: &str| Self::room_of(&self.in_log, self.share, tenant);
        self.spared.limit(room_of, stored.max_bytes / 4 * 3, stored.oldest_ms(stored.now_ms()));
    }
}

fn start_of(index: &Index) -> Start {
    Start { offset: index.start(), since_ms: index.header().since_ms }
}

impl Sparing {
    pub(crate) fn load(
        recorder: &Arc<Recorder>,
        database: &Arc<dyn Database>,
        tenants: &Arc<TenantStorage>,
    ) -> Self {
        let loaded = recorder.read(start_of).ok().map(|log| Spared::load(&**database, log));
        let spared = loaded.transpose().unwrap_or_else(|error| {
            tracing::warn!(%error, "discarding the older message history of tenants");
            None
        });
        let (generation, spared) = (recorder.generation(), spared.unwrap_or_default());
        Self {
            recorder: Arc::clone(recorder),
            database: Arc::clone(database),
            tenants: Arc::clone(tenants),
            state: Mutex::new(State { generation, spared, ..State::default() }),
            stored: RwLock::default(),
        }
    }

    /// Returns `None` if the spared messages do not lead up to the index.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Spared) -> T) -> Option<T> {
        let (generation, start) = (self.recorder.generation(), self.recorder.read(Index::start));
        let state = self.state.lock();
        let is_valid = state.generation == generation && state.spared.end() >= start.ok()?;
        is_valid.then(|| read(&state.spared))
    }

    /// Where the reads of a tenant begin. `None` if the oldest blocks are about to lose its
    /// messages, so that its reads need the usual head start.
    pub(crate) fn start_of(&self, tenant: &str) -> Option<Start> {
        let has_room = self.state.lock().has_room(tenant);
        self.read(|spared| spared.start_of(tenant)).filter(|_| has_room)
    }

    /// Reads the tenant's part at `offset`. `None` if this offset is still in the index.
    pub(crate) fn frames_at(
        &self,
        tenant: &str,
        offset: LogOffset,
    ) -> Result<Option<Vec<SparedFrame>>, HistoryError> {
        let _stored = self.stored.read();
        let find = |spared: &Spared| (offset < spared.end()).then(|| spared.at(tenant, offset));
        let Some(found) = self.read(find).flatten() else { return Ok(None) };
        let (_, Some(part)) = found.ok_or(HistoryError::Gone)? else { return Ok(Some(Vec::new())) };
        let record = self.database.get(SPACE, &part.key(Kind::SparedMessages, tenant))?;
        let record = record.ok_or(HistoryError::Gone)?;
        let (mut rest, mut frames) = (&record[..], Vec::new());
        while !rest.is_empty() {
            let (offset, indices, body): (_, _, &[u8]) = notes::take(&mut rest)?;
            frames.push((offset, indices, Arc::new(Batch::parse(Bytes::copy_from_slice(body))?)));
        }
        Ok(Some(frames))
    }

    /// Applies the limits to the index and to the spared messages. The database must have no notes
    /// of an earlier generation.
    pub(crate) fn apply_limits(&self, wal: &Wal, policy: &HistoryPolicy) {
        let stored = policy.with_margin();
        let now_ms = stored.now_ms();
        self.follow_index();
        let has_spared = self.state.lock().spared.bytes() > 0;
        let result = if self.tenants.has_tenants() && stored.max_bytes > 0 {
            // A block can be too old although the spared messages before it are not, because copies
            // of retained messages keep their time. It must then be offered, to leave no gap.
            let oldest_ms = if has_spared { 0 } else { stored.oldest_ms(now_ms) };
            self.recorder.update(|index| index.trim(LogOffset::ZERO, oldest_ms, u64::MAX));
            self.follow_index();
            self.offer_blocks(wal, policy)
        } else if has_spared && !self.tenants.knows_tenants() && stored.max_bytes > 0 {
            // The node is starting.
            Ok(())
        } else {
            self.recorder.update(|index| index.apply_limits(policy, now_ms));
            self.follow_index();
            self.change(|state, _| state.limit(&stored))
        };
        if let Err(HistoryError::Storage(error)) = result {
            tracing::warn!(%error, "discarding the older message history of tenants");
            self.recorder.update(|index| index.apply_limits(policy, now_ms));
            if let Ok(log) = self.recorder.read(start_of) {
                let state = &mut *self.state.lock();
                state.spared.clear(log);
                state.forget_measured(LogOffset::MAX);
            }
        }
    }

    fn follow_index(&self) {
        let (generation, log) = (self.recorder.generation(), self.recorder.read(start_of));
        let (state, Ok(log)) = (&mut *self.state.lock(), log) else { return };
        if state.generation != generation {
            *state = State { generation, ..State::default() };
            state.spared.clear(log);
        }
        state.spared.follow(log);
        state.forget_measured(log.offset);
    }

    fn change(&self, change: impl FnOnce(&mut State, &mut WriteBatch)) -> Result<(), HistoryError> {
        let (_stored, mut batch) = (self.stored.write(), WriteBatch::default());
        {
            let state = &mut *self.state.lock();
            change(state, &mut batch);
            state.spared.delete_garbage(&mut batch);
        }
        if !batch.is_empty() {
            self.database.commit(batch)?;
        }
        Ok(())
    }

    fn offer_blocks(&self, wal: &Wal, policy: &HistoryPolicy) -> Result<(), HistoryError> {
        let stored = policy.with_margin();
        let spared_bytes = || self.state.lock().spared.bytes();
        if self.recorder.read(Index::bytes)? + spared_bytes() > policy.max_bytes {
            self.measure(wal, MEASURED_BLOCKS)?;
        }
        self.change(|state, _| state.limit(&stored))?;
        for _ in 0..MAX_OFFERED_BLOCKS {
            let max_bytes = stored.max_bytes.saturating_sub(spared_bytes());
            let oldest = self.recorder.read(|index| {
                let mut blocks = index.blocks_from(LogOffset::ZERO);
                let (number, offsets, block) = blocks.next()?;
                let is_too_old =
                    block.newest_ms < stored.oldest_ms(stored.now_ms()) && blocks.next().is_some();
                let since_ms = index.header().since_ms.max(block.newest_ms.saturating_add(1));
                (is_too_old || index.is_nearly_over(max_bytes))
                    .then_some((number, offsets, since_ms))
            })?;
            // Until a block is routed, its duplicates are unknown, and the log keeps it anyway.
            let oldest = oldest.filter(|(_, offsets, _)| offsets.end <= self.recorder.routed());
            let Some((number, offsets, since_ms)) = oldest else { break };
            self.measure(wal, MEASURED_PER_OFFER)?;
            if offsets.end > self.state.lock().spared.end() {
                self.offer(wal, &stored, number, offsets, since_ms)?;
            }
            self.recorder.update(|index| index.remove_block(number));
        }
        let visible = policy.max_bytes.saturating_sub(spared_bytes() / 9 * 8);
        self.recorder.update(|index| index.set_max_visible_bytes(visible));
        self.change(|state, _| state.limit(&stored))
    }

    /// Measures further blocks, except for the newest, which can still grow.
    fn measure(&self, wal: &Wal, blocks: usize) -> Result<(), HistoryError> {
        for _ in 0..blocks {
            let (from, size_count) = {
                let state = self.state.lock();
                (state.measured.back().map_or(state.spared.end(), |last| last.0), state.size_count)
            };
            let next = self.recorder.read(|index| {
                let mut blocks = index.blocks_from(from).map(|(_, offsets, _)| offsets);
                blocks.find(|at| at.end > from).filter(|_| blocks.next().is_some())
            })?;
            let Some(offsets) = next.filter(|_| size_count < MAX_SIZES) else { break };
            let sizes = self.sizes(wal, offsets.clone())?;
            self.state.lock().add_measured(offsets.end, sizes);
        }
        Ok(())
    }

    fn sizes(&self, wal: &Wal, offsets: Range<LogOffset>) -> Result<Sizes, HistoryError> {
        let mut sizes = Sizes::new();
        self.visit(wal, offsets, |tenant, _, batch, indices| {
            let bytes = |index: &u32| batch.message_bytes(*index as usize) as u64 + MESSAGE_BYTES;
            *sizes.entry(tenant.to_owned()).or_default() += indices.iter().map(bytes).sum::<u64>();
        })?;
        Ok(sizes)
    }

    /// Visits the messages of a block, once for each frame and tenant.
    fn visit(
        &self,
        wal: &Wal,
        offsets: Range<LogOffset>,
        mut visit: impl FnMut(&str, LogOffset, &Batch, Vec<u32>),
    ) -> Result<(), HistoryError> {
        let duplicates = self.recorder.read(|index| index.duplicates_in(&offsets))?;
        let scanned = wal.scan_past(offsets.clone(), &mut |offset, kind, _, body| {
            if kind != FrameKind::Publishes {
                return Ok::<_, StorageError>(true);
            }
            let batch = Batch::parse(body)?;
            let mut by_tenant: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
            for (index, view) in (0..).zip(batch.views()) {
                if view.kind != MessageKind::Release && !duplicates.contains(&(offset, index)) {
                    let tenant = self.tenants.tenant_of_topics(view.topic).unwrap_or(OUTSIDE);
                    by_tenant.entry(tenant).or_default().push(index);
                }
            }
            by_tenant.into_iter().for_each(|(tenant, at)| visit(tenant, offset, &batch, at));
            Ok(true)
        });
        if let Err(StorageError::Damaged(_)) = scanned {
            self.recorder.update(|index| index.trim(offsets.end, 0, u64::MAX));
        }
        Ok(scanned.map(drop)?)
    }

    /// Copies the messages of the oldest block whose tenants have room for them.
    fn offer(
        &self,
        wal: &Wal,
        stored: &HistoryPolicy,
        block: u64,
        offsets: Range<LogOffset>,
        since_ms: u64,
    ) -> Result<(), HistoryError> {
        let measured = self.state.lock().forget_measured(offsets.end);
        let tenants = measured.map_or_else(|| self.sizes(wal, offsets.clone()), Ok)?;
        let is_recent = since_ms > stored.oldest_ms(stored.now_ms());
        let (with_room, without): (BTreeSet<_>, BTreeSet<_>) = {
            let state = self.state.lock();
            tenants.into_keys().partition(|tenant| is_recent && state.has_room(tenant))
        };
        let mut records: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        if !with_room.is_empty() {
            self.visit(wal, offsets.clone(), |tenant, offset, batch, indices| {
                if !without.contains(tenant) {
                    let publisher = Arc::clone(batch.publisher());
                    let mut copy = BatchBuilder::new(publisher, batch.received_at_ms());
                    indices.iter().for_each(|index| copy.push(&batch.view(*index as usize)));
                    let frame = encode_row(&(offset, indices, &copy.finish().body()[..]));
                    records.entry(tenant.to_owned()).or_default().extend_from_slice(&frame);
                }
            })?;
        }
        let end = Start { offset: offsets.end, since_ms };
        self.change(|state, batch| {
            without.iter().for_each(|tenant| state.spared.skip(tenant, end));
            for (tenant, record) in records {
                let bytes = (record.len() as u64 + PART_BYTES).max(stored.max_bytes >> 20);
                let part = Part { bytes, ..state.spared.next_part(&tenant, block, end) };
                state.spared.add(&tenant, part, record, batch);
            }
            state.spared.advance(end, batch);
            if state.spared.bytes() > stored.max_bytes / 4 * 3 {
                state.limit(stored);
            }
        })
    }
}

//! An in-memory disk that can fail and lose power. It is deterministic.
//!
//! It guarantees no more than a real disk does:
//! * Written data is durable once the file has been synced. Before that, a power failure keeps any
//!   subset of its sectors.
//! * File names are durable once the folder has been synced. Before that, a power failure keeps
//!   only the first N changes, where N is random.
//! * A failed sync makes a random part of the data durable. A later sync does not store the rest.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage_io::{Disk, DiskFile};

const SECTOR_BYTES: usize = 512;
const EIO: i32 = 5;
/// When the trace reaches this length, its older half is discarded.
const TRACE_MAX: usize = 1 << 16;

/// An operation in the trace. Tests use it to check the order of operations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SimOp {
    Create(String),
    /// Contains the new name.
    Rename(String),
    Remove(String),
    SyncDir,
    Write {
        at: u64,
        bytes: usize,
    },
    Sync,
    /// A marker that the test has added with [`SimDisk::mark`].
    Mark(u64),
}

/// Clones refer to the same disk.
#[derive(Clone, Debug)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
}

#[derive(Debug)]
struct DiskState {
    names: BTreeMap<String, SharedInode>,
    durable_names: BTreeMap<String, SharedInode>,
    /// Changes to `names` since the last sync of the folder, in order.
    name_ops: Vec<NameOp>,
    faults: DiskFaults,
    random: Random,
    syncs: u64,
    trace: Vec<SimOp>,
    /// The disk as it was when the power failed.
    crash_image: Option<SimDisk>,
}

#[derive(Debug, Default)]
struct DiskFaults {
    writes_to_fail: u64,
    is_full: bool,
    /// This many bytes can be written before one write fails.
    write_bytes_left: Option<u64>,
    syncs_to_fail: u64,
    folder_syncs_to_fail: u64,
    removals_to_fail: u64,
    /// The limit on the total size of all files.
    bytes_max: Option<u64>,
    /// The power fails after this many more modifying operations, including syncs.
    crash_in: Option<u64>,
}

/// The contents of a file, which exist as long as a name or an open handle refers to them. When
/// both locks are needed, lock `DiskState` before the inode.
type SharedInode = Arc<Mutex<Inode>>;

#[derive(Clone, Debug, Default)]
struct Inode {
    /// The contents that a read returns.
    data: Vec<u8>,
    /// The contents on the disk, without the pending changes.
    durable: Vec<u8>,
    /// Changes since the last sync, in order.
    pending: Vec<FileChange>,
    /// Reading any of these bytes fails.
    unreadable: Range<u64>,
}

#[derive(Clone, Debug)]
enum FileChange {
    Write { at: usize, bytes: Vec<u8> },
    Resize(usize),
}

#[derive(Clone, Debug)]
enum NameOp {
    Created(String, SharedInode),
    Renamed(String, String),
    Removed(String),
}

/// SplitMix64, a small seeded random number generator.
#[derive(Clone, Copy, Debug)]
pub struct Random(pub u64);

impl Random {
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// A random number in `0..bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }
}

impl Inode {
    fn resize(&mut self, len: usize) {
        self.data.resize(len, 0);
        self.pending.push(FileChange::Resize(len));
    }

    /// Makes all pending changes durable.
    fn sync(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            match change {
                FileChange::Write { at, bytes } => write_extending(&mut self.durable, at, &bytes),
                FileChange::Resize(len) => self.durable.resize(len, 0),
            }
        }
    }

    /// Makes a random subset of the pending changes durable, sector by sector, and discards the
    /// rest.
    fn sync_partially(&mut self, random: &mut Random) {
        // Each sector or length change survives with a probability of 0/4, 4/4 or 2/4, so that
        // losing everything and losing nothing are both common.
        let quarters = [0, 4, 2][random.below(3) as usize];
        for change in std::mem::take(&mut self.pending) {
            match change {
                FileChange::Resize(len) if random.below(4) < quarters => {
                    self.durable.resize(len, 0);
                }
                FileChange::Resize(_) => {}
                FileChange::Write { at, bytes } => {
                    let mut from = 0;
                    while from < bytes.len() {
                        let to =
                            (from + SECTOR_BYTES - (at + from) % SECTOR_BYTES).min(bytes.len());
                        if random.below(4) < quarters {
                            write_extending(&mut self.durable, at + from, &bytes[from..to]);
                        }
                        from = to;
                    }
                }
            }
        }
    }
}

fn write_extending(data: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if data.len() < offset + bytes.len() {
        data.resize(offset + bytes.len(), 0);
    }
    data[offset..offset + bytes.len()].copy_from_slice(bytes);
}

impl DiskState {
    fn record(&mut self, op: SimOp) {
        if self.trace.len() == TRACE_MAX {
            self.trace.drain(..TRACE_MAX / 2);
        }
        self.trace.push(op);
    }

    fn used_bytes(&self) -> u64 {
        self.names.values().map(|inode| inode.lock().data.len() as u64).sum()
    }

    fn crash(&mut self) -> SimDisk {
        let mut random = Random(self.random.next_u64());
        let mut names = self.durable_names.clone();
        let kept = random.below(self.name_ops.len() as u64 + 1) as usize;
        self.name_ops[..kept].iter().for_each(|op| apply(&mut names, op));
        let after = SimDisk::new(random.next_u64());
        let mut new = after.state.lock();
        for (name, inode) in names {
            let mut inode = inode.lock().clone();
            inode.sync_partially(&mut random);
            inode.data.clone_from(&inode.durable);
            let inode = Arc::new(Mutex::new(inode));
            new.names.insert(name.clone(), Arc::clone(&inode));
            new.durable_names.insert(name, inode);
        }
        drop(new);
        after
    }

    /// Counts down to the scheduled power failure. Called before each modifying operation.
    fn tick(&mut self) {
        match self.faults.crash_in {
            Some(0) => {
                self.faults.crash_in = None;
                self.crash_image = Some(self.crash());
            }
            Some(left) => self.faults.crash_in = Some(left - 1),
            None => {}
        }
    }

    fn find(&self, name: &str) -> io::Result<SharedInode> {
        self.names.get(name).cloned().ok_or(io::ErrorKind::NotFound.into())
    }

    fn change_names(&mut self, op: NameOp) {
        apply(&mut self.names, &op);
        self.name_ops.push(op);
    }

    fn check_space(&self, extra_bytes: u64) -> io::Result<()> {
        match self.faults.bytes_max {
            Some(max) if self.used_bytes() + extra_bytes > max => {
                Err(io::ErrorKind::StorageFull.into())
            }
            Some(_) | None => Ok(()),
        }
    }
}

fn apply(names: &mut BTreeMap<String, SharedInode>, op: &NameOp) {
    match op {
        NameOp::Created(name, inode) => drop(names.insert(name.clone(), Arc::clone(inode))),
        NameOp::Removed(name) => drop(names.remove(name)),
        NameOp::Renamed(from, to) => {
            if let Some(inode) = names.remove(from) {
                names.insert(to.clone(), inode);
            }
        }
    }
}

impl SimDisk {
    pub fn new(seed: u64) -> SimDisk {
        let state = DiskState {
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            name_ops: Vec::new(),
            faults: DiskFaults::default(),
            random: Random(seed),
            syncs: 0,
            trace: Vec::new(),
            crash_image: None,
        };
        SimDisk { state: Arc::new(Mutex::new(state)) }
    }

    pub fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    /// The disk after a power failure at this moment. It is a new disk on which no operation fails,
    /// except the reads set with [`Self::fail_reads`]. A running engine keeps using the original,
    /// and does not affect the new disk.
    #[must_use]
    pub fn crash(&self) -> SimDisk {
        self.state.lock().crash()
    }

    /// Lets `changes` more modifying operations (including syncs) run, and simulates a power
    /// failure just before the next one. [`Self::crashed`] then returns an image of the disk at
    /// that moment, while the original keeps working.
    pub fn crash_in(&self, changes: u64) {
        self.state.lock().faults.crash_in = Some(changes);
    }

    /// The disk after the power failure of [`Self::crash_in`], once it has happened.
    pub fn crashed(&self) -> Option<SimDisk> {
        self.state.lock().crash_image.clone()
    }

    /// The next `count` writes fail and change nothing.
    pub fn fail_writes(&self, count: u64) {
        self.state.lock().faults.writes_to_fail = count;
    }

    /// Makes all further writes fail with `StorageFull`. On a copy-on-write file system, even
    /// overwriting needs space.
    pub fn fill_up(&self) {
        self.state.lock().faults.is_full = true;
    }

    /// Accepts `bytes` more bytes, which may cut a write short, and then fails one write.
    pub fn fail_write_after(&self, bytes: u64) {
        self.state.lock().faults.write_bytes_left = Some(bytes);
    }

    /// The next `count` calls of [`DiskFile::sync`] fail, and a random part of their data becomes
    /// durable.
    pub fn fail_syncs(&self, count: u64) {
        self.state.lock().faults.syncs_to_fail = count;
    }

    /// The next `count` calls of [`Disk::sync_dir`] fail and change nothing.
    pub fn fail_folder_syncs(&self, count: u64) {
        self.state.lock().faults.folder_syncs_to_fail = count;
    }

    /// The next `count` calls of [`Disk::remove`] fail and change nothing.
    pub fn fail_removals(&self, count: u64) {
        self.state.lock().faults.removals_to_fail = count;
    }

    /// Limits the total size of all files. Only `create` and `grow` check the limit.
    pub fn limit_space(&self, bytes_max: Option<u64>) {
        self.state.lock().faults.bytes_max = bytes_max;
    }

    /// The number of successful calls of [`DiskFile::sync`] so far.
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// The most recent successful changes and syncs, except `grow` and `truncate`. At least the
    /// last 32,768 are kept.
    pub fn trace(&self) -> Vec<SimOp> {
        self.state.lock().trace.clone()
    }

    /// Adds a mark to the trace.
    pub fn mark(&self, number: u64) {
        self.state.lock().record(SimOp::Mark(number));
    }

    /// Flips bits of one byte, as a failing disk does.
    pub fn damage(&self, name: &str, offset: usize) {
        let state = self.state.lock();
        if let Some(inode) = state.names.get(name) {
            let mut inode = inode.lock();
            inode.data[offset] ^= 0x55;
            if let Some(byte) = inode.durable.get_mut(offset) {
                *byte ^= 0x55;
            }
        }
    }

    /// Makes reads of these bytes fail with `EIO`. Replaces the range of an earlier call.
    pub fn fail_reads(&self, name: &str, bytes: Range<u64>) {
        if let Some(inode) = self.state.lock().names.get(name) {
            inode.lock().unreadable = bytes;
        }
    }

    fn file(&self, inode: SharedInode) -> Arc<dyn DiskFile> {
        Arc::new(SimFile { disk: self.clone(), inode })
    }
}

impl Disk for SimDisk {
    fn free_bytes(&self) -> Option<u64> {
        let state = self.state.lock();
        state.faults.bytes_max.map(|max| max.saturating_sub(state.used_bytes()))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.state.lock().names.keys().cloned().collect())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.tick();
        state.check_space(bytes)?;
        let data = vec![0; bytes as usize];
        let pending = vec![FileChange::Resize(data.len())];
        let inode = Arc::new(Mutex::new(Inode { data, pending, ..Inode::default() }));
        state.change_names(NameOp::Created(name.into(), Arc::clone(&inode)));
        state.record(SimOp::Create(name.into()));
        drop(state);
        Ok(self.file(inode))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let inode = self.state.lock().find(name)?;
        Ok(self.file(inode))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.tick();
        state.find(from)?;
        state.change_names(NameOp::Renamed(from.into(), to.into()));
        state.record(SimOp::Rename(to.into()));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.tick();
        if state.faults.removals_to_fail > 0 {
            state.faults.removals_to_fail -= 1;
            return Err(io::Error::other("simulated removal error"));
        }
        state.find(name)?;
        state.change_names(NameOp::Removed(name.into()));
        state.record(SimOp::Remove(name.into()));
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.tick();
        if state.faults.folder_syncs_to_fail > 0 {
            state.faults.folder_syncs_to_fail -= 1;
            return Err(io::Error::other("simulated sync error"));
        }
        state.durable_names = state.names.clone();
        state.name_ops.clear();
        state.record(SimOp::SyncDir);
        Ok(())
    }

    fn location(&self) -> String {
        "simulated disk".into()
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    inode: SharedInode,
}

impl DiskFile for SimFile {
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        let mut bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
        let mut state = self.disk.state.lock();
        state.tick();
        if state.faults.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if state.faults.writes_to_fail > 0 {
            state.faults.writes_to_fail -= 1;
            return Err(io::Error::other("simulated write error"));
        }
        if let Some(left) = state.faults.write_bytes_left {
            if left == 0 {
                state.faults.write_bytes_left = None;
                return Err(io::Error::other("simulated write error"));
            }
            bytes.truncate(left.min(bytes.len() as u64) as usize);
            state.faults.write_bytes_left = Some(left - bytes.len() as u64);
        }
        let at_byte = offset as usize;
        let count = bytes.len();
        let mut inode = self.inode.lock();
        write_extending(&mut inode.data, at_byte, &bytes);
        inode.pending.push(FileChange::Write { at: at_byte, bytes });
        drop(inode);
        state.record(SimOp::Write { at: offset, bytes: count });
        Ok(count)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let inode = self.inode.lock();
        let from = (offset as usize).min(inode.data.len());
        let count = buf.len().min(inode.data.len() - from);
        if inode.unreadable.start.max(offset) < inode.unreadable.end.min(offset + count as u64) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        buf[..count].copy_from_slice(&inode.data[from..from + count]);
        Ok(count)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.tick();
        if state.faults.syncs_to_fail > 0 {
            state.faults.syncs_to_fail -= 1;
            self.inode.lock().sync_partially(&mut state.random);
            return Err(io::Error::other("simulated sync error"));
        }
        self.inode.lock().sync();
        state.syncs += 1;
        state.record(SimOp::Sync);
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.inode.lock().data.len() as u64)
    }

    fn grow(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.tick();
        let len = self.size()?;
        if bytes > len {
            state.check_space(bytes - len)?;
            self.inode.lock().resize(bytes as usize);
        }
        Ok(())
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.disk.state.lock().tick();
        let mut inode = self.inode.lock();
        inode.resize(bytes as usize);
        inode.sync();
        Ok(())
    }
}

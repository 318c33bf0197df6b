//! Backups of the running storage.
//!
//! A backup is what a crash at one moment would leave on disk: the files of the log up to that
//! moment, and the rows of the database as of the last checkpoint before it. A broker starts from a
//! restored folder as it would after a crash, by replaying the rest of the log. On the way,
//! `filter` removes the payloads that must not be in a backup.
//!
//! The broker keeps running during a backup. The database provides a snapshot, and the log keeps
//! its segments until they are copied. If these segments take too much disk space, the broker
//! cancels the backup.

mod cluster;
mod file;
mod filter;
mod needs;
mod read;
mod restore;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sluice_storage::{DataFormat, HistoryPolicy, LogOffset, StorageError};
use sluice_storage_io::{Rows, Space};
use sluice_telemetry::clock::wall_ms;

use self::file::{BlockKind, BlockWriter, FIRST_VERSION, put_row};
use self::filter::Filter;
use self::needs::Needs;
use super::checkpoint::log_hold::LogHold;
use super::checkpoint::{CheckpointKind, Checkpointer};
use super::database::BATCH_BYTES;
use super::database::keyspaces::keyspace_name;
use super::queue::losses::Place;
use super::wal::SegmentInfo;

pub use self::cluster::{ClusterBackupWriter, ClusterItem};
pub use self::file::{BackupError, BackupInfo};
pub use self::filter::RemoveWills;
pub use self::read::{BackupReader, Contents};

pub(super) use self::restore::{finish_restore, has_unfinished_restore, unmovable_part};

/// Makes backups.
#[derive(Clone, Debug)]
pub struct Backups {
    checkpointer: Arc<Checkpointer>,
    /// The folder with the event history and the audit log.
    events: PathBuf,
}

/// A backup in progress. Changes after its start are not part of it, except in the event files.
pub struct Backup {
    info: BackupInfo,
    segments: Vec<SegmentInfo>,
    /// The restored broker replays the log from this offset.
    replay_from: LogOffset,
    /// A snapshot of each keyspace of the database.
    spaces: Vec<(Space, Rows)>,
    /// The same snapshot again, and the messages that links have pinned, to find the [`Needs`].
    referrers: (Vec<(Space, Rows)>, Vec<Place>),
    policy: HistoryPolicy,
    remove_wills: Option<RemoveWills>,
    /// Keeps the segments from being removed until they are copied.
    hold: Arc<LogHold>,
    source: Backups,
}

impl Backups {
    /// `folder` is the data folder.
    pub(super) fn new(checkpointer: Arc<Checkpointer>, folder: &Path) -> Self {
        Self { checkpointer, events: folder.join("events") }
    }

    /// Starts a backup. Returns `None` if another one is running. This call blocks.
    pub fn start(&self) -> Result<Option<Backup>, StorageError> {
        let checkpointer = &self.checkpointer;
        // The backup must have each erasure that it applies, so these are read before the log.
        let policy = checkpointer.recorder.policy().unwrap_or_default();
        let policy = HistoryPolicy { erasures: policy.erasures.snapshot(), ..(*policy).clone() };
        // Checkpoint first, so that the restored broker has less to replay.
        checkpointer.write(CheckpointKind::Early)?;
        // While this is locked, no checkpoint changes the database or removes segments.
        let mut progress = checkpointer.progress.lock();
        if progress.retention.hold.upgrade().is_some() {
            return Ok(None);
        }
        let spaces = checkpointer.database.snapshot()?;
        let segments = checkpointer.wal.segments();
        let pinned = checkpointer.links.pinned(&(LogOffset::ZERO..LogOffset::MAX));
        let referrers = (checkpointer.database.snapshot()?, pinned);
        let replay_from = progress.last.applied.min(progress.last.committed);
        let hold = Arc::new(LogHold::new(checkpointer.wal.first(), checkpointer.wal.end()));
        progress.retention.hold = Arc::downgrade(&hold);
        drop(progress);
        let log_bytes: u64 = segments.iter().map(|segment| segment.end - segment.base).sum();
        let database_bytes: u64 =
            spaces.iter().map(|(space, _)| checkpointer.database.bytes(*space)).sum();
        let info = BackupInfo {
            created_at_ms: wall_ms(),
            format: DataFormat::current(),
            expected_bytes: log_bytes + database_bytes,
        };
        Ok(Some(Backup {
            info,
            segments,
            replay_from,
            spaces,
            referrers,
            policy,
            remove_wills: None,
            hold,
            source: self.clone(),
        }))
    }
}

impl Backup {
    /// The history has earlier rows of sessions, which this crate cannot decode.
    #[must_use]
    pub fn without_past_wills(self, remove_wills: RemoveWills) -> Self {
        Self { remove_wills: Some(remove_wills), ..self }
    }

    /// Writes the backup to `out`. This call blocks. If the backup fails, it ends with a `Failed`
    /// block that contains the error message.
    pub fn write(self, out: &mut dyn Write) -> Result<(), BackupError> {
        let mut out = BlockWriter::new(out, FIRST_VERSION)?;
        let hold = Arc::clone(&self.hold);
        let written = self.write_blocks(&mut out);
        // After a cancellation, writing may fail because a segment is missing. Report the
        // cancellation instead, because it is the cause.
        let written = hold.check().map_err(BackupError::new).and(written);
        match &written {
            Ok(()) => out.block(BlockKind::End, &[])?,
            Err(error) => out.block(BlockKind::Failed, error.to_string().as_bytes())?,
        }
        written
    }

    fn write_blocks(mut self, out: &mut BlockWriter<'_>) -> Result<(), BackupError> {
        out.block(BlockKind::Info, &self.info.encode())?;
        let (snapshot, pinned) = std::mem::take(&mut self.referrers);
        let filter = Filter {
            policy: self.policy.clone(),
            needs: Needs::find(snapshot, &pinned)?,
            replay_from: self.replay_from,
            remove_wills: self.remove_wills,
        };
        self.write_log(&filter, out)?;
        for (space, rows) in std::mem::take(&mut self.spaces) {
            self.write_space(space, rows, &filter, out)?;
        }
        self.write_events(out)
    }

    /// Writes the log. It comes first in the backup, so that its segments can be removed early.
    fn write_log(&self, filter: &Filter, out: &mut BlockWriter<'_>) -> Result<(), BackupError> {
        for (index, segment) in self.segments.iter().enumerate() {
            self.hold.release_below(segment.base);
            let next = self.segments.get(index + 1);
            let wal = &self.source.checkpointer.wal;
            let is_last = next.is_none();
            let is_replayed = next.is_none_or(|next| next.base > self.replay_from);
            let (name, mut copy) = match wal.copy_segment(segment, is_last) {
                Err(StorageError::Damaged(missing)) if !is_replayed => {
                    self.hold.check().map_err(BackupError::new)?;
                    self.source.checkpointer.damage.report(&missing);
                    continue;
                }
                opened => opened?,
            };
            out.block(BlockKind::File, format!("log/{name}").as_bytes())?;
            loop {
                let part = copy.next_part::<BackupError>(&mut |offset, kind, body| {
                    Ok(filter.frame(offset, kind, body)?)
                })?;
                if part.is_empty() {
                    break;
                }
                // If the backup was cancelled, the file may have been reused for other messages.
                self.hold.check().map_err(BackupError::new)?;
                part.chunks(BATCH_BYTES).try_for_each(|data| out.block(BlockKind::Data, data))?;
            }
            // The restored broker refuses to start if a frame that it must replay is damaged, so
            // check those now. Earlier damage only loses the affected messages.
            if is_replayed {
                wal.check_segment(segment, next, self.replay_from)?;
            }
            self.report_damaged_messages(segment, next)?;
        }
        self.hold.release_below(LogOffset::MAX);
        Ok(())
    }

    /// Logs damage among queued messages and degrades the health, so that the operator knows to
    /// keep an earlier backup.
    fn report_damaged_messages(
        &self,
        segment: &SegmentInfo,
        next: Option<&SegmentInfo>,
    ) -> Result<(), BackupError> {
        let checkpointer = &self.source.checkpointer;
        if checkpointer.pointers().may_point_into(&(segment.base..segment.end))
            && let Err(StorageError::Damaged(problem)) =
                checkpointer.wal.check_segment(segment, next, segment.base)
        {
            self.hold.check().map_err(BackupError::new)?;
            checkpointer.damage.report(&problem);
        }
        Ok(())
    }

    fn write_space(
        &self,
        space: Space,
        rows: Rows,
        filter: &Filter,
        out: &mut BlockWriter<'_>,
    ) -> Result<(), BackupError> {
        out.block(BlockKind::Keyspace, keyspace_name(space).as_bytes())?;
        let mut block = Vec::new();
        for row in rows {
            let (key, value) = row?;
            // A record that cannot be decoded stays, so that the restored broker reports it.
            let value = filter.record(space, &key, &value).ok().flatten().unwrap_or(value);
            put_row(&mut block, &key, &value);
            if block.len() >= BATCH_BYTES {
                self.hold.check().map_err(BackupError::new)?;
                out.block(BlockKind::Rows, &block)?;
                block.clear();
            }
        }
        if block.is_empty() { Ok(()) } else { out.block(BlockKind::Rows, &block) }
    }

    fn write_events(&self, out: &mut BlockWriter<'_>) -> Result<(), BackupError> {
        let entries = match fs::read_dir(&self.source.events) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            let Some(name) = event_file_name(&path) else { continue };
            // These say that the node is running, which a restored node would take for a crash.
            if name.starts_with("runs-") {
                continue;
            }
            let file = match File::open(&path) {
                // The event log has deleted its oldest file in the meantime.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            out.block(BlockKind::File, format!("events/{name}").as_bytes())?;
            // Get the size from the open file, because its path may have been deleted by now.
            let bytes = file.metadata()?.len();
            let mut rest = file.take(bytes);
            let mut buffer = vec![0; BATCH_BYTES];
            loop {
                let count = rest.read(&mut buffer)?;
                if count == 0 {
                    break;
                }
                out.block(BlockKind::Data, &buffer[..count])?;
            }
        }
        Ok(())
    }
}

/// Returns the name of an event file, or `None` for anything that another program has put in the
/// folder. Such an entry may be unreadable, and a restore refuses names that start with a dot.
fn event_file_name(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?;
    let is_jsonl = path.extension()? == "jsonl";
    (is_jsonl && !name.starts_with('.') && !path.is_dir()).then_some(name)
}

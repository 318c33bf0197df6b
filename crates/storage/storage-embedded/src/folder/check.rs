//! Decides whether the engine can start from a data folder, without changing the folder.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use sluice_storage::{LogOffset, StorageError};
use sluice_storage_io::{Disk, Space};

use crate::database::records::Checkpoint;
use crate::database::relocated::relocated_offset;
use crate::database::state_files::StateFiles;
use crate::wal::{CheckedLog, RealDisk};

/// A data folder from which the engine can start.
pub(crate) struct CheckedFolder {
    /// `None` if the database does not exist yet.
    pub(crate) state: Option<StateFiles>,
    pub(crate) log: CheckedLog,
    pub(crate) disk: Arc<dyn Disk>,
}

impl CheckedFolder {
    /// Creates the log's folder if the data folder is new.
    pub(crate) fn check(folder: &Path) -> Result<Self, StorageError> {
        let (state_path, log_path) = (folder.join("state"), folder.join("log"));
        let state =
            StateFiles::exist(&state_path)?.then(|| StateFiles::read(&state_path)).transpose()?;
        if let Some(state) = &state {
            if let Some((_, damage)) = state.damage()?.into_iter().next() {
                return Err(StorageError::Damaged(damage.problem));
            }
            if !log_path.exists() && state.checkpoint(state.journal.len())?.is_some() {
                let text = format!("{}: all segment files are missing", log_path.display());
                return Err(StorageError::Damaged(text));
            }
        }
        let disk = RealDisk::open(&log_path)?;
        let log = match &state {
            Some(state) => check_log_completes(state, &disk)?,
            None => check_log(&disk, None)?,
        };
        Ok(Self { state, log, disk })
    }

    /// The damage and the incomplete writes that do not prevent the start.
    pub(crate) fn ignored(&self) -> Vec<&str> {
        let damaged = self.state.iter().filter(|state| !state.journal.has_only_a_torn_end());
        let gaps = damaged.flat_map(|state| state.journal.gaps().first());
        gaps.map(|gap| &gap.problem).chain(self.log.ignored()).map(String::as_str).collect()
    }
}

/// Checks that the log has everything that the database lacks once its journal is trimmed.
pub(crate) fn check_log_completes(
    state: &StateFiles,
    disk: &Arc<dyn Disk>,
) -> Result<CheckedLog, StorageError> {
    let journal = &state.journal;
    let checkpoint = state.checkpoint(journal.kept.end)?;
    let first_offset = CheckedLog::first_offset(&**disk)?;
    let cut = journal.gaps().iter().find(|gap| gap.before == journal.kept.end);
    if let Some(gap) = cut.or(journal.gaps().first())
        && (state.needs_earlier_batches()? || drops_relocated_messages(state, first_offset)?)
    {
        return Err(StorageError::Damaged(gap.problem.clone()));
    }
    let is_older_than_log = || {
        checkpoint.as_ref().is_none_or(|checkpoint| {
            replay_from(checkpoint) < first_offset && CheckedLog::check(disk, first_offset).is_ok()
        })
    };
    match (check_log(disk, checkpoint.as_ref()), cut) {
        (Err(StorageError::Damaged(text)), Some(gap)) => Err(StorageError::Damaged(format!(
            "{}, and the log cannot replace it ({text})",
            gap.problem
        ))),
        // A journal that ends between two batches looks complete.
        (Err(StorageError::Damaged(text)), None) if is_older_than_log() => {
            Err(StorageError::Damaged(format!("{text} (or {} was cut short)", journal.location())))
        }
        (checked, _) => checked,
    }
}

/// Whether trimming the journal would drop the only copy of a message.
fn drops_relocated_messages(
    state: &StateFiles,
    first_offset: LogOffset,
) -> Result<bool, StorageError> {
    let mut dropped = BTreeSet::new();
    for index in state.journal.kept.end..state.journal.len() {
        for (key, value) in state.changes(index, Space::Relocated)? {
            if value.is_some() && relocated_offset(&key)? < first_offset {
                dropped.insert(key);
            }
        }
    }
    if !dropped.is_empty() {
        // A sweep rewrites records without a sync. The earlier version has all their messages.
        state.visit_rows(Space::Relocated, state.journal.kept.clone(), &mut |key, _| {
            dropped.remove(key);
            Ok(())
        })?;
    }
    Ok(!dropped.is_empty())
}

pub(crate) fn replay_from(checkpoint: &Checkpoint) -> LogOffset {
    checkpoint.applied.min(checkpoint.committed)
}

/// Checks that the log belongs to the checkpoint, and can be replayed from there.
pub(crate) fn check_log(
    disk: &Arc<dyn Disk>,
    checkpoint: Option<&Checkpoint>,
) -> Result<CheckedLog, StorageError> {
    let log = CheckedLog::check(disk, checkpoint.map_or(LogOffset::ZERO, replay_from))?;
    let problem = match checkpoint {
        // The checkpoint record is written before the first frame.
        None if log.has_frames() => "has records, but there is no state folder with a checkpoint",
        Some(checkpoint) if log.incarnation() != Some(checkpoint.log) => {
            "and the state folder do not belong together: one of them was deleted or replaced"
        }
        Some(_) | None => return Ok(log),
    };
    Err(StorageError::Damaged(format!("the log in {} {problem}", disk.location())))
}

/// Tells the operator what to do about damage that a check has found.
pub(crate) fn with_advice(error: StorageError) -> StorageError {
    let StorageError::Damaged(text) = error else { return error };
    StorageError::Damaged(format!(
        "{text}. Nothing was changed. Run `sluice repair --dry-run` to see what a repair would \
         lose, and then run `sluice repair` or restore a backup"
    ))
}

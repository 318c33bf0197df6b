//! Repairs a damaged data folder: saves everything that is readable, and reports what is lost.
//!
//! [`Repair::plan`] only reads. [`Repair::apply`] writes a new state database if the old one is
//! damaged, and new versions of the log segments that prevent a replay. It never edits or deletes
//! an original file.

mod queues;
pub(super) mod replace;
pub(super) mod report;
mod state;

use std::path::{Path, PathBuf};

use sluice_storage::{DataFormat, LogOffset, StorageError, Table};
use sluice_storage_io::Space;

use self::queues::QueueSurvey;
use self::report::{LOSSES_TITLE, Report};
use self::state::SalvagedState;
use crate::backup::{has_unfinished_restore, unmovable_part};
use crate::database::records::Checkpoint;
use crate::database::state_files::StateFiles;
use crate::database::state_files::files::io_error;
use crate::folder::check::{check_log, check_log_completes, replay_from};
use crate::folder::format_file;
use crate::format::rows_frame;
use crate::wal::{FolderLock, FrameKind, LogLoss, LogPlan, RealDisk, SalvagedLog};

/// A planned repair. The data folder stays locked until it is applied or dropped.
pub struct Repair {
    folder: PathBuf,
    lock: FolderLock,
    report: String,
    /// `None` if an interrupted repair has already written the new files.
    pub(super) plan: Option<Plan>,
}

impl Repair {
    /// Reads the whole folder. Fails if it is in use, or if a newer release has written it.
    pub fn plan(folder: &Path) -> Result<Self, StorageError> {
        let refuse = |reason| StorageError::Unavailable(format!("{} {reason}", folder.display()));
        if !["FORMAT", "log", "state"].iter().any(|name| folder.join(name).exists()) {
            return Err(refuse("is not a data folder; check storage.embedded.path"));
        }
        let lock = FolderLock::take(folder)?;
        if has_unfinished_restore(folder) {
            return Err(refuse("has an unfinished restore; start the broker to complete it"));
        }
        let (report, plan) = match replace::unfinished_report(folder).map_err(io_error(folder))? {
            Some(report) => (report, None),
            None => {
                let plan = Plan::read(folder, &lock)?;
                (plan.report.to_string(), Some(plan))
            }
        };
        Ok(Self { folder: folder.into(), lock, report, plan })
    }

    /// Lists the damage, the losses, and the ways in which access may have become wider.
    pub fn report(&self) -> &str {
        &self.report
    }

    /// Whether the report lists a loss. Only its text survives an interrupted repair.
    pub fn has_losses(&self) -> bool {
        self.report.lines().any(|line| line == LOSSES_TITLE)
    }

    /// Whether anything must change. Damage in old messages needs no repair: the broker skips it.
    pub fn is_needed(&self) -> bool {
        self.plan.as_ref().is_none_or(|plan| {
            plan.replaces_format || plan.replaces_log || plan.replaces_state || plan.resets_lock
        })
    }

    /// Returns the folder with the replaced files and the report.
    pub fn apply(mut self) -> Result<PathBuf, StorageError> {
        self.write_new_files()?;
        self.lock.clear_in_use_mark().map_err(io_error(&self.folder))?;
        replace::finish(&self.folder).map_err(io_error(&self.folder))
    }

    pub(super) fn write_new_files(&mut self) -> Result<(), StorageError> {
        let Some(plan) = self.plan.take() else { return Ok(()) };
        let failed = io_error(&self.folder);
        if let Some(path) = unmovable_part(&self.folder).map_err(&failed)? {
            return Err(StorageError::Unavailable(format!(
                "{} is a symbolic link or a mount point, which a repair cannot replace; copy the \
                 data into one folder, and repair the copy",
                path.display()
            )));
        }
        let new = replace::prepare(&self.folder).map_err(&failed)?;
        if let Err(error) = plan.write(&self.folder, &new) {
            // The disk may be full. If this fails too, the next repair removes the files.
            drop(replace::discard(&self.folder));
            return Err(error);
        }
        replace::commit(&self.folder, &self.report).map_err(&failed)
    }
}

pub(super) struct Plan {
    pub(super) report: Report,
    state: SalvagedState,
    queues: QueueSurvey,
    log: SalvagedLog,
    checkpoint: Checkpoint,
    resets_lock: bool,
    replaces_format: bool,
    replaces_state: bool,
    replaces_log: bool,
}

impl Plan {
    fn read(folder: &Path, lock: &FolderLock) -> Result<Self, StorageError> {
        let mut report = Report::default();
        let format_problem = damage_of(format_file::check(folder))?;
        let replaces_format = format_problem.is_some();
        report.damage.extend(format_problem);
        let resets_lock = damage_of(lock.check_not_copied(folder))?.is_some();
        if resets_lock {
            report.damage.push(format!(
                "{}/LOCK is damaged, or the folder is a copy. If a broker was running while it \
                 was copied, any recent change may be missing, including changes to access",
                folder.display()
            ));
        }
        let log_path = folder.join("log");
        let disk = log_path.exists().then(|| RealDisk::open(&log_path)).transpose()?;
        let files = StateFiles::read(&folder.join("state"))?;
        let is_log_sufficient = match &disk {
            Some(disk) => damage_of(check_log_completes(&files, disk))?.is_none(),
            None => false,
        };
        let journal = files.journal.location();
        let state = SalvagedState::read(files, is_log_sufficient, &mut report)?;
        let stored = state.checkpoint()?;
        let replaces_state = state.is_damaged || stored.is_none();
        if stored.is_none() {
            report.damage.push(format!("{journal}: the checkpoint is missing"));
            report.incomplete.insert(Space::Meta);
        }
        let mut log = SalvagedLog::read(disk.as_ref(), stored.as_ref().map(|stored| stored.log))?;
        let mut checkpoint = Checkpoint { log: log.incarnation, ..stored.unwrap_or_default() };
        checkpoint.clean &= state.incomplete.is_empty();
        let from = replay_from(&checkpoint);
        if log.reserved_end() <= from {
            let problem = format!("{}: the newest segment files are missing", log_path.display());
            log.losses.push(LogLoss {
                offsets: from..LogOffset::MAX,
                problem,
                has_only_messages: false,
            });
        }
        log.losses.iter().for_each(|loss| report_log_loss(loss, from, &mut report));
        let log_problem = disk.map(|disk| damage_of(check_log(&disk, Some(&checkpoint))));
        let log_problem = log_problem.transpose()?.flatten();
        let replaces_log = report.has_lost_unrouted_messages || log_problem.is_some();
        if report.damage.is_empty() {
            report.damage.extend(log_problem);
        }
        let queues = queues::survey(&state, &log, &mut report)?;
        Ok(Self {
            report,
            state,
            queues,
            log,
            checkpoint,
            resets_lock,
            replaces_format,
            replaces_state,
            replaces_log,
        })
    }

    fn write(mut self, folder: &Path, new: &Path) -> Result<(), StorageError> {
        if self.replaces_format {
            format_file::write(new, &DataFormat::current()).map_err(io_error(new))?;
        }
        if self.replaces_log {
            let Checkpoint { applied, committed, .. } = self.checkpoint;
            let highest = self.state.highest_offset()?.max(self.queues.highest_offset);
            let (no_rows, _) = rows_frame(&[], true);
            let plan = LogPlan {
                replay_from: replay_from(&self.checkpoint),
                consume_from: committed,
                unused_from: highest.max(applied).max(committed) + 1,
                filler: (FrameKind::Rows, no_rows.to_vec()),
            };
            self.log.write(&folder.join("log"), &new.join("log"), &plan).map_err(io_error(new))?;
        }
        if self.replaces_state {
            let corrections = self.queues.corrections;
            self.state.write(&new.join("state"), corrections, &self.checkpoint, &mut self.log)?;
        }
        Ok(())
    }
}

fn report_log_loss(loss: &LogLoss, replay_from: LogOffset, report: &mut Report) {
    let is_replayed = !loss.offsets.is_empty() && loss.offsets.end > replay_from;
    // The oldest segments are removed routinely.
    if is_replayed || loss.offsets.start > LogOffset::ZERO {
        report.damage.push(loss.problem.clone());
    }
    report.has_lost_unrouted_messages |= is_replayed;
    if is_replayed && !loss.has_only_messages {
        report.incomplete.extend(Table::ALL.map(Space::Table).into_iter().chain([Space::Queues]));
    }
}

/// Separates damage, which a repair deals with, from other errors.
fn damage_of<T>(result: Result<T, StorageError>) -> Result<Option<String>, StorageError> {
    match result {
        Err(StorageError::Damaged(problem)) => Ok(Some(problem)),
        result => result.map(|_| None),
    }
}

//! Puts repaired files in place, and keeps the originals.
//!
//! ```text
//! repairing/new/       incomplete new files; the next repair removes them
//! repaired/new/        complete, synced files; the next repair moves them into place
//! before-repair-<n>/   the final name of `repaired`, with the replaced files and the report
//! ```
//! The engine does not start while `repaired` exists, so nobody runs it without seeing the report.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::database::state_files::files::if_exists;
use crate::folder::unfinished_repair::{REPAIRED, REPORT};
use crate::private_folders;

const REPAIRING: &str = "repairing";
const NEW: &str = "new";

/// Returns an empty folder for the new files, which has the layout of a data folder.
pub(super) fn prepare(folder: &Path) -> io::Result<PathBuf> {
    discard(folder)?;
    let new = folder.join(REPAIRING).join(NEW);
    private_folders::create(&new.join("log"))?;
    Ok(new)
}

pub(super) fn discard(folder: &Path) -> io::Result<()> {
    if_exists(fs::remove_dir_all(folder.join(REPAIRING))).map(drop)
}

/// Marks the new files, which must be synced, as complete.
pub(super) fn commit(folder: &Path, report: &str) -> io::Result<()> {
    let repairing = folder.join(REPAIRING);
    let new = repairing.join(NEW);
    fs::write(repairing.join(REPORT), report)?;
    fs::create_dir(repairing.join("log"))?;
    for path in [&repairing.join(REPORT), &new.join("log"), &new, &repairing] {
        sync(path)?;
    }
    fs::rename(repairing, folder.join(REPAIRED))
}

/// The report of a repair that was interrupted after [`commit`].
pub(super) fn unfinished_report(folder: &Path) -> io::Result<Option<String>> {
    let report = if_exists(fs::read(folder.join(REPAIRED).join(REPORT)))?;
    Ok(report.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// The renames that remain to be done, in order.
pub(crate) fn remaining_moves(folder: &Path) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let repaired = folder.join(REPAIRED);
    let new = repaired.join(NEW);
    let mut names = vec![PathBuf::from("FORMAT"), PathBuf::from("state")];
    for entry in if_exists(fs::read_dir(new.join("log")))?.into_iter().flatten() {
        names.push(Path::new("log").join(entry?.file_name()));
    }
    let mut moves = Vec::new();
    for name in names {
        if new.join(&name).try_exists()? {
            if folder.join(&name).try_exists()? {
                moves.push((folder.join(&name), repaired.join(&name)));
            }
            moves.push((new.join(&name), folder.join(&name)));
        }
    }
    Ok(moves)
}

/// Moves the committed files into place. Returns the folder with the originals.
pub(super) fn finish(folder: &Path) -> io::Result<PathBuf> {
    private_folders::create(&folder.join("log"))?;
    private_folders::close_existing(folder);
    sync(folder)?;
    for (from, to) in remaining_moves(folder)? {
        fs::rename(&from, &to)?;
        [to.parent(), from.parent()].into_iter().flatten().try_for_each(sync)?;
    }
    let repaired = folder.join(REPAIRED);
    if_exists(fs::remove_dir_all(repaired.join(NEW)))?;
    let mut names = (1..u32::MAX).map(|number| folder.join(format!("before-repair-{number}")));
    let originals = names.find(|path| !path.exists()).ok_or(io::ErrorKind::AlreadyExists)?;
    fs::rename(repaired, &originals)?;
    sync(folder)?;
    Ok(originals)
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

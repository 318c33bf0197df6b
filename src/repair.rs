//! `sluice repair`: repairs the data folder of a single node, or saves a cluster's readable data in
//! a backup, and prints what was lost.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use sluice_storage_embedded::Repair;

use crate::config::{Config, EngineKind};
use crate::error::BoxError;
use crate::transfer::{EncryptionArgs, as_folder_owner};

#[derive(Debug, Args)]
pub struct RepairArgs {
    /// Only report the damage and what a repair would lose.
    #[arg(long)]
    dry_run: bool,
    /// For a cluster: the backup to write, or - for standard output. Kafka stays unchanged.
    #[arg(long, value_name = "FILE", conflicts_with = "dry_run")]
    output: Option<PathBuf>,
    #[command(flatten)]
    encryption: EncryptionArgs,
}

/// Returns whether the report lists a loss.
pub fn run(args: &RepairArgs, config: &Config, out: &mut dyn Write) -> Result<bool, BoxError> {
    let encryption = args.encryption.load()?;
    if encryption.is_enabled() && config.storage.engine == EngineKind::Embedded {
        return Err("only the repair of a cluster writes a backup that can be encrypted".into());
    }
    match (config.storage.engine, args.output.as_deref()) {
        (EngineKind::Embedded, None) => repair_folder(args, &config.storage.embedded.path, out),
        (EngineKind::Embedded, Some(_)) => {
            Err("--output is for a cluster; a single node is repaired in its data folder".into())
        }
        #[cfg(feature = "cluster")]
        (EngineKind::Cluster, file) if file.is_some() || args.dry_run => {
            crate::transfer::repair::run(config, file, &encryption, out)
        }
        (EngineKind::Cluster, _) => {
            Err("the repair of a cluster writes a backup: add --output FILE, or --dry-run".into())
        }
    }
}

fn repair_folder(args: &RepairArgs, folder: &Path, out: &mut dyn Write) -> Result<bool, BoxError> {
    // `as_folder_owner` would create the folder.
    if !folder.is_dir() {
        return Err(format!("no folder {}; check storage.embedded.path", folder.display()).into());
    }
    as_folder_owner(folder, |path| {
        let repair = Repair::plan(path)?;
        // The report comes first, so that nothing changes unless it could be shown.
        out.write_all(repair.report().as_bytes())?;
        if let Err(error) = report_unreadable_events(&path.join("events"), out) {
            writeln!(out, "Cannot read the event files: {error}")?;
        }
        out.flush()?;
        let has_losses = repair.has_losses();
        if !repair.is_needed() && has_losses {
            writeln!(out, "No repair is needed for a start, and none can undo this loss.")?;
        } else if !repair.is_needed() {
            writeln!(out, "No repair is needed. Nothing was changed.")?;
        } else if args.dry_run {
            writeln!(out, "Nothing was changed. To repair, run the command without --dry-run.")?;
        } else {
            let originals = folder.join(repair.apply()?.strip_prefix(path)?);
            let originals = originals.display();
            writeln!(out, "Repaired. The replaced files and this report are in {originals}.")?;
        }
        Ok(has_losses)
    })
}

/// Event files need no repair, because the broker skips lines that are not JSON.
fn report_unreadable_events(folder: &Path, out: &mut dyn Write) -> io::Result<()> {
    if !folder.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if !path.is_file() || path.extension().is_none_or(|extension| extension != "jsonl") {
            continue;
        }
        let mut unreadable = 0;
        for line in BufReader::new(File::open(&path)?).split(b'\n') {
            let event = serde_json::from_slice::<serde::de::IgnoredAny>(&line?);
            unreadable += u64::from(event.is_err());
        }
        if unreadable > 0 {
            writeln!(out, "{}: {unreadable} event(s) are unreadable.", path.display())?;
        }
    }
    Ok(())
}

//! Keeps the statistics of dropped messages in a file, so that a single node has them after a
//! restart.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sluice_telemetry::Throttle;
use sluice_telemetry::drop_stats::{self, DroppedRow};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// A large table is saved less often, to spare the disk.
const BYTES_PER_SECOND: u64 = 16 << 10;
const MAX_BYTES: u64 = 16 << 20;

static ERROR_LOG: Throttle = Throttle::every(Duration::from_hours(1));

/// One line of JSON for each row, the newest first.
#[derive(Clone, Debug)]
pub struct DropFile {
    path: PathBuf,
    max_bytes: u64,
}

impl DropFile {
    /// `folder` is the data folder. Rows beyond `max_bytes` are not saved.
    pub fn new(folder: &Path, max_bytes: u64) -> Self {
        Self { path: folder.join("events/dropped.jsonl"), max_bytes: max_bytes.min(MAX_BYTES) }
    }

    /// Loads the file, and then replaces it after changes, for the last time when `stop` is
    /// cancelled.
    pub(super) async fn run(&self, stop: &CancellationToken) {
        loop {
            match self.run_blocking(Self::load).await {
                Some(rows) => break drop_stats::restore(rows),
                None if stop.is_cancelled() => return,
                None => stop.run_until_cancelled(sleep(MIN_INTERVAL)).await,
            };
        }
        let (mut saved_version, mut pause) = (0, MIN_INTERVAL);
        let mut is_last = false;
        while !is_last {
            is_last = stop.run_until_cancelled(sleep(pause)).await.is_none();
            let version = drop_stats::version();
            if version != saved_version
                && let Some(bytes) = self.run_blocking(Self::save).await
            {
                saved_version = version;
                pause = MIN_INTERVAL.max(Duration::from_secs(bytes / BYTES_PER_SECOND));
            }
        }
    }

    async fn run_blocking<T: Send + 'static>(&self, work: fn(&Self) -> io::Result<T>) -> Option<T> {
        let file = self.clone();
        let result = tokio::task::spawn_blocking(move || work(&file)).await.ok()?;
        if let Err(error) = &result
            && ERROR_LOG.ready().is_some()
        {
            let path = self.path.display();
            tracing::warn!(%path, %error, "cannot keep the list of dropped messages on disk");
        }
        result.ok()
    }

    /// Skips damaged lines.
    fn load(&self) -> io::Result<Vec<DroppedRow>> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            file => file?,
        };
        let mut rows = Vec::new();
        for line in BufReader::new(file.take(MAX_BYTES)).split(b'\n') {
            if let Ok((key, value)) = serde_json::from_slice::<(String, String)>(&line?) {
                rows.extend(DroppedRow::from_pair(&(key.into_bytes(), value.into_bytes())));
            }
        }
        Ok(rows)
    }

    /// Returns the size of the file.
    fn save(&self) -> io::Result<u64> {
        // The folder also gets the audit log, which other users must not read.
        let create = |folder| DirBuilder::new().recursive(true).mode(0o750).create(folder);
        self.path.parent().map_or(Ok(()), create)?;
        let temporary = self.path.with_extension("new");
        let bytes = self.write(&temporary).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        fs::rename(temporary, &self.path)?;
        Ok(bytes)
    }

    fn write(&self, path: &Path) -> io::Result<u64> {
        let mut rows = drop_stats::rows();
        rows.sort_unstable_by_key(|row| Reverse(row.last_ms));
        let (mut out, mut bytes) = (BufWriter::new(File::create(path)?), 0);
        for (key, value) in rows.iter().map(DroppedRow::to_pair) {
            let pair = (String::from_utf8_lossy(&key), String::from_utf8_lossy(&value));
            let line = serde_json::to_string(&pair)?;
            bytes += line.len() as u64 + 1;
            if bytes > self.max_bytes {
                break;
            }
            writeln!(out, "{line}")?;
        }
        out.into_inner()?.sync_data()?;
        Ok(bytes)
    }
}

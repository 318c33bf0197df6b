//! The log's file operations on the real file system, as opposed to a simulated disk.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sluice_storage::StorageError;
use sluice_storage_io::{Disk, DiskFile};

use super::lock::FolderLock;

/// New files are filled with zeros in steps of this size, with a sync after each step. The steps
/// are small, so that they do not delay the log thread's syncs for long.
const FILL_STEP_BYTES: u64 = 1 << 20;
/// The size of each write within a step. Larger writes create larger folios (groups of pages) in
/// the page cache, and ext4 visits all blocks of a folio for every later write and sync.
const FILL_WRITE_BYTES: u64 = 64 << 10;
/// The default block size of ext4, XFS and Btrfs.
const BLOCK_BYTES: u64 = 4096;

/// The folder that contains the log's files. It is locked, so that no other process can use it.
#[derive(Debug)]
pub struct RealDisk {
    folder: PathBuf,
    /// The open folder, for `sync_dir`.
    dir: File,
    /// Tests set this limit to simulate a full disk.
    file_bytes_max: u64,
    _lock: FolderLock,
}

impl RealDisk {
    /// Locks the folder, and creates it if necessary.
    pub fn open(folder: &Path) -> Result<Arc<dyn Disk>, StorageError> {
        Self::open_limited(folder, u64::MAX)
    }

    pub(super) fn open_limited(
        folder: &Path,
        file_bytes_max: u64,
    ) -> Result<Arc<dyn Disk>, StorageError> {
        let lock = FolderLock::take(folder)?;
        let dir = File::open(folder).map_err(|error| {
            StorageError::Unavailable(format!("cannot open folder {}: {error}", folder.display()))
        })?;
        let folder = folder.to_path_buf();
        Ok(Arc::new(Self { folder, dir, file_bytes_max, _lock: lock }))
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.folder)? {
            // Skip names that are not UTF-8: they cannot belong to the log.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.folder.join(name);
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(true).open(&path)?;
        let file = RealFile { file, bytes_max: self.file_bytes_max };
        match file.grow(bytes) {
            Ok(()) => Ok(Arc::new(file)),
            Err(error) => {
                // If this fails, recovery removes the file.
                drop(std::fs::remove_file(&path));
                Err(error)
            }
        }
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = File::options().read(true).write(true).open(self.folder.join(name))?;
        Ok(Arc::new(RealFile { file, bytes_max: self.file_bytes_max }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.folder.join(from), self.folder.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.folder.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.dir.sync_all()
    }

    fn free_bytes(&self) -> Option<u64> {
        // Some network and FUSE file systems report a size of 0.
        let volume = rustix::fs::fstatvfs(&self.dir).ok().filter(|volume| volume.f_blocks > 0)?;
        Some(volume.f_bavail.saturating_mul(volume.f_frsize))
    }

    fn location(&self) -> String {
        self.folder.display().to_string()
    }
}

#[derive(Debug)]
struct RealFile {
    file: File,
    bytes_max: u64,
}

impl DiskFile for RealFile {
    fn write_at(&self, parts: &[IoSlice<'_>], at: u64) -> io::Result<usize> {
        Ok(rustix::io::pwritev(&self.file, parts, at)?)
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < into.len() {
            match self.file.read_at(&mut into[filled..], at + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn block_bytes(&self) -> u64 {
        BLOCK_BYTES
    }

    /// Allocates the space, which fails early if the disk is full, and then writes zeros. This
    /// speeds up later syncs, because overwriting a block needs no journal commit in the file
    /// system (measured: 0.16 ms instead of 4 ms while other programs sync, and 0.11 ms instead of
    /// 0.22 ms on an idle machine).
    fn grow(&self, bytes: u64) -> io::Result<()> {
        if bytes > self.bytes_max {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut at = self.size()?;
        if at >= bytes {
            return Ok(());
        }
        sluice_platform::reserve_space(&self.file, at, bytes - at)?;
        let zeros = vec![0; FILL_WRITE_BYTES as usize];
        while at < bytes {
            let step_end = bytes.min(at + FILL_STEP_BYTES);
            while at < step_end {
                let len = (step_end - at).min(FILL_WRITE_BYTES);
                self.file.write_all_at(&zeros[..len as usize], at)?;
                at += len;
            }
            self.file.sync_data()?;
        }
        Ok(())
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)?;
        self.file.sync_all()
    }
}

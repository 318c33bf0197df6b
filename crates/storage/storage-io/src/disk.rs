//! The file operations that the log needs, in one folder without subfolders.

use std::fmt;
use std::io::{self, IoSlice};
use std::sync::Arc;

/// A folder with the log's files.
///
/// `create`, `rename` and `remove` are durable only after `sync_dir`. Data from `write_at` is
/// durable only after `sync` of that file. A full disk is reported as `io::ErrorKind::StorageFull`.
pub trait Disk: Send + Sync + fmt::Debug {
    /// The names of all files, in any order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates a file of length `bytes`, filled with zeros, and allocates its space. Replaces an
    /// existing file of that name.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>>;
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    fn sync_dir(&self) -> io::Result<()>;
    /// The free space of the volume, or `None` if it is unknown.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
    /// The path of the folder, for error messages.
    fn location(&self) -> String;
}

/// An open file. Several threads can use it at the same time.
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Writes `parts` at `offset`. Returns the number of bytes written, which may be fewer than
    /// given.
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> io::Result<usize>;
    /// Reads up to `buf.len()` bytes. Returns fewer only at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Like `fdatasync`.
    fn sync(&self) -> io::Result<()>;
    /// The length of the file.
    fn size(&self) -> io::Result<u64>;
    /// The block size. To write only part of a block, the kernel may have to read the block first.
    fn block_bytes(&self) -> u64 {
        1
    }
    /// Grows the file to `bytes` with zeros and allocates the space.
    fn grow(&self, bytes: u64) -> io::Result<()>;
    /// Shortens the file to `bytes`, and syncs it.
    fn truncate(&self, bytes: u64) -> io::Result<()>;
}

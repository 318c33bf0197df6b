//! Reads a backup, to verify or to restore it.

use std::io::Read;

use sluice_storage::{FieldReader, Table};
use sluice_storage_io::Space;

use super::file::{BackupError, BackupInfo, BlockKind, BlockReader, FIRST_VERSION, read_row};
use crate::database::keyspaces::space_of;

/// What a complete backup contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    pub bytes: u64,
    pub sessions: u64,
    pub retained_messages: u64,
    pub credentials: u64,
    /// Counted only in the backup of a cluster.
    pub queued_messages: u64,
}

/// Receives the contents of a backup in order.
pub(super) trait BackupSink {
    /// Starts a file. Its path has been validated.
    fn file(&mut self, path: &str) -> Result<(), BackupError>;
    /// The next part of the current file.
    fn data(&mut self, bytes: &[u8]) -> Result<(), BackupError>;
    fn row(&mut self, space: Space, key: &[u8], value: &[u8]) -> Result<(), BackupError>;

    /// A queued message of a cluster.
    fn message(&mut self, _queue: &[u8], _message: &[u8]) -> Result<(), BackupError> {
        Ok(())
    }
}

/// Stores nothing. It is used to verify a backup.
struct Discard;

impl BackupSink for Discard {
    fn file(&mut self, _: &str) -> Result<(), BackupError> {
        Ok(())
    }

    fn data(&mut self, _: &[u8]) -> Result<(), BackupError> {
        Ok(())
    }

    fn row(&mut self, _: Space, _: &[u8], _: &[u8]) -> Result<(), BackupError> {
        Ok(())
    }
}

/// A backup whose first block has been read.
#[derive(Debug)]
pub struct BackupReader<R> {
    blocks: BlockReader<R>,
    info: BackupInfo,
}

impl<R: Read> BackupReader<R> {
    pub fn open(source: R) -> Result<Self, BackupError> {
        let mut blocks = BlockReader::open(source)?;
        let info = match blocks.next()? {
            (BlockKind::Info, data) => BackupInfo::decode(data)?,
            _ => return Err(unexpected_block(&blocks)),
        };
        Ok(Self { blocks, info })
    }

    pub fn info(&self) -> &BackupInfo {
        &self.info
    }

    /// Whether this is a cluster backup that includes sessions. Earlier builds omitted them.
    pub fn has_cluster_sessions(&self) -> bool {
        self.blocks.version > FIRST_VERSION
    }

    /// Reads the backup to its end, and checks that it is complete and not damaged. After each
    /// block, `progress` receives the number of bytes read so far.
    pub fn verify(self, progress: &mut dyn FnMut(u64)) -> Result<Contents, BackupError> {
        self.read_into(&mut Discard, progress)
    }

    pub(super) fn read_into(
        mut self,
        sink: &mut dyn BackupSink,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Contents, BackupError> {
        let mut contents = Contents::default();
        let mut space = None;
        loop {
            let (kind, data) = self.blocks.next()?;
            match (kind, space) {
                (BlockKind::File, _) => sink.file(checked_path(data)?)?,
                (BlockKind::Data, _) => sink.data(data)?,
                (BlockKind::Keyspace, _) => space = Some(keyspace(data)?),
                (BlockKind::Rows, Some(space)) => {
                    let mut rows = FieldReader::new("backup", data);
                    while !rows.is_empty() {
                        let (key, value) = read_row(&mut rows)?;
                        sink.row(space, key, value)?;
                        contents.count_row(space, key);
                    }
                }
                (BlockKind::Messages, _) => {
                    let mut rows = FieldReader::new("backup", data);
                    while !rows.is_empty() {
                        let (queue, message) = read_row(&mut rows)?;
                        sink.message(queue, message)?;
                        contents.queued_messages += 1;
                    }
                }
                (BlockKind::Failed, _) => {
                    return Err(BackupError::new(String::from_utf8_lossy(data)));
                }
                (BlockKind::End, _) => break,
                (BlockKind::Info, _) | (BlockKind::Rows, None) => {
                    return Err(unexpected_block(&self.blocks));
                }
            }
            progress(self.blocks.bytes_read());
        }
        contents.bytes = self.blocks.bytes_read();
        Ok(contents)
    }
}

impl Contents {
    fn count_row(&mut self, space: Space, key: &[u8]) {
        match space {
            Space::Table(Table::Sessions) => self.sessions += 1,
            Space::Table(Table::Retained) => self.retained_messages += 1,
            Space::Table(Table::Credentials) => self.credentials += 1,
            Space::Table(Table::Settings) if key.starts_with(b"tenant-credential/") => {
                self.credentials += 1;
            }
            Space::Table(
                Table::Subscriptions | Table::Blocked | Table::Settings | Table::Integrations,
            )
            | Space::Meta
            | Space::Queues
            | Space::Entries
            | Space::Relocated => {}
        }
    }
}

fn unexpected_block<R: Read>(blocks: &BlockReader<R>) -> BackupError {
    BackupError::new(format!("the backup is damaged before byte {}", blocks.bytes_read()))
}

fn utf8_name(data: &[u8]) -> Result<&str, BackupError> {
    std::str::from_utf8(data)
        .map_err(|_| BackupError::new("the backup has a name that is not UTF-8"))
}

/// Validates a path. A backup may come from an untrusted source, so only files in `log/` and
/// `events/` are restored.
fn checked_path(data: &[u8]) -> Result<&str, BackupError> {
    let path = utf8_name(data)?;
    let name = path.strip_prefix("log/").or_else(|| path.strip_prefix("events/"));
    match name {
        Some(name) if !name.is_empty() && !name.starts_with('.') && !name.contains('/') => Ok(path),
        Some(_) | None => Err(BackupError::new(format!("the backup has an unknown file: {path}"))),
    }
}

fn keyspace(data: &[u8]) -> Result<Space, BackupError> {
    let name = utf8_name(data)?;
    let unknown = || {
        let text = format!("unknown table {name} in the backup; it may be from a newer release");
        BackupError::new(text)
    };
    space_of(name).ok_or_else(unknown)
}

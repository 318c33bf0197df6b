//! Backups of a cluster. They have the same format as backups of a single node, but contain queued
//! messages instead of a log.

use std::io::{Read, Write};

use sluice_storage::{DataFormat, StorageError, Table};
use sluice_storage_io::Space;
use sluice_telemetry::clock::wall_ms;

use super::file::{BackupError, BackupInfo, BlockKind, BlockWriter, FORMAT_VERSION, put_row};
use super::read::{BackupReader, BackupSink, Contents};
use crate::database::BATCH_BYTES;
use crate::database::keyspaces::keyspace_name;

/// Writes the backup of a cluster.
pub struct ClusterBackupWriter<'a> {
    out: BlockWriter<'a>,
    /// The data of the next block: rows or messages, depending on `kind`.
    block: Vec<u8>,
    kind: BlockKind,
}

impl<'a> ClusterBackupWriter<'a> {
    pub fn start(out: &'a mut dyn Write) -> Result<Self, BackupError> {
        let format = DataFormat::cluster_backup();
        let info = BackupInfo { created_at_ms: wall_ms(), format, expected_bytes: 0 };
        let mut out = BlockWriter::new(out, FORMAT_VERSION)?;
        out.block(BlockKind::Info, &info.encode())?;
        Ok(Self { out, block: Vec::new(), kind: BlockKind::Rows })
    }

    /// Starts a table: the rows that are added next belong to it.
    pub fn table(&mut self, table: Table) -> Result<(), BackupError> {
        self.flush_block()?;
        self.out.block(BlockKind::Keyspace, keyspace_name(Space::Table(table)).as_bytes())
    }

    pub fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), BackupError> {
        self.add(BlockKind::Rows, key, value)
    }

    /// Adds a message to the end of a queue.
    pub fn message(&mut self, queue: &[u8], message: &[u8]) -> Result<(), BackupError> {
        self.add(BlockKind::Messages, queue, message)
    }

    fn add(&mut self, kind: BlockKind, key: &[u8], value: &[u8]) -> Result<(), BackupError> {
        if kind != self.kind {
            self.flush_block()?;
            self.kind = kind;
        }
        put_row(&mut self.block, key, value);
        if self.block.len() < BATCH_BYTES { Ok(()) } else { self.flush_block() }
    }

    fn flush_block(&mut self) -> Result<(), BackupError> {
        if !self.block.is_empty() {
            self.out.block(self.kind, &self.block)?;
            self.block.clear();
        }
        Ok(())
    }

    /// Ends the backup. `written` is the result of writing its contents; an error is recorded in
    /// the file and then returned.
    pub fn finish(mut self, written: Result<(), BackupError>) -> Result<(), BackupError> {
        match written.and_then(|()| self.flush_block()) {
            Ok(()) => self.out.block(BlockKind::End, &[]),
            Err(error) => {
                self.out.block(BlockKind::Failed, error.to_string().as_bytes())?;
                Err(error)
            }
        }
    }
}

/// A table row or a queued message from the backup of a cluster.
#[derive(Clone, Copy, Debug)]
pub enum ClusterItem<'a> {
    Row { table: Table, key: &'a [u8], value: &'a [u8] },
    Message { queue: &'a [u8], message: &'a [u8] },
}

/// Forwards rows and messages to a callback.
struct Visitor<'a>(&'a mut dyn FnMut(ClusterItem<'_>) -> Result<(), StorageError>);

fn single_node_error() -> BackupError {
    BackupError::new(
        "this is the backup of a single node: restore it with storage.type=embedded, not in a \
         cluster",
    )
}

impl BackupSink for Visitor<'_> {
    fn file(&mut self, _: &str) -> Result<(), BackupError> {
        Err(single_node_error())
    }

    fn data(&mut self, _: &[u8]) -> Result<(), BackupError> {
        Err(single_node_error())
    }

    fn row(&mut self, space: Space, key: &[u8], value: &[u8]) -> Result<(), BackupError> {
        let Space::Table(table) = space else { return Err(single_node_error()) };
        Ok((self.0)(ClusterItem::Row { table, key, value })?)
    }

    fn message(&mut self, queue: &[u8], message: &[u8]) -> Result<(), BackupError> {
        Ok((self.0)(ClusterItem::Message { queue, message })?)
    }
}

impl<R: Read> BackupReader<R> {
    /// Reads the backup of a cluster, and passes each row and message to `visit`. After each block,
    /// `progress` receives the number of bytes read so far.
    pub fn read_cluster(
        self,
        visit: &mut dyn FnMut(ClusterItem<'_>) -> Result<(), StorageError>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Contents, BackupError> {
        self.info().format.check("the backup")?;
        self.read_into(&mut Visitor(visit), progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_read_as_they_were_written() {
        let mut file = Vec::new();
        let mut backup =
            ClusterBackupWriter::start(&mut file).expect("writing to a Vec cannot fail");
        let value = vec![7; BATCH_BYTES];
        let written = [Table::Credentials, Table::Settings].into_iter().try_for_each(|table| {
            backup.table(table)?;
            backup.row(b"a", &value)?;
            backup.row(b"b", b"")
        });
        backup.finish(written).expect("writing to a Vec cannot fail");
        let mut rows = Vec::new();
        let mut visit = |item: ClusterItem<'_>| {
            if let ClusterItem::Row { table, key, value } = item {
                rows.push((table, key.to_vec(), value.len()));
            }
            Ok(())
        };
        let reader = BackupReader::open(&*file).expect("the backup is valid");
        let contents = reader.read_cluster(&mut visit, &mut |_| {}).expect("the backup is valid");
        let row = |table, key: &[u8], length| (table, key.to_vec(), length);
        let expected = [
            row(Table::Credentials, b"a", BATCH_BYTES),
            row(Table::Credentials, b"b", 0),
            row(Table::Settings, b"a", BATCH_BYTES),
            row(Table::Settings, b"b", 0),
        ];
        assert_eq!((rows.as_slice(), contents.credentials), (&expected[..], 2));
    }

    #[test]
    fn a_failed_backup_contains_the_reason() {
        let mut file = Vec::new();
        let backup = ClusterBackupWriter::start(&mut file).expect("writing to a Vec cannot fail");
        let unavailable = StorageError::Unavailable("no Kafka".into());
        assert!(backup.finish(Err(unavailable.into())).is_err());
        let read = BackupReader::open(&*file).expect("the header is valid").verify(&mut |_| {});
        assert!(read.is_err_and(|error| error.to_string().contains("no Kafka")));
    }
}

//! Compares the readers with what fjall has written, so that a change of its format is noticed.

use std::fs;
use std::io;

use fjall::{Database, KeyspaceCreateOptions};
use sluice_storage::Table;

use super::*;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn read_rows(folder: &Path, table: Table) -> Rows {
    let (state, mut rows) = (StateFiles::read(folder).expect("reads"), Rows::new());
    let visited =
        state.visit_rows(Space::Table(table), 0..state.journal.len(), &mut |key, value| {
            assert_eq!(rows.insert(key.to_vec(), value.to_vec()), None);
            Ok(())
        });
    visited.expect("reads");
    rows
}

/// fjall compresses long values in the journal, and the blocks of compacted table files.
#[test]
fn compressed_rows_are_read_from_table_files_and_the_journal() {
    let (folder, mut expected) = (tempfile::tempdir().expect("a folder"), Rows::new());
    for round in 1..=3_u8 {
        let database = Database::builder(folder.path()).worker_threads(1).open().expect("opens");
        let keyspace =
            database.keyspace("retained", KeyspaceCreateOptions::default).expect("opens");
        for key in (0..200).step_by(round.into()) {
            let value = vec![round; usize::from(key) * 50];
            keyspace.insert([key], value.as_slice()).expect("inserts");
            expected.insert(vec![key], value);
        }
        keyspace.remove([round]).expect("removes");
        expected.remove(&vec![round]);
        if round < 3 {
            keyspace.rotate_memtable_and_wait().expect("flushes");
            keyspace.major_compact().expect("compacts");
            assert!(keyspace.disk_space() < 200_000, "the blocks are compressed");
            drop((keyspace, database));
            fs::write(folder.path().join("0.jnl"), "").expect("empties the journal");
        }
    }
    assert!(read_rows(folder.path(), Table::Retained) == expected);
    assert!(
        StateFiles::read(folder.path()).and_then(|state| state.damage()).expect("reads").is_empty()
    );
}

#[test]
fn the_tables_of_an_older_database_are_identified_without_the_catalogue() {
    let folder = tempfile::tempdir().expect("a folder");
    let database = Database::builder(folder.path()).worker_threads(1).open().expect("opens");
    let names = "meta queues entries sessions subscriptions retained credentials blocked settings";
    for name in names.split(' ') {
        let keyspace = database.keyspace(name, KeyspaceCreateOptions::default).expect("opens");
        keyspace.insert("key", name).expect("inserts");
    }
    drop(database);
    fs::remove_dir_all(folder.path().join("keyspaces/0")).expect("removes");
    for (table, name) in [(Table::Sessions, "sessions"), (Table::Settings, "settings")] {
        assert_eq!(read_rows(folder.path(), table), [("key".into(), name.into())].into());
    }
}

/// A kill can leave many megabytes of an incomplete batch, in which any byte may look like a start.
#[test]
fn searching_an_incomplete_batch_does_not_read_it_many_times() {
    struct Counted(io::Cursor<Vec<u8>>, usize);
    impl io::Read for Counted {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(buffer).inspect(|count| self.1 += count)
        }
    }
    impl io::Seek for Counted {
        fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
            self.0.seek(to)
        }
    }
    let bytes = 1_u64.to_le_bytes().repeat(30_000);
    let (len, mut file) = (bytes.len(), Counted(io::Cursor::new(bytes), 0));
    assert!(batch::find_batches(&mut file, &mut |_, _| {}).expect("reads"));
    assert!(file.1 < 3 * len, "read {} bytes of {len}", file.1);
}

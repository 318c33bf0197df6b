//! Keys that exceed fjall's limit of 65,535 bytes. The in-memory database has no such limit, so
//! these tests use a real folder.

use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{Durability, Row, Stores, Table};
use sluice_storage_io::{Database, Space, WriteBatch};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST, device_queue};
use tempfile::TempDir;

use super::harness::settings;
use crate::database::fjall_database::FjallDatabase;
use crate::format::key_bytes;
use crate::{BackupReader, Embedded};

/// The lengths of the keys in the test. Each key is a prefix of the longer ones.
const LENGTHS: [usize; 4] = [1, 65_535, 65_536, 131_072];

/// The key length and the value of each subscription row.
fn subscriptions(stores: &Stores) -> Vec<(usize, Vec<u8>)> {
    let mut found = Vec::new();
    let loaded = stores.tables.load(Table::Subscriptions, &mut |_, key, value| {
        found.push((key.len(), value.to_vec()));
    });
    loaded.expect("loads");
    found.sort();
    found
}

/// The key of a subscription contains the client ID and the filter, and the key of a queue is one
/// byte longer than the client ID.
#[tokio::test]
async fn long_keys_survive_a_restart_and_a_restore() {
    let folder = TempDir::new().expect("a folder");
    let queue = device_queue(&"c".repeat(65_535));
    let expected = LENGTHS.map(|len| (len, len.to_string().into_bytes()));
    let rows = expected.iter().map(|(len, value)| Row {
        table: Table::Subscriptions,
        key: Bytes::from(vec![b'k'; *len]),
        value: Some(Bytes::copy_from_slice(value)),
    });
    let (embedded, stores) = Embedded::open(folder.path(), settings()).expect("opens");
    stores.queues.session.open(&queue, FIRST).await.expect("opens the queue");
    let outcomes = Arc::new(AppendOutcomes::default());
    let callback = Arc::<AppendOutcomes>::clone(&outcomes);
    stores.tables.put(rows.collect(), Durability::Durable, callback, 1);
    outcomes.stored(1).await;
    embedded.stop().expect("writes the last checkpoint");
    drop((embedded, stores));

    let (embedded, stores) = Embedded::open(folder.path(), settings()).expect("opens again");
    assert_eq!(subscriptions(&stores), expected);
    let backup = embedded.backups(folder.path()).start().expect("starts");
    let mut bytes = Vec::<u8>::new();
    backup.expect("no other one is running").write(&mut bytes).expect("writes");

    let target = TempDir::new().expect("a folder");
    let backup = BackupReader::open(bytes.as_slice()).expect("is a backup");
    backup.restore(target.path(), false, &[], &mut |_| {}).expect("restores");
    let (restored, stores) = Embedded::open(target.path(), settings()).expect("opens the copy");
    assert_eq!(subscriptions(&stores), expected);
    let key = key_bytes(&queue);
    assert!(restored.checkpointer.database.get(Space::Queues, &key).expect("reads").is_some());
    assert!(restored.checkpointer.queues.shard(&queue).queues.contains_key(&queue));
}

#[test]
fn a_long_key_is_replaced_and_deleted_only_in_its_own_space() {
    let folder = TempDir::new().expect("a folder");
    let database = FjallDatabase::open(folder.path(), 1 << 20).expect("opens");
    let (key, other) = (vec![b'k'; 65_536], Space::Table(Table::Sessions));
    let values = |space: Space| {
        let mut found = Vec::new();
        let scanned = database.scan(space, &[], &[], &mut |_, value| {
            found.push(value.to_vec());
            Ok(true)
        });
        scanned.expect("scans");
        assert_eq!(database.get(space, &key).expect("reads").as_ref(), found.first());
        found
    };
    for (space, value) in [(other, 1), (Space::Queues, 2), (Space::Queues, 3)] {
        let mut changes = WriteBatch::default();
        changes.put(space, key.clone(), vec![value]);
        database.commit(changes).expect("commits");
    }
    assert_eq!(values(Space::Queues), [[3_u8]]);
    let mut changes = WriteBatch::default();
    changes.delete(Space::Queues, key.clone());
    database.commit(changes).expect("commits");
    assert!(values(Space::Queues).is_empty());
    assert_eq!(values(other), [[1_u8]]);
}

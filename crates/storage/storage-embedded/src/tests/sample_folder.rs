//! A real data folder with known contents, for tests that damage its files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sluice_storage::{
    Durability, LogConsumer, LogOffset, QueueAppend, Row, StorageError, Stores, Table,
};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST, batch_of, device_queue, text};
use tempfile::TempDir;

use super::harness::{entries, settings};
use crate::{Embedded, EmbeddedSettings};

/// The bytes of each file, by its path in the data folder.
pub(super) type Files = BTreeMap<PathBuf, Vec<u8>>;

pub(super) fn read_files(folder: &Path) -> Files {
    let (mut files, mut pending) = (Files::new(), vec![folder.to_owned()]);
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(path).expect("lists");
            pending.extend(entries.map(|entry| entry.expect("lists").path()));
        } else {
            let name = path.strip_prefix(folder).expect("is in the folder");
            files.insert(name.into(), fs::read(&path).expect("reads"));
        }
    }
    files
}

/// Uses a file system in memory if there is one, because these tests cause thousands of syncs.
pub(super) fn write_files(files: &Files) -> TempDir {
    let folder = TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).expect("a folder");
    for (name, bytes) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("creates");
        fs::write(path, bytes).expect("writes");
    }
    folder
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) rows: BTreeMap<(Table, String), String>,
    pub(super) messages: Vec<String>,
}

pub(super) struct Node {
    pub(super) embedded: Embedded,
    stores: Stores,
    consumer: Box<dyn LogConsumer>,
    routed_to: LogOffset,
}

impl Node {
    pub(super) fn open(folder: &Path) -> Result<Self, StorageError> {
        let settings = EmbeddedSettings { max_log_bytes: 40 << 10, ..settings() };
        let (embedded, stores) = Embedded::open(folder, settings)?;
        let (committed, consumer) = stores.local_log.as_ref().unwrap().consumer(0);
        Ok(Self { embedded, stores, consumer, routed_to: committed.position.offset })
    }

    pub(super) async fn publish(&self, text: &str) {
        let outcomes = Arc::new(AppendOutcomes::default());
        let batch = batch_of("p", &[text], None);
        self.stores.log.append(batch, Durability::Durable, Arc::clone(&outcomes) as _, 1);
        outcomes.stored(1).await;
    }

    pub(super) async fn put(&self, table: Table, key: &str, value: Option<String>) {
        let outcomes = Arc::new(AppendOutcomes::default());
        let row = Row { table, key: key.to_owned().into(), value: value.map(Into::into) };
        self.stores.tables.put(vec![row], Durability::Durable, Arc::clone(&outcomes) as _, 1);
        outcomes.stored(1).await;
    }

    /// Publishes a message, adds all messages of the log to the queue, and writes a checkpoint.
    pub(super) async fn route_through(&mut self, last: &str) {
        self.stores.queues.session.open(&device_queue("c"), FIRST).await.expect("opens");
        self.publish(last).await;
        while self.routed_to < self.stores.local_log.as_ref().unwrap().end(0).offset {
            let batch = self.consumer.next().await.expect("reads");
            let append = QueueAppend {
                queue: device_queue("c"),
                incarnation: FIRST,
                entries: entries(&batch),
            };
            self.stores.queues.append.append(vec![append]).await.expect("appends");
            self.consumer.commit(batch.end, &mut Vec::new);
            self.routed_to = batch.end.offset;
        }
        self.embedded.checkpoint().expect("checkpoints");
    }

    pub(super) async fn contents(&self) -> Contents {
        let mut contents = Contents::default();
        let string = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("is text");
        for table in Table::ALL {
            let loaded = self.stores.tables.load(table, &mut |_, key, value| {
                contents.rows.insert((table, string(key)), string(value));
            });
            loaded.expect("loads");
        }
        let (queue, mut after) = (device_queue("c"), 0);
        loop {
            let page = self.stores.queues.session.read(&queue, FIRST, after, 1000, 1 << 20).await;
            let messages = page.expect("reads").messages;
            let Some(last) = messages.last() else { return contents };
            after = last.seq;
            contents.messages.extend(messages.iter().map(|entry| text(&entry.message)));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Stopped,
    /// Some changes are only in the journal, and later ones are only in the log.
    Killed,
}

/// Every message, key and value is unique, so a test can find it in the files.
#[derive(Default)]
pub(super) struct Sample {
    pub(super) files: Files,
    pub(super) contents: Contents,
    /// Every value that a row has ever had.
    pub(super) values: BTreeSet<String>,
}

impl Sample {
    /// The folder has removed segments, relocated messages, and changed and deleted rows. Its
    /// oldest rows are only in table files.
    pub(super) async fn create(ending: Ending) -> Self {
        let (folder, mut sample) = (write_files(&Files::new()), Self::default());
        for run in 0..3 {
            let mut node = Node::open(folder.path()).expect("opens");
            node.embedded.checkpointer.database.flush();
            for round in run * 3..run * 3 + 3 {
                sample.write_round(&node, round).await;
                let last = format!("<end of round {round}>");
                node.route_through(&last).await;
                sample.contents.messages.push(last);
            }
            if run == 2 && ending == Ending::Killed {
                sample.write_round(&node, 9).await;
                // Dropping the engine writes no checkpoint, but marks the end of the log.
                let last = node.embedded.checkpointer.wal.segments().pop().expect("a segment");
                drop(node);
                let path = folder.path().join(format!("log/{:016x}.wal", last.base.get()));
                let mut bytes = fs::read(&path).expect("reads");
                bytes[(last.end - last.base + 4096) as usize..][..32].fill(0);
                fs::write(path, bytes).expect("writes");
            } else {
                node.embedded.stop().expect("stops");
            }
            if run == 0 {
                // fjall replaces its journal only after 64 MB.
                fs::remove_file(folder.path().join("state/0.jnl")).expect("removes");
                fs::write(folder.path().join("state/1.jnl"), "").expect("writes");
            }
        }
        sample.files = read_files(folder.path());
        // A copy of the in-use mark would be refused.
        sample.files.insert("LOCK".into(), Vec::new());
        sample.files.insert("events/audit-1.jsonl".into(), b"{}\n".to_vec());
        sample.files.insert("login.key".into(), b"unknown to the engine".to_vec());
        sample
    }

    async fn write_round(&mut self, node: &Node, round: usize) {
        for table in Table::ALL {
            let key = |round, number| format!("<{round}{number} {table:?}>");
            let mut changes: Vec<_> = (0..4).map(|number| (key(round, number), true)).collect();
            if let Some(earlier) = round.checked_sub(3) {
                changes.extend([(key(earlier, 0), true), (key(earlier, 1), false)]);
            }
            for (key, exists) in changes {
                let value = exists.then(|| format!("{key} from round {round} {:.<400}", ""));
                node.put(table, &key, value.clone()).await;
                self.values.extend(value.clone());
                match value {
                    Some(value) => self.contents.rows.insert((table, key), value),
                    None => self.contents.rows.remove(&(table, key)),
                };
            }
            let message = format!("<message {round} {table:?}>{:.<600}", "");
            node.publish(&message).await;
            self.contents.messages.push(message);
        }
    }
}

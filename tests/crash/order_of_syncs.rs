//! INV-1: checks the order of the broker's file and socket operations. They are recorded by the
//! shim (`lost_writes.c`), a library that is preloaded into the broker.

use std::path::Path;

use sluice_harness::support::wire::{QOS_1, QOS_2};
use sluice_harness::support::{AckKind, Client, Connect, Start, Will, wire};

use crate::journal::{Change, JournalEntry};
use crate::lost_writes::{Disk, on_lossy_disk};

fn has_bytes(bytes: &[u8], text: &[u8]) -> bool {
    bytes.windows(text.len()).any(|window| window == text)
}

/// Checks that the message was written and synced before the acknowledgement was sent.
#[track_caller]
fn assert_synced_before(journal: &[JournalEntry], text: &[u8], ack: &[u8]) {
    let written = journal.iter().find_map(|entry| match &entry.change {
        Change::Written(written) if has_bytes(&written.new, text) => {
            Some((entry.sequence, written.inode))
        }
        _ => None,
    });
    let (written, file) = written.expect("the message is written to a file");
    let synced = journal.iter().find_map(|entry| match entry.change {
        Change::Synced { inode, synced_to } if inode == file && synced_to >= written => {
            Some(entry.sequence)
        }
        _ => None,
    });
    let synced = synced.expect("the file is synced");
    let sent = journal.iter().find_map(|entry| match &entry.change {
        Change::Sent { bytes, .. } if has_bytes(bytes, ack) => Some(entry.sequence),
        _ => None,
    });
    let sent = sent.expect("the acknowledgement is sent");
    assert!(
        written < synced && synced < sent,
        "write {written}, sync {synced}, acknowledgement {sent}"
    );
}

/// INV-1, MQTT-4.3.2-4, MQTT-4.3.3-8: the log is synced before PUBACK and PUBREC are sent. The same
/// applies to the record of a PUBREL before PUBCOMP.
#[test]
fn the_log_is_synced_before_the_acknowledgement_is_sent() {
    let start = on_lossy_disk(Start::new().env("LOST_WRITES_SYNC_WAIT_US", 3000));
    let broker = start.start();
    let disk = Disk::of(&broker);
    let mut publisher = Client::connect(&broker, &Connect::v311("traced"));
    disk.trace();
    let before = disk.syncs();
    publisher.send(&wire::publish(publisher.level, QOS_1, "t", 0x4142, &[], "the first message"));
    publisher.wait_for_ack(AckKind::Puback, 0x4142);
    assert!(disk.syncs() > before, "the shim saw no fdatasync of the log");
    publisher.send(&wire::publish(publisher.level, QOS_2, "t", 0x4344, &[], "the second message"));
    publisher.wait_for_ack(AckKind::Pubrec, 0x4344);
    let released = disk.journal().len();
    publisher.send(&wire::ack(6, 0x4344));
    publisher.wait_for_ack(AckKind::Pubcomp, 0x4344);

    let journal = disk.journal();
    assert_synced_before(&journal, b"the first message", &[0x40, 2, 0x41, 0x42]);
    assert_synced_before(&journal, b"the second message", &[0x50, 2, 0x43, 0x44]);
    let rest = &journal[released..];
    let synced = rest.iter().position(|entry| matches!(entry.change, Change::Synced { .. }));
    let acknowledged = rest.iter().position(|entry| {
        matches!(&entry.change, Change::Sent { bytes, .. } if has_bytes(bytes, &[0x70, 2, 0x43, 0x44]))
    });
    assert!(synced.is_some() && synced < acknowledged, "PUBCOMP was sent before the sync");
}

/// IN-1: every message is written to the log before it is delivered, including QoS 0 messages and
/// Wills.
#[test]
fn messages_are_logged_before_delivery() {
    let start = on_lossy_disk(Start::new());
    let broker = start.start();
    let disk = Disk::of(&broker);
    let mut sub = Client::connect(&broker, &Connect::v311("sub"));
    sub.subscribe("t", 0);
    let will = Will::new("t", "the last will");
    let mut publisher = Client::connect(&broker, &Connect::v311("pub").will(will));
    disk.trace();
    // The session's table row already contains the Will, so ignore all earlier writes.
    let before = disk.journal().len();
    publisher.publish("t", "at most once", 0);
    assert_eq!(sub.recv_and_ack().payload(), "at most once");
    publisher.reset();
    assert_eq!(sub.recv_and_ack().payload(), "the last will");
    let journal = &disk.journal()[before..];
    for text in ["at most once", "the last will"] {
        let text = text.as_bytes();
        let written = journal.iter().position(
            |entry| matches!(&entry.change, Change::Written(written) if has_bytes(&written.new, text)),
        );
        let sent = journal.iter().position(
            |entry| matches!(&entry.change, Change::Sent { bytes, .. } if has_bytes(bytes, text)),
        );
        assert!(written.is_some() && written < sent, "written {written:?}, sent {sent:?}");
    }
}

/// The shim sees all changes of the log and of the state database: data, directory entries and
/// syncs. The crash tests can simulate the loss of a change only if the shim has seen it.
#[test]
fn the_shim_sees_all_file_changes() {
    let start = on_lossy_disk(Start::new());
    let mut broker = start.start();
    let disk = Disk::of(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("seen").persistent());
    client.subscribe("t", 1);
    client.publish("t", "x", 1);
    client.disconnect();
    broker.stop();
    let journal = disk.journal();
    let data = broker.folder().join("data");
    let created_files = |folder: &Path| {
        let inodes = journal.iter().filter_map(|entry| match &entry.change {
            Change::Created { path, inode } if path.starts_with(folder) => Some(*inode),
            _ => None,
        });
        inodes.collect::<Vec<u64>>()
    };
    for folder in ["log", "state"] {
        let files = created_files(&data.join(folder));
        assert!(!files.is_empty(), "no file was created in {folder}");
        let written_to = |entry: &&JournalEntry| match &entry.change {
            Change::Written(written) => files.contains(&written.inode),
            _ => false,
        };
        assert!(journal.iter().filter(written_to).count() > 0, "no write to {folder}");
        let synced = |entry: &&JournalEntry| match &entry.change {
            Change::Synced { inode, .. } => files.contains(inode),
            _ => false,
        };
        assert!(journal.iter().filter(synced).count() > 0, "no sync of {folder}");
        let folder_synced = |entry: &&JournalEntry| match &entry.change {
            Change::FolderSynced { path, .. } => path.starts_with(data.join(folder)),
            _ => false,
        };
        assert!(journal.iter().filter(folder_synced).count() > 0, "no sync of the folder {folder}");
    }
    // The shim must have seen every file that exists.
    let mut unseen = Vec::new();
    let mut folders = vec![data];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
            if entry.metadata().unwrap().is_dir() {
                folders.push(entry.path());
            } else if entry.metadata().unwrap().len() > 0 {
                let inode = std::os::unix::fs::MetadataExt::ino(&entry.metadata().unwrap());
                let seen = journal.iter().any(|entry| match &entry.change {
                    Change::Written(written) => written.inode == inode,
                    _ => false,
                });
                if !seen {
                    unseen.push(entry.path());
                }
            }
        }
    }
    assert!(unseen.is_empty(), "the shim did not see writes to {unseen:?}");
}

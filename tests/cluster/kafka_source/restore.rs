//! A source after the restore of a backup.

use sluice_harness::operator::{self, Operator};
use sluice_harness::support::Broker;

use super::setup::{Backend, Saved, device, receive_once, single_node};
use crate::cluster_backup::{back_up, check, sluice};

#[test]
fn a_restored_node_reads_the_discarded_records_again() {
    discarded_records_are_read_again(single_node().start());
}

#[test]
fn a_restored_cluster_reads_the_discarded_records_again() {
    discarded_records_are_read_again(operator::setup().start());
}

fn discarded_records_are_read_again(mut broker: Broker) {
    let backend = Backend::new();
    device(&broker).disconnect();
    let mut source = Saved::new(&broker, &backend.source());
    let pause = |source: &Saved, broker: &Broker| {
        source.post("pause");
        source.await_status(broker, "state", "PAUSED");
    };
    backend.send_numbers(0..3);
    backend.await_committed(&broker, 3);
    pause(&source, &broker);
    // These are older than the backup, so a rewind to its time would miss them.
    backend.send_numbers(3..9);
    source.await_status(&broker, "lagMessages", 6);
    let file = broker.folder().join("backup");
    check(&back_up(&broker, &file), true, "");

    source.post("resume");
    backend.send_numbers(9..12);
    backend.await_committed(&broker, 12);
    pause(&source, &broker);
    broker.stop();
    let restore = ["restore", file.to_str().unwrap(), "--overwrite"];
    check(&sluice(&restore, &broker.storage_settings()), true, "restored");
    broker.start_again();

    source.operator = Operator::login(&broker);
    source.await_status(&broker, "lagMessages", 9);
    source.post("resume");
    receive_once(&mut device(&broker), 0..12);
}

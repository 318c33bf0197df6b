//! The footprint of a node. `benches/small` runs one on a small volume and under a memory limit.

use std::path::Path;

use sluice_harness::support::{Client, Connect, Start};

fn folder_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).unwrap().map(Result::unwrap);
    let sizes = entries.map(|entry| match entry.metadata().unwrap() {
        metadata if metadata.is_dir() => folder_bytes(&entry.path()),
        metadata => metadata.len(),
    });
    sizes.sum()
}

#[test]
fn an_empty_node_takes_little_disk_space() {
    // This is the default, which the harness overrides.
    let mut broker = Start::new().env("STORAGE_EMBEDDED_SEGMENT_BYTES", 64 << 20).start();
    Client::connect(&broker, &Connect::v5("p")).publish("t", "m", 1);
    broker.restart();
    broker.stop();
    let bytes = folder_bytes(&broker.data());
    assert!(bytes < 32 << 20, "{bytes} bytes");
}

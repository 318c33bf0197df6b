//! The recordings in the current data format, which nodes open without a conversion.

use std::path::{Path, PathBuf};

use sluice_harness::scenarios::{stored_features, stored_groups};
use sluice_harness::services::services;
use sluice_harness::support::Broker;
use sluice_harness::support::releases::{self, has_groups, is_preview, release_files};

use super::check::check;
use super::fill::{self, End, node};
use super::recording::{Recording, Site};
use super::{CONVERTED, file, start_together};

const RELEASES_IN_FORMAT_1: [&str; 2] = ["e96d0f33", "79f6490a"];

fn recordings(end: End) -> Vec<PathBuf> {
    let mut files = release_files(end.file_name());
    files.retain(|path| !RELEASES_IN_FORMAT_1.map(|release| file(release, end)).contains(path));
    assert!(!files.is_empty());
    files
}

fn check_release(nodes: &[Broker], path: &Path) {
    check(nodes);
    if !is_preview(path) {
        stored_features::check(nodes);
    }
    if has_groups(path) {
        stored_groups::check(&nodes[0]);
    }
}

fn three_nodes_open(end: End) {
    let services = services();
    if let Some(release) = releases::Recording::requested() {
        fill::record(&Site::new(services), &release, end)
            .write(&release.folder.join(end.file_name()));
    }
    for path in recordings(end) {
        let site = Site::new(services);
        site.load(&Recording::read(&path));
        let nodes = start_together(&site);
        check_release(&nodes, &path);
        assert!(!nodes.iter().any(|node| node.log().contains(CONVERTED)));
    }
}

#[test]
fn three_nodes_open_a_stopped_cluster() {
    three_nodes_open(End::Stopped);
}

#[test]
fn three_nodes_open_a_killed_cluster() {
    three_nodes_open(End::Killed);
}

mod long {
    use redis::Commands;

    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_node_finds_all_data_in_kafka_alone() {
        let services = services();
        for path in [End::Stopped, End::Killed].into_iter().flat_map(recordings) {
            let site = Site::new(services);
            site.load(&Recording::read(&path));
            site.key_names("*").iter().for_each(|key| site.redis().del(key).unwrap());
            check_release(&[node(&site, "old1").start()], &path);
        }
    }
}

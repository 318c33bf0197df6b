//! `sluice import` into a cluster, from a broker that is running.

use sluice_harness::scenarios::live_move::{guide, sessions};
use sluice_harness::support::{Broker, Start};

fn two_nodes(start: Start) -> Vec<Broker> {
    let first = start.clone().env("TB_SERVICE_ID", "a").start();
    let storage = first.storage_settings();
    let second = storage.iter().fold(start, |start, (name, value)| start.env(name, value));
    vec![first, second.env("TB_SERVICE_ID", "b").start()]
}

#[test]
fn sessions_of_emqx_and_tbmq_keep_receiving() {
    sessions::imported_sessions_keep_receiving(two_nodes);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn the_guide_moves_a_busy_fleet_from_mosquitto() {
        guide::a_fleet_moves_without_loss(two_nodes, 12, 60);
    }
}

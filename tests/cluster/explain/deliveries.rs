//! Any node tells which messages a client has missed.

use sluice_harness::scenarios::explain::deliveries;

use crate::nodes::nodes_with;

#[test]
fn the_counts_of_a_period_match_what_clients_received() {
    deliveries::run(&mut nodes_with(2, &deliveries::SETTINGS, &["open access"]));
}

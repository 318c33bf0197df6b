//! Random operations of two tenants that use equal names, and whose clients move between nodes.

use sluice_harness::operator::setup_basic;
use sluice_harness::scenarios::twin_tenants;
use sluice_harness::support::Broker;

use crate::nodes::nodes_from;

/// The nodes keep their long timeouts, so that they refuse no CONNECT after a crash.
fn nodes(count: usize) -> Vec<Broker> {
    nodes_from(&setup_basic().allow_log("WARN"), &vec![Vec::new(); count], &[])
}

#[test]
fn tenants_with_equal_names_get_exactly_their_own_messages() {
    twin_tenants::run(&mut nodes(2), 0, 1);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn tenants_stay_apart_for_many_seeds() {
        for seed in twin_tenants::seeds(1..9) {
            twin_tenants::run(&mut nodes(3), seed, 3);
        }
    }
}

//! Random operations of two tenants that use equal names.

use sluice_harness::operator::setup_basic;
use sluice_harness::scenarios::twin_tenants;

#[test]
fn tenants_with_equal_names_get_exactly_their_own_messages() {
    twin_tenants::run(&mut [setup_basic().start()], 0, 1);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn tenants_stay_apart_for_many_seeds() {
        for seed in twin_tenants::seeds(1..21) {
            twin_tenants::run(&mut [setup_basic().start()], seed, 3);
        }
    }
}

//! Changes to the configuration of a running cluster.

use sluice_harness::scenarios::remedies;

use crate::nodes::nodes_from;

#[test]
fn a_reload_applies_every_setting_that_a_problem_advises() {
    remedies::run(|start| nodes_from(&start, &[Vec::new(), Vec::new()], &[]));
}

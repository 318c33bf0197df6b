//! Any node explains where a past message went, whichever node served its clients.

mod causes;
mod deliveries;

use sluice_harness::scenarios::explain::outcomes as scenarios;
use sluice_harness::scenarios::explain::stage;

use crate::nodes::nodes_with;

#[test]
fn every_outcome_is_explained_before_and_after_a_crash() {
    let allowed = ["open access", "missed its heartbeats"];
    let mut nodes = nodes_with(2, &stage::SETTINGS, &allowed);
    let script = scenarios::run(&nodes[0], &nodes[1]);
    nodes[0].kill_and_restart();
    script.ask(&nodes[0], true);
}

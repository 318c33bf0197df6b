//! Any node explains where a past message went, whichever node served its clients.

#[path = "../../broker/explain/scenarios.rs"]
mod scenarios;
#[path = "../../broker/explain/stage.rs"]
mod stage;

use crate::nodes::nodes_with;

#[test]
fn every_outcome_is_explained_before_and_after_a_crash() {
    let allowed = ["open access", "missed its heartbeats"];
    let Some(mut nodes) = nodes_with(2, &stage::SETTINGS, &allowed) else { return };
    let script = scenarios::run(&nodes[0], &nodes[1]);
    nodes[0].kill_and_restart();
    script.ask(&nodes[0], true);
}

//! Rewrite rules, sender properties and Sparkplug B across nodes.

use sluice_harness::scenarios::message_rules as scenarios;

use crate::nodes::nodes_with;

#[test]
fn rules_apply_on_all_nodes() {
    let nodes = nodes_with(2, &scenarios::SETTINGS, &scenarios::WARNINGS);
    let (a, b) = (&nodes[0], &nodes[1]);
    scenarios::prepare(a, b);
    scenarios::rewrites_in_both_directions(a, b);
    scenarios::keeps_topic_rules(a, b);
    scenarios::names_the_sender(a, b);
    scenarios::retains_births(a, b);
    scenarios::store_state(a);
    scenarios::check_state(b);
}

mod long {
    use super::scenarios;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn rules_subscriptions_and_births_survive_a_crash_and_a_restore() {
        scenarios::survives_a_crash_and_a_restore();
    }
}

//! Rewrite rules, sender properties and Sparkplug B across nodes.

use sluice_harness::scenarios::{message_rules as scenarios, rewrite_moves};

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

#[test]
fn subscriptions_follow_the_rules_on_all_nodes() {
    let nodes = nodes_with(2, &scenarios::SETTINGS, &scenarios::WARNINGS);
    rewrite_moves::run_all(&nodes[0], &nodes[1]);
}

mod long {
    use serde_json::json;
    use sluice_harness::operator::Operator;
    use sluice_harness::support::{Client, Connect};

    use super::{nodes_with, rewrite_moves, scenarios};

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn a_fleet_follows_the_rules_although_a_node_fails() {
        let mut nodes = nodes_with(2, &scenarios::SETTINGS, &["WARN"]);
        rewrite_moves::a_fleet_moves(&nodes, 3000);
        let admin = Operator::login(&nodes[0]);
        nodes[1].kill();
        let remove = || admin.post("/api/rewrite-change", &json!({ "remove": 1 }));
        let mut reply = remove();
        if reply.status == 503 {
            assert!(reply.text.contains("the rules are unchanged"), "{}", reply.text);
            reply = remove();
        }
        assert_eq!(reply.ok()["movedCount"], 3000);
        Client::connect(&nodes[0], &Connect::v5("")).publish("van/1", "", 1);
        scenarios::expect(&mut rewrite_moves::device(&nodes[0], "van-1", &[]), "van/1");
    }

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn rules_subscriptions_and_births_survive_a_crash_and_a_restore() {
        scenarios::survives_a_crash_and_a_restore();
    }
}

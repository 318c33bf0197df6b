//! Rewrite rules, sender properties and Sparkplug B across nodes.

mod wills;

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

    /// The death of the coordinator keeps the other node in the middle of the move for a minute.
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    #[cfg(debug_assertions)]
    fn a_client_at_its_limit_gets_both_filters_during_a_move() {
        let trigger = tempfile::NamedTempFile::new().unwrap();
        let fail_point = format!("rewrite.added:1:{}", trigger.path().display());
        let own = [("SLUICE_FAIL_POINT", &*fail_point), ("MQTT_SUBSCRIPTION_MAX_PER_CLIENT", "1")];
        let mut nodes = nodes_with(2, &[&scenarios::SETTINGS[..], &own].concat(), &["WARN"]);
        let rule = rewrite_moves::rename("tram", "line");
        let _unanswered = Operator::login(&nodes[1]).start_post("/api/rules/rewrite", &rule);
        nodes[1].await_exit();

        let mut tram = rewrite_moves::device(&nodes[0], "tram", &["tram/4"]);
        let admin = Operator::login(&nodes[0]);
        rewrite_moves::await_filters(&nodes[0], &admin, "tram", &["line/4", "tram/4"]);
        assert_eq!(tram.subscribe("tram/5", 1), 0x80);
    }

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn rules_subscriptions_and_births_survive_a_crash_and_a_restore() {
        scenarios::survives_a_crash_and_a_restore();
    }
}

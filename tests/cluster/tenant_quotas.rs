//! The quotas and the usage of tenants in a cluster.

use sluice_harness::scenarios::tenant_quotas::{self as cases, ALLOWED_LOG, NO_BURSTS, SETTINGS};
use sluice_harness::support::Broker;

use crate::nodes::nodes_with;

/// With bursts, a queue could keep its messages if its owner learns of a disconnect late.
fn two_nodes() -> Vec<Broker> {
    nodes_with(2, &[&SETTINGS[..], &[NO_BURSTS]].concat(), &ALLOWED_LOG)
}

#[test]
fn each_quota_holds_across_nodes() {
    cases::each_quota_holds(&two_nodes());
}

mod long {
    use std::time::{Duration, Instant};

    use serde_json::json;
    use sluice_harness::problem_watcher::await_checks;

    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn counts_and_usage_remain_after_a_restart() {
        let mut nodes = two_nodes();
        cases::each_quota_holds(&nodes);
        nodes.iter_mut().for_each(Broker::stop);
        for node in &mut nodes {
            node.change_setting(NO_BURSTS.0, "auto");
            node.start_again();
        }
        // A queue that overflows while its partition moves to the second node would get 60 s.
        await_checks(&nodes[1], 5.0);
        cases::counts_and_usage_remain(&nodes);
    }

    /// A slow machine can only lower the count.
    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn the_nodes_divide_a_rate() {
        let nodes = two_nodes();
        let site = cases::Site::create(&nodes, "acme", &json!({ "messagesPerSecond": 20 }));
        let mut clients = [site.connect(0, "a"), site.connect(1, "b")];
        let mut publish_for = |seconds| {
            let (end, mut count) = (Instant::now() + Duration::from_secs(seconds), 0);
            while Instant::now() < end {
                assert_eq!(clients[count % 2].publish("t", "m", 1), 0);
                count += 1;
            }
            count
        };
        publish_for(12);
        let count = publish_for(5);
        println!("{count} messages in 5 s");
        assert!(count <= 125, "{count}");
    }
}

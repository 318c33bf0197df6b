//! Replays of past messages in a cluster.

#[path = "../../broker/replay/cases.rs"]
mod cases;
#[path = "../../broker/replay/million.rs"]
mod million;

use crate::nodes::nodes_with;

#[test]
fn clients_replay_the_messages_of_another_node() {
    let Some(mut nodes) = nodes_with(2, &cases::SETTINGS, &["WARN"]) else { return };
    cases::run_all(&mut nodes);
}

mod long {
    use serde_json::json;

    use super::{cases, million, nodes_with};

    #[test]
    fn a_replay_never_skips_deleted_messages_silently() {
        let allowed = ["open access", cases::OVERTAKEN];
        let Some(nodes) = nodes_with(1, &cases::SETTINGS, &allowed) else { return };
        cases::an_overtaken_client_is_told(&nodes, |publisher, admin| {
            cases::set_history(admin, &json!({ "maxBytes": 4 << 20 }));
            for _ in 0..12 {
                publisher.publish("filler", vec![0; 900_000], 1);
            }
        });
    }

    #[test]
    fn a_million_messages_are_replayed_beside_live_traffic() {
        let Some(nodes) = nodes_with(2, &cases::SETTINGS, &["WARN"]) else { return };
        million::run(&nodes);
    }
}

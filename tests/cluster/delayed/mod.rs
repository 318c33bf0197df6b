//! `$delayed/<seconds>/<topic>` in a cluster.

use sluice_harness::scenarios::delayed as cases;
use tempfile::NamedTempFile;

use crate::nodes::nodes_with_own_settings;

#[test]
fn another_node_publishes_the_rest_when_one_dies() {
    let trigger = NamedTempFile::new().unwrap();
    let common = cases::SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    // The first node publishes the messages.
    let mut first = common.clone();
    first.push(("SLUICE_FAIL_POINT".into(), cases::fail_point(trigger.path())));
    let mut nodes = nodes_with_own_settings(&[first, common], &["WARN"]);
    cases::messages_arrive_when_due(&nodes[1], &nodes[0]);
    cases::limits_apply_until_messages_are_cancelled(&nodes[0], &nodes[1]);
    cases::publish_many(&nodes[0]);
    assert!(!nodes[0].await_exit().success());
    cases::each_is_published_once(&nodes[1]);
}

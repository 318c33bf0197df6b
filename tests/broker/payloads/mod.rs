//! Protobuf and Sparkplug B payloads become JSON.

mod charts;
mod compression;
mod expressions;
mod inner_messages;
mod limits;

use std::process::Command;

use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::{chromium, packages_folder, script, text};
use sluice_harness::scenarios::browse::ctl;
use sluice_harness::scenarios::payloads::{protobuf, sparkplug};
use sluice_harness::support::{Client, Connect};

use crate::backup::{back_up, restart_from, succeeds};

#[test]
#[ignore = "needs protoc: use `tests/run`"]
fn a_schema_decodes_payloads_also_after_a_crash_and_a_restore() {
    let mut broker = operator::setup().env("STORAGE_TYPE", "embedded").start();
    protobuf::a_binding_makes_payloads_readable(&broker, &broker);
    broker.kill_and_restart();
    protobuf::the_binding_is_in_force(&broker);
    let (admin, backup) = (Operator::login(&broker), broker.folder().join("backup"));
    succeeds(&back_up(&broker, &backup));
    assert!(ctl(&admin, "schemas show plant").contains("message Brief {"));
    for command in ["unbind plant/#", "unbind plant/+", "delete plant"] {
        ctl(&admin, &format!("schemas {command}"));
    }
    assert_eq!(ctl(&admin, "schemas list"), "none found\n");
    restart_from(&backup, &mut broker);
    protobuf::the_binding_is_in_force(&broker);
}

#[test]
#[ignore = "needs Node.js: use `tests/run`"]
fn aliases_come_from_the_preceding_birth_also_after_a_crash() {
    let mut broker = operator::setup().start();
    let data = sparkplug::change_aliases(&broker, &broker);
    let all = sparkplug::leave_births_only_in_a_queue(&broker, &broker);
    broker.kill_and_restart();
    sparkplug::each_message_has_its_own_birth(&broker, &data);
    sparkplug::tenants_have_their_own_births(&broker, &broker);
    Operator::login(&broker).request("PUT", "/api/history", Some(r#"{"enabled":false}"#)).ok();
    sparkplug::the_queue_supplies_the_births(&broker, &all);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn the_console_binds_a_schema_and_shows_payloads() {
        let broker = operator::setup().start();
        let mut oven = Client::connect(&broker, &Connect::v5("oven"));
        oven.publish("plant/1", protobuf::reading(), 1);
        oven.publish("plant/1", [0xFF], 1);
        let mut node = Command::new("node");
        node.arg(script("schemas_console.js"))
            .env("NODE_PATH", packages_folder().join("node_modules"));
        let url = format!("http://{}/", broker.http_address());
        let output = node.args([&url, PASSWORD, chromium()]).output().unwrap();
        assert!(output.status.success(), "{}", text(&output));
    }
}

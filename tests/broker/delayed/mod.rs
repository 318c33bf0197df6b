//! `$delayed/<seconds>/<topic>`.

use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::scenarios::delayed as cases;
use sluice_harness::support::{Client, Connect, Start};
use tempfile::NamedTempFile;

use crate::backup::{back_up, restart_from, succeeds};
use crate::ctl_command::Ctl;

#[test]
fn messages_wait_within_limits_and_can_be_cancelled() {
    let setup =
        cases::SETTINGS.iter().fold(Start::new(), |all, (name, value)| all.env(name, value));
    let broker = setup.start();
    cases::messages_arrive_when_due(&broker, &broker);
    cases::limits_apply_until_messages_are_cancelled(&broker, &broker);
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs fail points")]
fn a_crash_neither_loses_nor_repeats_a_message() {
    let trigger = NamedTempFile::new().unwrap();
    let setup = operator::setup().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 600_000);
    let mut broker = setup.env("SLUICE_FAIL_POINT", cases::fail_point(trigger.path())).start();
    cases::publish_many(&broker);
    assert!(!broker.await_exit().success());
    drop(trigger);
    broker.start_again();
    cases::each_is_published_once(&broker);
}

#[test]
fn an_allowed_message_is_in_backups_and_in_ctl() {
    let mut broker = operator::setup_basic().env("STORAGE_TYPE", "embedded").start();
    let patterns = ["lamp", r"\$delayed/.*"];
    let rules = json!({ "pubAuthRulePatterns": patterns, "subAuthRulePatterns": [] });
    let value = json!({ "userName": "u", "password": PASSWORD, "authRules": rules });
    Operator::login(&broker).credential("u", &value);
    let mut client = Client::connect(&broker, &Connect::v5("switch").user("u").password(PASSWORD));
    assert_eq!(client.publish("$delayed/900/door", "open", 1), 0x87);
    assert_eq!(client.publish("$delayed/900/lamp", "off", 1), 0);
    let (file, message) = (broker.folder().join("backup"), cases::waiting(&broker, 1).remove(0));
    succeeds(&back_up(&broker, &file));

    let (ctl, id) = (Ctl::new(&broker), message["id"].as_str().unwrap());
    ctl.log_in();
    assert!(ctl.run(&["delayed", "list"]).contains(id));
    ctl.run(&["delayed", "cancel", id]);
    broker.kill_and_restart();
    cases::waiting(&broker, 0);
    restart_from(&file, &mut broker);
    assert_eq!(cases::waiting(&broker, 1), [message]);
}

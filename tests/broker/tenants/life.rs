//! An operator creates, suspends, deletes and restores tenants.

use std::process::Command;

use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::{chromium, packages_folder, script, text};
use sluice_harness::scenarios::tenant_life as cases;
use sluice_harness::support::{Broker, Client, Connect, Start};
use tempfile::NamedTempFile;

use crate::backup::{back_up, fails, restart_from};
use crate::ctl_command::Ctl;

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs fail points")]
fn a_deletion_survives_a_crash_and_a_backup_undoes_it() {
    let trigger = NamedTempFile::new().unwrap();
    let start = Start::new().env("STORAGE_TYPE", "embedded");
    let settings = cases::settings(Some(trigger.path()));
    let mut broker = settings.iter().fold(start, |all, (name, value)| all.env(name, value)).start();
    cases::a_name_is_given_once_and_takes_nothing_unasked(&broker, &broker);
    cases::fill(&broker, &broker);
    cases::a_suspension_loses_nothing(&broker, &broker);
    let backup = broker.folder().join("backup");
    let printed = text(&back_up(&broker, &backup));
    assert!(printed.contains(" 3 credentials"), "{printed}");
    let _request = cases::begin_deletion(&broker);
    assert!(!broker.await_exit().success());
    drop(trigger);
    broker.start_again();
    cases::a_later_tenant_inherits_nothing(&broker);
    restart_from(&backup, &mut broker);
    cases::the_first_tenant_is_back(&broker);
}

fn member_of_acme(broker: &Broker, operator: &Operator) -> Client {
    operator.tenant_credential("acme", "pump", &json!({ "userName": "pump" }));
    let mut pump = Client::connect(broker, &Connect::v5("pump").user("pump").persistent());
    pump.retain("level", "7");
    pump
}

#[test]
fn ctl_manages_tenants_and_each_change_is_audited() {
    let broker = operator::setup_basic().start();
    let (ctl, operator) = (Ctl::new(&broker), Operator::login(&broker));
    ctl.log_in();
    let run = |line: &str| {
        let printed = ctl.run(&Vec::from_iter(["tenants"].into_iter().chain(line.split(' '))));
        Vec::from_iter(printed.split_whitespace()).join(" ")
    };
    run("create acme --connections 5 --sessions 6");
    let quotas = run("quotas acme --sessions unlimited --queue-length 9");
    assert!(quotas.contains("connections 0 5 sessions 0 unlimited"), "{quotas}");
    run("suspend acme");
    assert!(run("list --search ac").contains("acme suspended"));
    run("resume acme");
    let mut pump = member_of_acme(&broker, &operator);
    broker.eventually("the usage has a day", |_| run("usage acme").contains("MESSAGES IN"));
    assert!(run("delete acme --dry-run").contains("retained messages: 1"));
    fails(&ctl.run_with(&["tenants", "delete", "acme"], ""), "--yes");
    pump.ping();
    run("delete acme --yes");
    pump.expect_close();
    assert_eq!(run("list"), "none found");
    let entries = ["created", "quotas changed", "suspended", "resumed", "deleted"];
    broker.eventually("the audit log has all changes", |_| {
        let log = operator.get("/api/audit-log").text;
        entries.iter().all(|action| log.contains(&format!("tenant {action}")))
            && log.contains("acme (connections 5, queueLength 9)")
    });
}

#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn the_console_manages_tenants() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    operator.tenant("acme");
    let _pump = member_of_acme(&broker, &operator);
    let output = Command::new("node")
        .arg(script("tenants_console.js"))
        .args([&format!("http://{}/", broker.http_address()), PASSWORD, chromium()])
        .env("NODE_PATH", packages_folder().join("node_modules"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output));
    broker.eventually("acme is gone", |_| operator.get("/api/tenants/acme").status == 404);
    let quotas = &operator.get("/api/tenants/globex").ok()["quotas"];
    assert!(quotas["delayedMessages"] == 0 && quotas["sessions"].is_null(), "{quotas}");
}

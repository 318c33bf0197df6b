//! Who can administer a broker, and how it is reconfigured while it runs.

mod accounts;
mod audit_log;
mod identity_provider;
#[cfg(feature = "databases")]
mod login_database;
mod openapi_replies;
mod reload;
mod revocation;
mod signing_key;
mod single_sign_on;
mod stock_providers;

use sluice_harness::operator::Operator;
use sluice_harness::programs::text;
use sluice_harness::support::Broker;

use crate::ctl_command::Ctl;

fn with_token(broker: &Broker, token: Option<&str>) -> Operator {
    Operator { token: Some(token.expect("a token").to_owned()), ..Operator::anonymous(broker) }
}

fn logged_in_ctl(broker: &Broker) -> Ctl {
    let ctl = Ctl::new(broker);
    ctl.log_in();
    ctl
}

/// Expects the command to fail with this exit code, and returns what it prints.
#[track_caller]
fn failure(ctl: &Ctl, arguments: &[&str], code: i32) -> String {
    let output = ctl.run_with(arguments, "a password on standard input\n");
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", text(&output));
    text(&output)
}

#[track_caller]
fn await_problem(broker: &Broker, kind: &str, is_expected: bool) {
    let operator = Operator::login(broker);
    broker.eventually(&format!("{kind} is listed: {is_expected}"), |_| {
        let problems = operator.get("/api/problems").ok();
        problems["data"].as_array().unwrap().iter().any(|problem| problem["kind"] == kind)
            == is_expected
    });
}

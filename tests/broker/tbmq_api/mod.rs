//! Scripts that were written for TBMQ's REST API, and providers that are configured at run time.

mod access;
mod lists;
mod monitoring;
mod providers;
mod publishing;

use serde_json::Value;
use sluice_harness::operator::{self, Operator, Response};
use sluice_harness::support::{Broker, Start};

fn start_as_tbmq(start: Start) -> (Broker, Operator) {
    let broker = start.env("REST_API_DIALECT", "tbmq").start();
    let operator = Operator::login(&broker);
    (broker, operator)
}

fn start() -> (Broker, Operator) {
    start_as_tbmq(operator::setup())
}

/// One field of each entry of a list.
#[track_caller]
fn column(operator: &Operator, path: &str, field: &str) -> Vec<Value> {
    let page = operator.get(path).ok();
    page["data"].as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
}

#[track_caller]
fn assert_fields(found: &Value, expected: &Value) {
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(found.get(name), Some(value), "{name} in {found}");
    }
}

#[track_caller]
fn assert_invalid(response: Response, reason: &str) {
    assert!(response.text.contains(reason), "no `{reason}` in {}", response.text);
    assert_eq!(response.body["errorCode"], 31);
    response.refused(400);
}

//! Sluice against the targets that people really have: the data that arrives, services that refuse
//! messages, redirects, proxies, and tables with keys.

mod accounting;
mod data;
mod dead_letters;
mod failures;
#[cfg(feature = "databases")]
mod postgresql;
mod routes;

use serde_json::{Value, json};
use sluice_harness::http_service::{HttpRequest, HttpService};
use sluice_harness::operator::Operator;

fn accepting() -> HttpService {
    HttpService::start(|_| (200, String::new()))
}

fn url_of(service: &HttpService) -> String {
    format!("http://127.0.0.1:{}/events", service.port())
}

fn posts(service: &HttpService) -> Vec<HttpRequest> {
    service.requests().into_iter().filter(|request| request.line.starts_with("POST")).collect()
}

/// An HTTP integration for the topic `name`.
fn draft(name: &str, url: &str, mut configuration: Value) -> Value {
    configuration["topicFilters"] = json!([name]);
    configuration["clientConfiguration"]["restEndpointUrl"] = url.into();
    json!({ "name": name, "type": "HTTP", "configuration": configuration })
}

/// Saves an integration without the connection test, and returns its path in the REST API.
fn create(operator: &Operator, draft: &Value) -> String {
    let saved = operator.post("/api/integration?check=false", draft).ok();
    format!("/api/integration/{}", saved["id"].as_str().unwrap())
}

fn status(operator: &Operator, path: &str) -> Value {
    operator.get(path).ok()["status"].take()
}

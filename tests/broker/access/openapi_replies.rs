//! Compares the replies of the REST API with its OpenAPI document.

use std::process::Command;

use serde_json::json;
use sluice_harness::certificate_authority::Authority;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::programs::{packages_folder, require, script, text};
use sluice_harness::support::{Client, Connect, Will};

use super::identity_provider;
use crate::authentication::refused;

/// SEC-9: every operation has only the statuses, content types and fields that the document lists.
/// This function creates the data that only MQTT clients can, so that no list is empty.
#[test]
#[ignore = "needs Python packages: use `tests/run`"]
fn every_reply_matches_the_openapi_document() {
    let python = packages_folder().join("venv/bin/python");
    require(&python, &["-c", "import jsonschema"]);
    let provider = identity_provider::start(0);
    let target = HttpService::start(|request| {
        (if request.body.contains("rejected/") { 400 } else { 200 }, String::new())
    });
    let target_url = format!("http://127.0.0.1:{}/", target.port());
    let authority = Authority::new();
    let server = authority.server();
    let broker = identity_provider::setup(provider.port())
        .env("SECURITY_MQTT_BASIC_ENABLED", true)
        .env("LISTENER_SSL_ENABLED", true)
        .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_SSL_BIND_PORT", 0)
        .env("LISTENER_SSL_PEM_CERT", authority.write("cert", &server.pem).display())
        .env("LISTENER_SSL_PEM_KEY", authority.write("key", &server.key.serialize_pem()).display())
        .allow_log("rejected")
        .start();
    Operator::login(&broker).credential("sensor", &json!({ "userName": "sensor" }));
    refused(&broker, &Connect::v5("stranger").user("stranger"), 0x86);
    let connect = Connect::v5("sensor").user("sensor").persistent();
    let mut client = Client::connect(&broker, &connect.will(Will::new("gone", "m")));
    client.subscribe("plant/1", 1);
    client.subscribe("$share/group/plant/1", 1);
    client.retain("plant/1", "unacknowledged");
    client.publish("nobody", "dropped", 1);
    let output = Command::new(python)
        .arg(script("openapi_replies.py"))
        .args([&broker.http_address().to_string(), PASSWORD, &target_url])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

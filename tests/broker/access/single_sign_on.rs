//! Login by OpenID Connect.

use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, PASSWORD, Response};
use sluice_harness::programs::{chromium, packages_folder, require, script, text};
use sluice_harness::support::{Broker, free_port};

use super::identity_provider::{self, parameter, setup};
use super::with_token;

const BEGIN: &str = "/api/auth/oidc/begin";
const FINISH: &str = "/api/auth/oidc/finish";

/// Begins a login, and returns the body that finishes it with these claims.
fn begin(broker: &Broker, mut claims: Value) -> Value {
    let begun = Operator::anonymous(broker).post(BEGIN, &json!({})).ok();
    let url = begun["url"].as_str().unwrap();
    claims.as_object_mut().unwrap().entry("nonce").or_insert(parameter(url, "nonce").into());
    let code = URL_SAFE_NO_PAD.encode(claims.to_string());
    json!({ "attempt": begun["attempt"], "state": parameter(url, "state"), "code": code })
}

pub(super) fn log_in(broker: &Broker, claims: Value) -> Response {
    Operator::anonymous(broker).post(FINISH, &begin(broker, claims))
}

/// The provider is npm's `oidc-provider`. The script also uses the pages for API keys, accounts and
/// reloads, and lets the console renew a login.
#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn the_console_and_ctl_log_in_at_a_real_provider() {
    let packages = "require.resolve('playwright-core'), require.resolve('oidc-provider')";
    require("node", &["-e", packages]);
    let chromium = chromium();
    let (port, folder) = (free_port(), tempfile::tempdir().unwrap());
    let file = folder.path().join("sluice.yml");
    std::fs::write(&file, "").unwrap();
    let console = format!("http://127.0.0.1:{}/sluice/", free_port());
    let broker = setup(port).env("SECURITY_OIDC_REDIRECT_URI", &console).config_file(file).start();
    let output = Command::new("node")
        .arg(script("access_console.js"))
        .args([format!("http://127.0.0.1:{port}"), format!("http://{}", broker.http_address())])
        .args([&console, PASSWORD, chromium, env!("CARGO_BIN_EXE_sluice")])
        .current_dir(&folder)
        .env("NODE_PATH", packages_folder().join("node_modules"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn only_a_valid_token_with_a_role_logs_in() {
    let provider = identity_provider::start(0);
    let broker = setup(provider.port()).start();
    for (claims, status) in [
        (json!({ "otherKey": true }), 401),
        (json!({ "iss": "another provider" }), 401),
        (json!({ "aud": "another client" }), 401),
        (json!({ "aud": null }), 401),
        (json!({ "aud": ["sluice", "other"], "azp": "other" }), 401),
        (json!({ "exp": 1 }), 401),
        (json!({ "nonce": "another login" }), 401),
        (json!({ "nonce": null }), 401),
        (json!({ "groups": null, "userInfo": { "sub": "18", "groups": "operators" } }), 401),
        (json!({ "groups": null }), 403),
        (json!({ "groups": ["former operators"] }), 403),
        (json!({ "groups": { "operators": false } }), 403),
        (json!({ "groups": { "operators": { "1": "plant" } } }), 200),
    ] {
        assert_eq!(log_in(&broker, claims.clone()).status, status, "{claims}");
        // This also resets the count of failed logins.
        log_in(&broker, json!({})).ok();
    }
    let mut mixed = begin(&broker, json!({}));
    mixed["state"] = begin(&broker, json!({}))["state"].take();
    Operator::anonymous(&broker).post(FINISH, &mixed).refused(401);
    with_token(&broker, mixed["attempt"].as_str()).get("/api/auth/user").refused(401);

    // The name `admin` has nothing to do with the account of that name.
    let viewer = log_in(&broker, json!({ "groups": "sales" })).ok();
    let viewer = with_token(&broker, viewer["token"].as_str());
    assert_eq!(viewer.get("/api/auth/user").ok()["username"], "oidc:admin");
    viewer.get("/api/admin").refused(403);
}

#[test]
fn a_login_survives_a_restart_but_not_a_change_of_the_roles() {
    let provider = identity_provider::start(0);
    let mut broker = setup(provider.port()).start();
    let (login, begun) = (log_in(&broker, json!({})).ok(), begin(&broker, json!({})));
    broker.restart();
    with_token(&broker, login["token"].as_str()).get("/api/admin").ok();
    Operator::anonymous(&broker).post(FINISH, &begun).ok();

    broker.change_setting("SECURITY_OIDC_ROLES_CLAIM", "email");
    broker.change_setting("SECURITY_OIDC_VIEWER_ROLES", "maria@example.com");
    broker.restart();
    with_token(&broker, login["token"].as_str()).get("/api/admin").refused(401);
    log_in(&broker, json!({ "email": "maria@example.com" })).refused(403);
    log_in(&broker, json!({ "email": "maria@example.com", "email_verified": true })).ok();
}

/// The broker cannot know what the provider thinks of a user after the login.
#[test]
fn a_key_needs_an_account() {
    let provider = identity_provider::start(0);
    let broker = setup(provider.port()).start();
    let user = with_token(&broker, log_in(&broker, json!({})).ok()["token"].as_str());
    let mut body = json!({ "name": "ci", "role": "VIEWER", "expirationTime": null });
    user.post("/api/api-keys", &body).refused(400);
    body["account"] = "admin".into();
    let key = user.post("/api/api-keys", &body).ok();
    assert_eq!([&key["account"], &key["createdBy"]], ["admin", "oidc:admin"]);
}

#[test]
fn a_missing_provider_and_wrong_settings_are_explained() {
    let port = free_port();
    let broker = setup(port).start();
    Operator::login(&broker).post(BEGIN, &json!({})).refused(502);
    let _provider = identity_provider::start(port);
    log_in(&broker, json!({})).ok();

    let issuer = format!("http://127.0.0.1:{port}/another-realm");
    let broker = setup(port).env("SECURITY_OIDC_ISSUER", &issuer).start();
    let response = Operator::anonymous(&broker).post(BEGIN, &json!({}));
    assert!(response.text.contains("unlike security.oidc.issuer"), "{}", response.text);
    let (_, log) = operator::setup().env("SECURITY_OIDC_ISSUER", issuer).try_start().err().unwrap();
    for missing in ["client-id", "redirect-uri", "administrator-roles"] {
        assert!(log.contains(missing), "{log}");
    }
}

//! Single sign-on with tokens like those of Keycloak and Entra ID.

use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::support::Broker;

use super::identity_provider::{self, setup};
use super::single_sign_on::log_in;

#[track_caller]
fn expect_advice(broker: &Broker, claims: Value, status: u16, advice: &str) {
    let response = log_in(broker, claims);
    assert!(response.text.contains(advice), "{}", response.text);
    response.refused(status);
}

/// The roles are only in the access token.
fn keycloak() -> Value {
    json!({ "groups": null, "accessToken": {
        "aud": "account", "azp": "sluice", "groups": null,
        "realm_access": { "roles": ["offline_access", "operators"] },
    } })
}

#[test]
fn roles_count_in_an_access_token_for_this_user_and_client() {
    let provider = identity_provider::start(0);
    let broker =
        setup(provider.port()).env("SECURITY_OIDC_ROLES_CLAIM", "realm_access.roles").start();
    let faults = json!({ "otherKey": true, "azp": "shop", "sub": "18", "iss": "other", "exp": 1 });
    for (name, value) in faults.as_object().unwrap() {
        log_in(&broker, keycloak()).ok();
        let mut claims = keycloak();
        claims["accessToken"][name] = value.clone();
        expect_advice(&broker, claims, 403, "did not send the claim");
    }
}

#[test]
fn a_refused_login_says_what_to_change() {
    let provider = identity_provider::start(0);
    let broker = setup(provider.port()).start();
    let overage = json!({ "groups": null, "_claim_names": { "groups": "src1" } });
    for (claims, status, advice) in [
        (keycloak(), 403, "roles-claim to realm_access.roles"),
        (json!({ "groups": ["/operators"] }), 403, "/operators"),
        (json!({ "groups": null, "teams": [] }), 403, "teams"),
        (overage, 403, "too many groups"),
        (json!({ "secretInBody": true }), 401, "client-authentication"),
        (json!({ "groups": null, "userInfo": "invalid" }), 502, "user info"),
    ] {
        expect_advice(&broker, claims, status, advice);
        // This resets the count of failed logins.
        log_in(&broker, json!({})).ok();
    }
}

#[test]
fn harmless_deviations_are_accepted() {
    let provider = identity_provider::start(0);
    let file = tempfile::NamedTempFile::new().unwrap();
    let roles = r#"security.oidc.viewer-roles: ["CN=night shift,OU=Plant", ida@example.com]"#;
    std::fs::write(&file, roles).unwrap();
    let start = setup(provider.port()).env("SECURITY_OIDC_CLIENT_AUTHENTICATION", "post");
    let start = start.allow_log("SECURITY_OIDC_VIEWER_ROLES");
    let mut broker = start.config_file(file.path().to_owned()).start();
    for claims in [
        json!({ "response": { "expires_in": "3599" } }),
        json!({ "response": { "access_token": null }, "preferred_username": null }),
        json!({ "userInfo": "invalid", "preferred_username": null }),
        json!({ "secretInBody": true }),
        json!({ "groups": ["CN=night shift,OU=Plant"] }),
    ] {
        log_in(&broker, claims).ok();
    }
    log_in(&broker, json!({ "groups": ["OU=Plant"] })).refused(403);

    broker.change_setting("SECURITY_OIDC_ROLES_CLAIM", "email");
    broker.restart();
    expect_advice(
        &broker,
        json!({ "email": "ida@example.com", "xms_edov": false }),
        403,
        "xms_edov",
    );
    log_in(&broker, json!({ "email": "ida@example.com", "xms_edov": true })).ok();
}

#[test]
fn unavailable_keys_are_not_blamed_on_the_token() {
    let real = identity_provider::start(0);
    let token_endpoint = format!("http://127.0.0.1:{}/token", real.port());
    let provider = HttpService::start_at(0, move |request| {
        let issuer = format!("http://{}", request.header("host").unwrap());
        let metadata = json!({
            "issuer": issuer, "authorization_endpoint": issuer, "token_endpoint": token_endpoint,
            "jwks_uri": format!("{issuer}/keys"),
        });
        (if request.line.contains("/keys") { 503 } else { 200 }, metadata.to_string())
    });
    let broker = setup(provider.port()).allow_log("cannot load the JWT key set").start();
    expect_advice(&broker, json!({}), 502, "keys could not be loaded");
}

//! The provider's settings, and its stored configuration.

use serde_json::{Value, json};
use sluice_harness::databases::PASSWORD;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect};
use sluice_harness::tokens::{PROVIDER, answer};

use super::hashes::BCRYPT;
use super::{REFUSED, Site, UNAVAILABLE, check_access, login, provider};

#[track_caller]
fn expect_error(site: &Site, provider: &Value, expected: &str) {
    let response = site.operator.post(PROVIDER, provider);
    let text = response.body.to_string();
    assert!(text.contains(expected) && !text.contains(PASSWORD), "{expected}: {text}");
    response.refused(400);
}

pub(super) fn secrets_stay_with_their_server(site: &Site) {
    site.database.run(&format!("SET gate {BCRYPT}"));
    site.configure(&[&json!({ "convention": "go-auth" })]);
    let show = |name| site.operator.get(&format!("{PROVIDER}/{name}")).ok();
    let shown = show("DATABASE")["configuration"].take();
    assert_eq!(shown.get("password"), Some(&Value::Null));
    site.operator.post(PROVIDER, &provider(shown.clone(), &json!({ "tls": "off" }))).ok();
    site.check_password("gate");
    let moved = site.url().replace("127.0.0.1", "localhost");
    for change in [json!({ "url": moved }), json!({ "tls": "unverified" })] {
        expect_error(site, &provider(shown.clone(), &change), "password must be given again");
    }
    assert_eq!(show("SCRAM")["enabled"], false);
}

pub(super) fn mistakes_are_refused(site: &Site) {
    let url = site.url().replace("redis:", "postgres:");
    let valid = json!({ "url": url, "loginQuery": "SELECT ${username}" });
    for (change, expected) in [
        (json!({ "url": url.replace("//", &format!("//u:{PASSWORD}@")) }), "outside the URL"),
        (json!({ "url": format!("{url}?sslmode=require") }), "outside the URL"),
        (json!({ "url": url.replace("/0", "00000/0") }), "url: expected"),
        (json!({ "url": site.url(), "loginQuery": "DEL ${username}" }), "expected HMGET"),
        (json!({ "tls": "verify", "caCert": "ca.pem" }), "must be PEM text"),
        (json!({ "caCert": "ca.pem" }), "TLS is off"),
        (json!({ "loginQuery": "SELECT 1" }), "a placeholder for the client"),
        (json!({ "loginQuery": "SELECT ${user}" }), "unknown placeholder"),
        (json!({ "loginQuery": "SELECT 'a${username}'" }), "no other text"),
        (json!({ "loginQuery": "SELECT '" }), "not closed"),
        (json!({ "loginQuery": "SELECT $1" }), "needs the convention go-auth"),
        (json!({ "loginQuery": "SELECT $2", "convention": "go-auth" }), "2 parameters"),
        (json!({ "rulesQuery": "SELECT ${password}" }), "only the login query"),
        (json!({ "convention": "vernemq" }), "fixed queries"),
        (json!({ "rulesAfter": [{ "permission": "deny", "topic": "a" }] }), "action is invalid"),
        (json!({ "rulesAfter": [{ "user": "a" }] }), "unknown field"),
        (json!({ "poolSize": 0 }), "from 1 to 256"),
    ] {
        expect_error(site, &provider(valid.clone(), &change), expected);
    }
}

pub(super) fn the_settings_work(site: &Site) {
    site.database.run(&format!("HSET device:meter password_hash {BCRYPT}"));
    let rules = json!([{ "permission": "allow", "action": "all", "topic": "$${clientid}" }]);
    let start = operator::setup()
        .env("SECURITY_MQTT_DATABASE_URL", site.url())
        .env("SECURITY_MQTT_DATABASE_PASSWORD", PASSWORD)
        .env("SECURITY_MQTT_DATABASE_TIMEOUT_MS", 60_000)
        .env("SECURITY_MQTT_DATABASE_RULES_AFTER", rules);
    let incomplete = start.clone().env("SECURITY_MQTT_DATABASE_ENABLED", true);
    let (_, log) = incomplete.try_start().err().unwrap();
    assert!(log.contains("security.mqtt.database.login-query: expected a query"), "{log}");

    let mut broker = start
        .env("SECURITY_MQTT_DATABASE_LOGIN_QUERY", "HGET device:$${clientid} password_hash")
        .env("SECURITY_ALLOW_ANONYMOUS", true)
        .env("LISTENER_TCP_UNVERIFIED_USER_CREDENTIAL", "guests")
        .allow_log("anonymous")
        .allow_log("cannot use the stored configuration")
        .start();
    let operator = Operator::login(&broker);
    operator.post(&format!("{PROVIDER}/DATABASE/enable"), &json!({})).ok();
    let meter = login("anybody", "meter");
    check_access(&mut Client::connect(&broker, &meter), &["publish 1 meter"], &["publish 1 x"]);

    // Only clients without a row are guests.
    operator.credential("guests", &json!({ "clientId": "guests" }));
    let [guest, known] = ["guest", "meter"].map(|id| Connect::v5(id).user(id));
    let attempts = [guest, known, login("meter", "meter").password("x".repeat(5000))];
    assert_eq!(attempts.map(|attempt| answer(&broker, &attempt)), [0, REFUSED, REFUSED]);

    // A node without the settings must not admit local clients unchecked.
    broker.change_setting("SECURITY_MQTT_DATABASE_URL", "");
    broker.restart();
    assert_eq!(answer(&broker, &meter), UNAVAILABLE);
}

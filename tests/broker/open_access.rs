//! The documented forms of open access work, are reported, and have strict alternatives.

use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::text;

use crate::access_mistakes::{
    CREDENTIALS, excess_access, token, try_connect, with_service, with_tokens,
};
use crate::ctl_command::Ctl;

#[test]
fn open_access_is_logged_and_can_be_turned_off() {
    let service = HttpService::start(|_| (200, json!({ "result": "success" }).to_string()));
    for is_strict in [false, true] {
        let broker = with_service(with_tokens(operator::setup_basic()), &service)
            .env("SECURITY_MQTT_BASIC_REQUIRE_PASSWORD", is_strict)
            .env("SECURITY_MQTT_JWT_PUB_RULES_CLAIM", "")
            .env("SECURITY_MQTT_JWT_SUB_RULES_CLAIM", "")
            .env("SECURITY_MQTT_JWT_REQUIRE_RULES", is_strict)
            .env("SECURITY_MQTT_HTTP_REQUIRE_RULES", is_strict)
            .start();
        Operator::login(&broker).credential("gate", &json!({ "userName": "gate" }));
        let by_token = token(&json!({}));
        for (user, password) in [("gate", "any"), ("by-token", &by_token), ("by-service", "any")] {
            let excess = excess_access(try_connect(&broker, user, user, password));
            assert_eq!(excess.len(), if is_strict { 0 } else { 2 }, "{user}: {excess:?}");
        }
        let logged = r#""gate" can connect with any password"#;
        broker.eventually(logged, |broker| broker.log().contains(logged) != is_strict);
    }
}

#[test]
fn ctl_says_what_a_new_credential_leaves_open() {
    let broker = operator::setup_basic().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let create = |name: &str, options: &[&str]| {
        let command = ["credentials", "create", name, "--username", name, "--publish", "mine/x"];
        text(&ctl.run_with(&[&command, options].concat(), "pw\n"))
    };
    let excess = |name| excess_access(Some(try_connect(&broker, name, name, "pw").unwrap()));
    assert!(create("a", &["--subscribe", "#"]).contains("can subscribe to all topics"));
    assert_eq!(excess("a"), ["subscribe"]);
    assert!(!create("b", &[]).contains("note"));
    assert!(excess("b").is_empty());
    assert!(create("c", &["--password", ""]).contains("the password is empty"));
    assert!(create("c", &["--no-password"]).contains("can connect with any password"));
    assert!(excess("c").is_empty());
    assert!(ctl.run(&["credentials", "list"]).contains("connect with any password"));
}

#[test]
fn ctl_says_that_password_logins_are_switched_off() {
    let broker = operator::setup().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let output = ctl.run_with(&["credentials", "create", "a", "--username", "a"], "pw\n");
    let printed = text(&output);
    assert!(output.status.success() && printed.contains("logins are switched off"), "{printed}");
}

#[test]
fn responses_and_the_requests_of_tbmq_are_accepted() {
    let broker = operator::setup_basic().start();
    let operator = Operator::login(&broker);
    let tbmq = json!({ "clientId": "c", "userName": "", "password": null,
        "authRules": { "pubAuthRulePatterns": [".*"], "subAuthRulePatterns": [".*"] } });
    for (kind, value) in [
        ("MQTT_BASIC", json!({ "userName": "u", "password": "pw" })),
        ("MQTT_BASIC", json!({ "userName": "u", "authRules": { "rules": [] } })),
        ("MQTT_BASIC", tbmq.to_string().into()),
        ("SCRAM", json!({ "userName": "u", "password": "pw", "algorithm": "SHA_256" })),
        ("X_509", json!({ "certCnPattern": "c" })),
    ] {
        let body = json!({ "name": "n", "credentialsType": kind, "credentialsValue": value,
            "hasPassword": value["password"].is_string(), "additionalInfo": { "description": "" } });
        let mut saved = operator.post(CREDENTIALS, &body).ok();
        assert_eq!(operator.post(CREDENTIALS, &saved).ok(), saved);
        // A copy lacks the password, and must not accept any password instead.
        operator.delete(&format!("{CREDENTIALS}/{}", saved["id"].take().as_str().unwrap())).ok();
        let copy = operator.post(CREDENTIALS, &saved);
        if saved["hasPassword"] == true {
            copy.refused(400);
        } else {
            operator.delete(&format!("{CREDENTIALS}/{}", copy.ok()["id"].as_str().unwrap())).ok();
        }
    }
}

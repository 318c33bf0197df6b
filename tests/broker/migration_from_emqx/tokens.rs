//! Clients keep logging in with their tokens after an import.

use serde_json::{Value, json};
use sluice_harness::support::{Client, Connect};

use super::logins::expect_refused;
use super::{Moved, dry_run, stops};
use crate::access_mistakes::token;

fn config(options: &str, rules: &str) -> String {
    format!(
        "authentication = [{{mechanism = jwt, use_jwks = false, algorithm = hmac-based
           secret = 0123456789abcdef0123456789abcdef
           {options}
         }}]
         authorization {{no_match = allow, sources = [{{type = file, rules = {rules:?}}}]}}"
    )
}

fn login(claims: &Value) -> Connect {
    Connect::v5("c").user("ann").password(token(claims))
}

#[test]
fn a_token_is_accepted_only_with_its_claims_and_without_rules_for_emqx() {
    let options = r#"secret = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="
        secret_base64_encoded = true
        verify_claims {iss = us, aud = mqtt, device = "${clientid}", name = "${username}"}"#;
    let Moved { broker, report, .. } = &Moved::from(&config(options, "{allow, all}."), &[]);
    assert!(!report.contains("0123456789abcdef"), "{report}");
    let good = json!({ "iss": "us", "aud": "mqtt", "device": "c", "name": "ann" });
    let mut client = Client::connect(broker, &login(&good));
    assert_eq!(client.subscribe("any", 1), 1);
    client.disconnect();
    let rule = json!({ "permission": "deny", "action": "all", "topic": "any" });
    let changes = ["iss", "aud", "device", "name"].map(|name| (name, json!("other")));
    let rules = [("acl", json!([rule])), ("acl", json!({ "pub": ["a"] }))];
    for (name, value) in changes.into_iter().chain(rules) {
        let mut bad = good.clone();
        bad[name] = value;
        expect_refused(broker, &login(&bad), 0x86);
    }
}

#[test]
fn a_token_does_not_evade_topic_rules() {
    for rules in [r#"{deny, all, all, ["a"]}."#, r#"{deny, {user, "ann"}, all, ["a"]}."#] {
        let Moved { broker, report, .. } = &Moved::from(&config("", rules), &[]);
        assert!(stops(report).contains("get no topics"), "{report}");
        assert_eq!(Client::connect(broker, &login(&json!({}))).subscribe("a", 1), 0x87);
    }
}

#[test]
fn an_authenticator_whose_tokens_sluice_cannot_check_stays_off() {
    for (options, reason) in [
        ("from = username", "only from the password"),
        ("secret = short", "fewer than 32 bytes"),
        ("verify_claims = [{name = role, value = device}]", "the claim role"),
        (r#"verify_claims {a = "${clientid}", b = "${clientid}"}"#, "the claim b"),
        (r#"verify_claims {iss = "id/${username}"}"#, "the claim iss"),
        ("verify_claims = 7", "the claim verify_claims"),
        (r#"public_key = "-----BEGIN PUBLIC KEY-----""#, "public-key-file"),
    ] {
        let report = dry_run(&config(options, ""), &[]);
        assert!(
            stops(&report).contains(reason) && !report.contains("jwt.enabled: true"),
            "{report}"
        );
    }
}

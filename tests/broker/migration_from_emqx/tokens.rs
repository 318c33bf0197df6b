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
fn a_token_is_accepted_only_with_its_claims() {
    let options = r#"secret = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="
        secret_base64_encoded = true
        verify_claims {iss = us, aud = mqtt, device = "${clientid}", name = "${username}"}"#;
    let Moved { broker, report, .. } = &Moved::from(&config(options, "{allow, all}."), &[]);
    assert!(!report.contains("0123456789abcdef"), "{report}");
    let good = json!({ "iss": "us", "aud": "mqtt", "device": "c", "name": "ann" });
    let mut client = Client::connect(broker, &login(&good));
    assert_eq!(client.subscribe("any", 1), 1);
    client.disconnect();
    let changes = ["iss", "aud", "device", "name"].map(|name| (name, json!("other")));
    let rules =
        [json!([{ "topic": "any" }]), json!({ "pub": "a" }), json!("a")].map(|it| ("acl", it));
    for (name, value) in changes.into_iter().chain(rules) {
        let mut bad = good.clone();
        bad[name] = value;
        expect_refused(broker, &login(&bad), 0x86);
    }
}

#[test]
fn the_imported_rules_follow_those_of_a_token() {
    let rules = r#"{deny, all, all, ["a"]}. {deny, {user, "ann"}, all, ["b"]}."#;
    let Moved { broker, report, .. } = &Moved::from(&config("acl_claim_name = may", rules), &[]);
    assert!(!stops(report).contains("jwt"), "{report}");
    let rule =
        |permission, topic| json!({ "permission": permission, "action": "sub", "topic": topic });
    for (claims, allowed) in [
        (json!({ "aud": "any" }), "c d $e"),
        (json!({ "may": [rule("allow", "a"), rule("deny", "${clientid}")] }), "a d $e"),
        (json!({ "may": { "pub": ["d"], "sub": ["b"], "all": ["${clientid}"] } }), "b c"),
        (json!({ "may": {}, "is_superuser": true }), "a b c d $e"),
    ] {
        let mut client = Client::connect(broker, &login(&claims));
        let mut topics = vec!["a", "b", "c", "d", "$e"];
        topics.retain(|topic| client.subscribe(topic, 1) == 1);
        assert_eq!(topics.join(" "), allowed, "{claims}");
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

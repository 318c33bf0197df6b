//! Reads a text as a URL, a query, a topic rule and a password hash of the database provider. None
//! of the parsers may panic.

#![no_main]

use libfuzzer_sys::fuzz_target;
use serde_json::json;
use sluice_security::{check_database_configuration, go_auth_hash};

fuzz_target!(|text: &str| {
    let check = |configuration| drop(check_database_configuration(&configuration));
    for url in ["postgres://db", "mysql://db", "redis://db", &format!("redis://{text}")] {
        for convention in ["emqx", "go-auth"] {
            check(json!({ "url": url, "convention": convention, "loginQuery": text }));
        }
    }
    for field in ["topic", "qos", "ipaddr", "username_re"] {
        let mut rule = json!({ "permission": "deny", "action": "all", "topic": "a" });
        rule[field] = text.into();
        check(json!({ "url": "redis://db", "rulesAfter": [rule] }));
    }
    for prefix in ["", "PBKDF2$sha256$", "$pbkdf2-sha512$"] {
        drop(go_auth_hash(&format!("{prefix}{text}"), false));
    }
});

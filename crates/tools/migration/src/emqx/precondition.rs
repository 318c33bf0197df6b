//! Reads an authenticator's `precondition`, if it only selects listeners.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use super::values::text;

/// Whether the precondition holds on a listener such as `tcp:default`. `None`: it depends on more.
pub(super) fn holds_on(authenticator: &Value, listener: &str) -> Option<bool> {
    static COMPARISON: LazyLock<Regex> = LazyLock::new(|| {
        let pattern = r#"^\s*str_(eq|neq)\(\s*listener\s*,\s*['"]([\w:-]+)['"]\s*\)\s*$"#;
        Regex::new(pattern).expect("it is valid")
    });
    match text(&authenticator["precondition"]) {
        "" => Some(true),
        expression => {
            let (_, [function, name]) = COMPARISON.captures(expression)?.extract();
            Some((name == listener) == (function == "eq"))
        }
    }
}

pub(super) fn is_supported(authenticator: &Value) -> bool {
    holds_on(authenticator, "").is_some()
}

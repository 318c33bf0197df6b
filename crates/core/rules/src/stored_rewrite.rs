//! Reads the rewrite rules that releases up to 0.3.0 have stored in disguise.
//!
//! They gave a rule that leads to a replay an expression that never matches, and put its real
//! fields into a comment of that expression.

use serde_json::Value;

const NEVER_MATCHES: &str = "(?x)a^#needs a later release: ";

/// The real `re` and `dest_topic`, if the rule is in disguise.
pub(crate) fn hidden_fields(rule: &Value) -> Option<[String; 2]> {
    serde_json::from_str(rule["re"].as_str()?.strip_prefix(NEVER_MATCHES)?).ok()
}

pub(crate) fn decode(mut rule: Value) -> Value {
    if let Some([re, to]) = hidden_fields(&rule) {
        rule["re"] = re.into();
        rule["dest_topic"] = to.into();
    }
    rule
}

//! The stored form of a rewrite rule.
//!
//! The first release skips the whole list if one rule leads to a replay. So such a rule is stored
//! with an expression that never matches, and has its real fields in a comment of that expression.

use serde_json::{Value, json};

const NEVER_MATCHES: &str = "(?x)a^#needs a later release: ";

pub(crate) fn encode(mut rule: Value) -> Value {
    let [re, to] = ["re", "dest_topic"].map(|field| rule[field].as_str().unwrap_or_default());
    // A rule that only looks encoded must also come back as it was checked.
    if to.starts_with("$s/") || to.starts_with("$stream/") || re.starts_with(NEVER_MATCHES) {
        let fields = json!([re, to]);
        rule["re"] = format!("{NEVER_MATCHES}{fields}").into();
        rule["dest_topic"] = "$0".into();
    }
    rule
}

pub(crate) fn decode(mut rule: Value) -> Value {
    let fields = rule["re"].as_str().and_then(|re| re.strip_prefix(NEVER_MATCHES));
    let fields: Option<[String; 2]> = fields.and_then(|json| serde_json::from_str(json).ok());
    if let Some([re, to]) = fields {
        rule["re"] = re.into();
        rule["dest_topic"] = to.into();
    }
    rule
}

//! Translates credentials from and to the TBMQ dialect.
//!
//! A credential without topic rules allows all topics in Sluice, but none in TBMQ. The keys of
//! `authRulesMapping` are keywords in Sluice, but regular expressions in TBMQ.

use serde_json::{Map, Value, json};
use sluice_security::definition::{no_value, parse_json};
use sluice_security::raw_value_key;

const VALUE: &str = "credentialsValue";
const MAPPING: &str = "authRulesMapping";
/// The names of each list of rules.
const LISTS: [(&str, &str); 2] = [("pubAuthRulePatterns", "pub"), ("subAuthRulePatterns", "sub")];
const ANYTHING: &str = ".*";

/// Rewrites a request so that it has the meaning that it has in TBMQ.
pub(crate) fn read_credential(body: &mut Value) -> Result<(), String> {
    let mut value: Value = match &body[VALUE] {
        Value::String(text) if !raw_value_key::is_in_json(text.as_bytes()) => {
            parse_json(text.as_bytes()).map_err(|error| format!("{VALUE}: {error}"))?
        }
        object @ Value::Object(_) => object.clone(),
        _ => return Err(format!("{VALUE} must contain a JSON object")),
    };
    if body["credentialsType"] == "X_509" {
        let mapping = read_mapping(&value[MAPPING])?;
        value[MAPPING] = mapping.into();
    } else {
        read_rules(&mut value["authRules"], "authRules")?;
    }
    // In Sluice, this would remove the password.
    if !body["id"].is_null() && value["password"] == "" {
        value["password"] = Value::Null;
    }
    // This is how TBMQ's format asks for a credential without a password.
    let has_none = value.get("password").is_none_or(|it| it.is_null() || it == "");
    let is_copy = body["additionalInfo"]["mqttBasicPasswordIsSet"] == true;
    if has_none && !is_copy && body["hasPassword"].is_null() {
        body["hasPassword"] = false.into();
    }
    body[VALUE] = if body[VALUE].is_string() { value.to_string().into() } else { value };
    Ok(())
}

fn read_rules(rules: &mut Value, field: &str) -> Result<(), String> {
    let rules = rules.as_object_mut().ok_or_else(|| no_value(field))?;
    rules.retain(|_, list| !list.is_null());
    for (name, short_name) in LISTS {
        if !rules.contains_key(short_name) {
            rules.entry(name).or_insert_with(|| json!([]));
        }
    }
    Ok(())
}

fn read_mapping(mapping: &Value) -> Result<Map<String, Value>, String> {
    let mut by_keyword = Map::new();
    for (expression, mut rules) in mapping.as_object().cloned().unwrap_or_default() {
        read_rules(&mut rules, &format!("{MAPPING}.{expression}"))?;
        let keyword =
            expression.trim_start_matches(ANYTHING).trim_end_matches(ANYTHING).replace(r"\.", ".");
        if keyword.contains(|c| r"\^$|?*+()[]{}".contains(c)) {
            return Err(format!("{MAPPING}: {expression:?} must be a plain part of a common name"));
        }
        if by_keyword.insert(keyword, rules).is_some() {
            return Err(format!("{MAPPING}: another key means the same as {expression:?}"));
        }
    }
    if by_keyword.is_empty() { Err(no_value(MAPPING)) } else { Ok(by_keyword) }
}

/// Rewrites the `credentialsValue` of a response so that it keeps its meaning if it is sent back.
pub(crate) fn write_credential_value(value: &mut Value) {
    if let Some(Value::String(algorithm)) = value.get_mut("algorithm") {
        *algorithm = algorithm.replace('-', "_");
    }
    value.get_mut("authRules").into_iter().for_each(write_rules);
    if let Some(Value::Object(mapping)) = value.get_mut(MAPPING) {
        if let Some(rules) = mapping.remove("").or_else(|| mapping.is_empty().then(|| json!({}))) {
            mapping.insert(ANYTHING.into(), rules);
        }
        mapping.values_mut().for_each(write_rules);
    }
}

fn write_rules(rules: &mut Value) {
    for (name, _) in LISTS {
        if rules[name].is_null() && rules["rules"].is_null() {
            rules[name] = json!([ANYTHING]);
        }
    }
}

//! Reads the tenant from a token, or from the answer of the HTTP service.

use serde_json::Value;

/// `value` is the content of the field at `path`. Many systems number their customers.
pub(super) fn tenant_in(path: &str, value: Option<&Value>) -> Result<String, String> {
    match value {
        Some(Value::String(name)) if !name.is_empty() => Ok(name.clone()),
        Some(Value::Number(number)) if number.is_u64() => Ok(number.to_string()),
        Some(_) | None => Err(format!("{path} does not name a tenant")),
    }
}

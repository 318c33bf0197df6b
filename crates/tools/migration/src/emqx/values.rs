//! Reads single values of EMQX's configuration, in which even numbers and flags are text.

use std::path::Path;

use serde_json::Value;

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// A value that is not a list becomes one entry, so that it is either imported or named.
pub(super) fn entries(list: &Value) -> &[Value] {
    match list {
        Value::Null => &[],
        Value::Array(entries) => entries,
        other => std::slice::from_ref(other),
    }
}

/// Whether a listener, authenticator or source of rules is enabled, which is the default.
pub(super) fn is_enabled(config: &Value) -> bool {
    // A default listener that was deleted remains in the configuration as this string.
    config != "marked_for_deletion" && config["enable"] != "false" && config["enabled"] != "false"
}

/// Whether a setting turns something on, or a section contains such a setting.
pub(super) fn is_set(value: &Value) -> bool {
    const OFF: [&str; 7] = ["", "0", "0s", "false", "disabled", "infinity", "none"];
    match value {
        Value::Array(entries) => entries.iter().any(is_set),
        Value::Object(fields) => is_enabled(value) && fields.values().any(is_set),
        other => !OFF.contains(&text(other)),
    }
}

/// Reads a duration such as `1h30m`.
pub(super) fn millis(value: &Value) -> Option<u64> {
    let units =
        [("", 1), ("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    quantity(text(value), &units)
}

/// Reads a number, or a size such as `1MB`.
pub(super) fn number(value: &Value) -> Option<u64> {
    quantity(text(value), &[("", 1), ("b", 1), ("kb", 1 << 10), ("mb", 1 << 20), ("gb", 1 << 30)])
}

fn quantity(mut rest: &str, units: &[(&str, u64)]) -> Option<u64> {
    let mut sum: u64 = 0;
    loop {
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        let end = digits + rest[digits..].bytes().take_while(u8::is_ascii_alphabetic).count();
        let (_, unit) =
            units.iter().find(|(name, _)| name.eq_ignore_ascii_case(&rest[digits..end]))?;
        sum = sum.checked_add(unit.checked_mul(rest[..digits].parse().ok()?)?)?;
        rest = &rest[end..];
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Returns the path of a certificate or key on this machine, or how to get the file.
pub(super) fn local_file(value: &Value) -> Result<&str, &'static str> {
    match text(value) {
        // The export contains the files that were uploaded in the dashboard.
        pem if pem.contains("-----BEGIN") => Err("save its text from cluster.hocon as a file"),
        path if path.starts_with('/') && Path::new(path).is_file() => Ok(path),
        _ => Err("copy the file from EMQX"),
    }
}

/// Keys in the section of one provider, with their values.
pub(super) type Settings = Vec<(&'static str, String)>;

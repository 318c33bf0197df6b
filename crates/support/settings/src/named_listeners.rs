//! Listeners that a configuration file adds with `listener.NAME.type`. Each has the settings and
//! the defaults of the built-in listener of that type, but not its environment variables.

use std::collections::BTreeMap;

use super::environment::Env;
use super::parse_error::leading_name;
use super::placeholders::resolve;
use super::yaml::YamlEntry;

const TYPES: [&str; 5] = ["tcp", "ssl", "ws", "wss", "unix"];
const MAX_NAME_BYTES: usize = 64;

/// Adds the settings of the named listeners in `entries` to `defaults`. Removes the entries of an
/// invalid listener, and returns one error for it.
pub(super) fn declare(
    entries: &mut Vec<YamlEntry>,
    defaults: &mut BTreeMap<String, String>,
    env: &Env,
) -> Vec<String> {
    let declared = entries.iter().filter_map(|(key, content)| {
        let (name, "type") = split(key)? else { return None };
        let kind = resolve(content.text(), env).map(|resolved| resolved.text.trim().to_lowercase());
        Some((name.to_owned(), kind))
    });
    let mut errors = Vec::new();
    for (name, kind) in declared.collect::<BTreeMap<_, _>>() {
        if let Err(error) = kind.and_then(|kind| add(&name, &kind, defaults)) {
            errors.push(format!("listener.{}.type: {error}", leading_name(&name)));
            entries.retain(|(key, _)| split(key).is_none_or(|(other, _)| other != name));
        }
    }
    errors
}

/// Advice for an unknown key, if it may belong to a listener that lacks its type.
pub(super) fn hint(key: &str, defaults: &BTreeMap<String, String>) -> Option<String> {
    let (name, setting) = split(key)?;
    let exists = |kind| defaults.contains_key(&format!("listener.{kind}.{setting}"));
    (is_valid(name) && !is_taken(name, defaults) && TYPES.iter().any(exists))
        .then(|| format!("to add a listener, set listener.{name}.type"))
}

/// Splits `listener.NAME.SETTING`.
fn split(key: &str) -> Option<(&str, &str)> {
    key.strip_prefix("listener.")?.split_once('.')
}

fn is_valid(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
}

fn is_taken(name: &str, defaults: &BTreeMap<String, String>) -> bool {
    defaults.keys().any(|key| key.split('.').take(2).eq(["listener", name]))
}

fn add(name: &str, kind: &str, defaults: &mut BTreeMap<String, String>) -> Result<(), String> {
    if !is_valid(name) {
        return Err(format!(
            "a name has up to {MAX_NAME_BYTES} lower-case letters, digits, - and _"
        ));
    }
    if is_taken(name, defaults) {
        return Err("this name is built in; remove the type, or choose another name".to_owned());
    }
    if !TYPES.contains(&kind) {
        return Err(format!("expected one of {}", TYPES.join(", ")));
    }
    let copied = defaults.iter().filter_map(|(key, default)| {
        let (_, setting) = split(key).filter(|(section, _)| *section == kind)?;
        Some((setting, resolve(default, &Env::new()).expect("the defaults are valid").text))
    });
    let settings = copied.chain([("enabled", "true".to_owned()), ("type", String::new())]);
    let with_key = |(setting, default)| (format!("listener.{name}.{setting}"), default);
    let settings: Vec<_> = settings.map(with_key).collect();
    defaults.extend(settings);
    Ok(())
}

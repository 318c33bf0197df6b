//! Finds the claims that the settings name, and reads topic rules from them.

use serde_json::{Map, Value};

use crate::providers::nested_fields::nested_fields;

type Claims = Map<String, Value>;

/// Returns the claim at a path such as `realm_access.roles`. A name can itself contain dots, as in
/// `https://example.com/roles`, so the whole path is tried as a name first.
pub fn find<'a>(claims: &'a Claims, path: &str) -> Option<&'a Value> {
    claims.get(path).or_else(|| {
        parents(claims, path).find_map(|(parent, rest)| find(parent.as_object()?, rest))
    })
}

/// Whether the claim is this string, or a number or a Boolean that is written like it.
pub(super) fn equals(claims: &Claims, path: &str, expected: &str) -> bool {
    match find(claims, path) {
        Some(Value::String(text)) => text == expected,
        Some(Value::Number(number)) => number.to_string() == expected,
        Some(Value::Bool(flag)) => expected.parse() == Ok(*flag),
        Some(_) | None => false,
    }
}

/// The claims with which `path` can begin, each with the rest of the path.
fn parents<'a, 'p>(
    claims: &'a Claims,
    path: &'p str,
) -> impl Iterator<Item = (&'a Value, &'p str)> {
    path.match_indices('.')
        .filter_map(|(dot, _)| Some((claims.get(&path[..dot])?, &path[dot + 1..])))
}

/// Reads a list of regular expressions. `None`: the token has no rules for the operation.
pub(super) fn rules(claims: &Claims, path: &str) -> Result<Option<Vec<String>>, String> {
    if let Some(value) = find(claims, path) {
        let texts =
            |list: &Vec<Value>| list.iter().map(|text| Some(text.as_str()?.into())).collect();
        let texts = value.as_array().and_then(texts);
        return texts.map(Some).ok_or_else(|| format!("the claim {path} is not a list of strings"));
    }
    // Unlike `None`, an empty list does not get the provider's default rules.
    Ok(has_trace(claims, path).then(Vec::new))
}

fn last_name(path: &str) -> &str {
    path.rsplit_once('.').map_or(path, |(_, name)| name)
}

/// Whether the start of the path, or a list with its last name, occurs at any depth. The issuer of
/// such a token does assign rules, even though they are not where the settings expect them.
fn has_trace(claims: &Claims, path: &str) -> bool {
    nested_fields(claims).into_iter().any(|(key, value)| {
        let rest = path.strip_prefix(key.as_str());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
            || (value.is_array() && last_name(key).eq_ignore_ascii_case(last_name(path)))
    })
}

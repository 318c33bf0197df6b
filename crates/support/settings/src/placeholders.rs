//! Replaces placeholders, with the same syntax as in TBMQ (another MQTT broker): `${NAME:default}`
//! stands for the environment variable `NAME`, or for `default` if it is not set. The name ends at
//! the first colon. The default may contain colons, balanced braces and further placeholders, and
//! so may the variable's value. `$${` is an escape for a literal `${`.

use super::environment::{Env, process_env};

/// Maximum nesting depth. Deeper nesting is taken to mean that a variable refers to itself.
const MAX_DEPTH: usize = 16;

/// A value without placeholders.
#[derive(Debug, Default)]
pub(super) struct Resolved {
    pub(super) text: String,
    /// The names of the environment variables whose values were substituted.
    pub(super) variables: Vec<String>,
}

pub(super) fn resolve(text: &str, env: &Env) -> Result<Resolved, String> {
    let mut resolved = Resolved::default();
    resolved.push(text, env, MAX_DEPTH)?;
    Ok(resolved)
}

impl Resolved {
    /// Appends `text` with its placeholders replaced.
    fn push(&mut self, mut text: &str, env: &Env, depth_left: usize) -> Result<(), String> {
        let depth_left = depth_left.checked_sub(1).ok_or("a variable refers to itself")?;
        while let Some((before, after)) = text.split_once("${") {
            if let Some(before) = before.strip_suffix('$') {
                self.text.extend([before, "${"]);
                text = after;
                continue;
            }
            self.text.push_str(before);
            let end = closing_brace(after).ok_or("`${` without `}`")?;
            let (name, default) = match after[..end].split_once(':') {
                Some((name, default)) => (name.trim(), Some(default)),
                None => (after[..end].trim(), None),
            };
            if let Some(value) = env.get(name) {
                self.variables.push(name.to_owned());
                self.push(value, env, depth_left)?;
            } else if let Some(default) = default {
                self.push(default, env, depth_left)?;
            } else {
                return Err(format!("{name} is not set, and the placeholder has no default"));
            }
            text = &after[end + 1..];
        }
        self.text.push_str(text);
        Ok(())
    }
}

/// Returns the position of the matching closing brace. `text` starts just after the opening one.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 1;
    text.bytes().position(|byte| {
        match byte {
            b'{' => open += 1,
            b'}' => open -= 1,
            _ => {}
        }
        open == 0
    })
}

/// The names of the environment variables that a value refers to.
pub(crate) fn variables(text: &str) -> impl Iterator<Item = &str> {
    let placeholders = text.split("$${").flat_map(|unescaped| unescaped.split("${").skip(1));
    placeholders.filter_map(|rest| rest.split([':', '}']).next()).map(str::trim)
}

/// Whether the text contains `${NAME}` or `${NAME:default}`, where `NAME` could name a variable.
fn has_reference(text: &str) -> bool {
    text.split("${").skip(1).filter_map(|rest| rest.split_once('}')).any(|(inside, _)| {
        let name = inside.split(':').next().unwrap_or_default().trim();
        name.starts_with(|it: char| it.is_ascii_alphabetic() || it == '_')
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "_.-".contains(it))
    })
}

/// Refuses a secret in which a script or a file has left a reference. Everyone can guess its text.
pub fn refuse_reference(secret: &str) -> Result<(), &'static str> {
    match has_reference(secret) {
        true => Err("contains a reference such as ${NAME}, which nothing has replaced"),
        false => Ok(()),
    }
}

/// Replaces the references in a secret with this process's variables. A secret without any stays as
/// it is, even if it happens to contain `${`.
pub fn replace_references(secret: String) -> Result<String, String> {
    if has_reference(&secret) {
        resolve(&secret, &process_env()).map(|it| it.text)
    } else {
        Ok(secret)
    }
}

/// Whether the whole text is `${NAME}`, and that variable is not set.
pub(super) fn is_unset_variable(text: &str, env: &Env) -> bool {
    let name = text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}'));
    name.is_some_and(|name| !name.contains(['{', '}', ':']) && env.get(name.trim()).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(raw: &str, env: &[(&str, &str)]) -> Result<String, String> {
        let env = env.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        resolve(raw, &env).map(|resolved| resolved.text)
    }

    #[test]
    fn a_variable_overrides_the_default() {
        assert_eq!(text("${A:5}", &[]).unwrap(), "5");
        assert_eq!(text("${A:5}", &[("A", "7")]).unwrap(), "7");
        assert_eq!(text("${A:}", &[]).unwrap(), "");
        assert_eq!(text("${A:5}", &[("A", "")]).unwrap(), "", "an empty variable counts as set");
        assert_eq!(text("plain", &[]).unwrap(), "plain");
        assert_eq!(text("${A:}", &[("A", "a$${b}${B:c}")]).unwrap(), "a${b}c", "escaped");
        assert_eq!(text("${A:x$${b}y}", &[]).unwrap(), "x${b}y");
    }

    #[test]
    fn a_default_can_contain_colons_and_braces() {
        assert_eq!(text("${A:10:1,300:60}", &[]).unwrap(), "10:1,300:60");
        assert_eq!(text("${A:jdbc:x://h:5432/d}", &[]).unwrap(), "jdbc:x://h:5432/d");
        assert_eq!(text("${A:{\"a\":{}}}", &[]).unwrap(), "{\"a\":{}}");
        assert_eq!(text("${A:${B:c}}!", &[]).unwrap(), "c!");
        assert_eq!(text("${A:${B:c}}", &[("B", "d")]).unwrap(), "d");
    }

    #[test]
    fn placeholders_can_be_repeated_and_nested() {
        assert_eq!(text("${A:1}-${B:2}", &[("B", "3")]).unwrap(), "1-3");
        assert_eq!(text("${A:1}", &[("A", "${B:9}")]).unwrap(), "9");
    }

    #[test]
    fn invalid_placeholders_are_reported() {
        assert!(text("${A}", &[]).unwrap_err().starts_with("A is not set"));
        assert_eq!(text("${A:1", &[]), Err("`${` without `}`".into()));
        assert_eq!(text("${A:1}", &[("A", "${A}")]), Err("a variable refers to itself".into()));
    }

    #[test]
    fn the_variables_in_a_value_are_listed() {
        let env = Env::from([("B".into(), "2".into())]);
        assert_eq!(resolve("${A:${B:1}}", &env).unwrap().variables, ["B"]);
        assert_eq!(variables("${A:${B:1}}").collect::<Vec<&str>>(), ["A", "B"]);
        assert_eq!(variables("none").next(), None);
        assert_eq!(variables("$${escaped}/${A}").collect::<Vec<&str>>(), ["A"]);
    }
}

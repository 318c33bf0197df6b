//! The clients that a topic rule applies to, as far as their names show it.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Map, Value};

use super::term::Term;

/// Longer lists of alternatives are not written out for providers.
const MAX_ALTERNATIVES: usize = 100;

#[derive(Debug)]
pub(super) enum Condition {
    Username(Regex),
    ClientId(Regex),
    And(Vec<Self>),
    Or(Vec<Self>),
    /// For example an IP address, or an expression with lookahead.
    Unknown,
}

impl Condition {
    pub(super) fn read(term: &Term) -> Self {
        let [Term::Atom(kind), value] = term.as_tuple() else { return Self::Unknown };
        match (&**kind, value) {
            (_, Term::List(parts)) if parts.is_empty() => Self::Unknown,
            ("and", Term::List(parts)) => Self::And(parts.iter().map(Self::read).collect()),
            ("or", Term::List(parts)) => Self::Or(parts.iter().map(Self::read).collect()),
            ("user" | "username", _) => name_pattern(value).map_or(Self::Unknown, Self::Username),
            ("client" | "clientid", _) => name_pattern(value).map_or(Self::Unknown, Self::ClientId),
            _ => Self::Unknown,
        }
    }

    /// Whether `test` holds for a part that has no parts.
    pub(super) fn has_part(&self, test: &impl Fn(&Self) -> bool) -> bool {
        match self {
            Self::And(parts) | Self::Or(parts) => parts.iter().any(|part| part.has_part(test)),
            Self::Username(_) | Self::ClientId(_) | Self::Unknown => test(self),
        }
    }

    /// A name is `None` if the credential accepts any. Returns `None` if the names do not decide.
    pub(super) fn holds(&self, username: Option<&str>, client_id: Option<&str>) -> Option<bool> {
        // Dialects of regular expressions differ in how they treat other characters.
        let is_plain = |name: &&str| name.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        let (parts, decisive) = match self {
            Self::Username(pattern) => {
                return username.filter(is_plain).map(|it| pattern.is_match(it));
            }
            Self::ClientId(pattern) => {
                return client_id.filter(is_plain).map(|it| pattern.is_match(it));
            }
            Self::Unknown => return None,
            Self::And(parts) => (parts, false),
            Self::Or(parts) => (parts, true),
        };
        let results: Vec<_> = parts.iter().map(|part| part.holds(username, client_id)).collect();
        if results.contains(&Some(decisive)) {
            return Some(decisive);
        }
        (!results.contains(&None)).then_some(!decisive)
    }

    /// The condition as fields of providers' rules, with one rule for each alternative.
    pub(super) fn alternatives(&self) -> Option<Vec<Map<String, Value>>> {
        let single = |name: &str, pattern: &Regex| {
            vec![Map::from_iter([(name.to_owned(), pattern.as_str().into())])]
        };
        let all = match self {
            Self::Username(pattern) => single("username_re", pattern),
            Self::ClientId(pattern) => single("clientid_re", pattern),
            Self::Or(parts) => {
                parts.iter().map(Self::alternatives).collect::<Option<Vec<_>>>()?.concat()
            }
            Self::And(parts) => {
                let mut fields = Map::new();
                for part in parts {
                    let [own] = <[_; 1]>::try_from(part.alternatives()?).ok()?;
                    if own.keys().any(|name| fields.contains_key(name)) {
                        return None;
                    }
                    fields.extend(own);
                }
                vec![fields]
            }
            Self::Unknown => return None,
        };
        (all.len() <= MAX_ALTERNATIVES).then_some(all)
    }
}

/// Reads `Name` or `{re, Expression}`.
fn name_pattern(name: &Term) -> Option<Regex> {
    /// Set operations, nested classes, possessive repetition and word borders are valid in both
    /// dialects, but mean something else.
    static DIFFERS: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r"&&|--|~~|\[[^\]]*\[[^:]|[*+?}]\+|\\[<>]|\\b\{").expect("it is valid")
    });
    let expression = match name.as_tuple() {
        [tag, expression] if tag.is_atom("re") => {
            expression.as_text().filter(|text| !DIFFERS.is_match(text))?
        }
        _ => format!("^{}$", regex::escape(&name.as_text()?)),
    };
    Regex::new(&expression).ok()
}

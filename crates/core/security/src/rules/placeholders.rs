//! The values of a client in its topic rules.
//!
//! A value is *unusable* if it is missing or empty, or contains `/`, `+`, `#` or NUL (ACL-5). That
//! affects only the rules that need it, and never widens access: such a rule allows nothing, and a
//! denial applies to every value of that shape.

use std::borrow::Cow;

use super::auth_rules::{Action, AuthRules, RULE_BYTES, Rule};
use crate::template::PlaceholderTemplate;

pub(super) const PLACEHOLDERS: [&str; 3] = ["clientId", "username", "cn"];
/// The same, as they are written in a rule.
const WRITTEN: [&str; 3] = ["${clientId}", "${username}", "${cn}"];

/// The values that replace the placeholders when rules are compiled for a client.
#[derive(Clone, Copy, Debug)]
pub struct PlaceholderValues<'a> {
    pub client_id: &'a str,
    pub username: Option<&'a str>,
    /// The common name of the client's certificate.
    pub cn: Option<&'a str>,
}

/// Fills in the same value for all placeholders, to check the syntax.
pub(crate) fn fill_with_dummy(text: &str) -> Result<String, String> {
    PlaceholderTemplate::parse(text, &PLACEHOLDERS)?.fill(|_| Ok("x".to_owned()))
}

impl PlaceholderValues<'_> {
    /// In the order of [`PLACEHOLDERS`].
    pub(super) fn all(&self) -> [&str; 3] {
        [self.client_id, self.username.unwrap_or_default(), self.cn.unwrap_or_default()]
    }

    /// `text` must come from [`Self::usable_rules`].
    pub(super) fn fill(
        &self,
        text: &str,
        escape: impl Fn(&str) -> String,
    ) -> Result<String, String> {
        let value = |name: &str| PLACEHOLDERS.into_iter().zip(self.all()).find(|it| it.0 == name);
        PlaceholderTemplate::parse(text, &PLACEHOLDERS)?
            .fill(|name| Ok(escape(value(name).map(|it| it.1).unwrap_or_default())))
    }

    /// The rules as they apply to this client, without any that needs an unusable value. Fails if a
    /// denial becomes too long.
    pub(crate) fn usable_rules<'r>(
        &self,
        rules: &'r AuthRules,
    ) -> Result<Cow<'r, AuthRules>, String> {
        let is_unusable = |value: &str| value.is_empty() || value.contains(['/', '+', '#', '\0']);
        let unusable = || WRITTEN.into_iter().zip(self.all()).filter(|it| is_unusable(it.1));
        let needs = |text: &str| text.contains("${") && unusable().any(|it| text.contains(it.0));
        if !rules.texts().any(|text| needs(text)) {
            return Ok(Cow::Borrowed(rules));
        }
        // Wildcards instead of the value keep the list the same for many clients, who then share it.
        let widen = |rule: &Rule| {
            let mut levels = Vec::new();
            for level in rule.filter.split('/') {
                let slashes = |(name, value): (&str, &str)| {
                    level.matches(name).count() * value.matches('/').count()
                };
                let added = unusable().map(slashes).sum::<usize>();
                if levels.len() + added > RULE_BYTES {
                    return Err("a name of the client has too many levels for its rules".to_owned());
                }
                levels
                    .extend(std::iter::repeat_n(if needs(level) { "+" } else { level }, 1 + added));
            }
            Ok(Rule { filter: levels.join("/"), ..*rule })
        };
        let ordered = |list: &Vec<Rule>| {
            let usable = list.iter().filter_map(|rule| match (needs(&rule.filter), rule.action) {
                (false, _) => Some(Ok(rule.clone())),
                (true, Action::Allow) => None,
                (true, Action::Deny) => Some(widen(rule)),
            });
            usable.collect::<Result<Vec<_>, _>>()
        };
        let expressions =
            |list: &Vec<String>| list.iter().filter(|it| !needs(it)).cloned().collect();
        Ok(Cow::Owned(AuthRules {
            publish: rules.publish.as_ref().map(expressions),
            subscribe: rules.subscribe.as_ref().map(expressions),
            rules: rules.rules.as_ref().map(ordered).transpose()?,
        }))
    }
}

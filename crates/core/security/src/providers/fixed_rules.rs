//! The topic rules in EMQX's format that the settings add for all clients of a provider.

use serde_json::{Map, Value, json};
use sluice_settings::Reader;

use super::database::{emqx_rules, is_valid_emqx_rule};
use crate::credentials::database_login::Login;
use crate::rules::permissions::AuthRules;

#[derive(Clone, Default)]
pub(crate) struct FixedRules {
    rules_after: Vec<Value>,
    allows_unmatched: bool,
}

impl FixedRules {
    /// Reads `rules-after` and `no-match` in a section of the settings.
    pub(crate) fn read(r: &mut Reader<'_>, section: &str) -> Self {
        let rules_after =
            r.read(&format!("{section}.rules-after"), "a JSON list of rules", |text| {
                let rules: Vec<Value> =
                    if text.is_empty() { Vec::new() } else { serde_json::from_str(text).ok()? };
                rules.iter().all(is_valid_emqx_rule).then_some(rules)
            });
        let allows_unmatched =
            r.choice(&format!("{section}.no-match"), &[("deny", false), ("allow", true)]);
        Self { rules_after, allows_unmatched }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rules_after.is_empty()
    }

    pub(crate) fn for_client(&self, login: &Login) -> AuthRules {
        emqx_rules(&self.rules_after, login, self.allows_unmatched)
    }

    /// The rules of a client whose login has these `fields`, and the rules `acl`.
    pub(crate) fn after(
        &self,
        fields: &Map<String, Value>,
        acl: Option<&Value>,
        login: &Login,
    ) -> Result<AuthRules, &'static str> {
        let own = match acl {
            None => &[][..],
            Some(Value::Array(rules)) if rules.iter().all(is_rule) => rules,
            Some(_) => return Err("acl is not a list of rules"),
        };
        Ok(if fields.get("is_superuser").is_some_and(is_true) {
            // Client events need a rule that names them.
            emqx_rules(
                &["#", "$SYS/#"].map(|topic| rule("allow", "all", &topic.into())),
                login,
                true,
            )
        } else {
            emqx_rules(&[own, &self.rules_after].concat(), login, self.allows_unmatched)
        })
    }

    /// Like [`Self::after`], for the claims of a token. Its rules can also be an object with lists of
    /// topics, which denies all others.
    pub(crate) fn after_claim(
        &self,
        claims: &Map<String, Value>,
        acl: Option<&Value>,
        login: &Login,
    ) -> Result<AuthRules, &'static str> {
        let Some(Value::Object(lists)) = acl else { return self.after(claims, acl, login) };
        let mut rules = Vec::new();
        for action in ["pub", "sub", "all"] {
            let topics = lists.get(action).map_or(Some(&[][..]), |it| Some(it.as_array()?));
            let topics = topics.ok_or("acl has topics that are not a list")?;
            rules.extend(topics.iter().map(|topic| rule("allow", action, topic)));
        }
        rules.push(rule("deny", "all", &"#".into()));
        Self::default().after(claims, Some(&rules.into()), login)
    }
}

fn rule(permission: &str, action: &str, topic: &Value) -> Value {
    json!({ "permission": permission, "action": action, "topic": topic })
}

fn is_rule(rule: &Value) -> bool {
    matches!(rule["permission"].as_str(), Some("allow" | "deny"))
        && matches!(rule["action"].as_str(), Some("pub" | "publish" | "sub" | "subscribe" | "all"))
        && (rule["topic"].is_string() || rule["topics"].is_array())
}

fn is_true(value: &Value) -> bool {
    let number = value.as_u64().or_else(|| value.as_str()?.parse().ok());
    value == true || value == "true" || number.is_some_and(|number| number >= 1)
}

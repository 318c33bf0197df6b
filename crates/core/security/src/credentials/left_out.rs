//! Once a credential has any topic rule, what its rules leave out is denied.
//!
//! In a stored credential, an operation without a list is unrestricted. So each change fills such
//! gaps with an empty list, and only credentials of release 0.3.0 and earlier still have them.

use super::credential::CredentialValue;
use crate::rules::permissions::AuthRules;

impl CredentialValue {
    fn has_rules(&self) -> bool {
        self.rule_sets().into_iter().any(AuthRules::exist)
    }

    fn fill_gaps(&mut self, list: &[String]) {
        match self {
            Self::Basic(basic) => basic.rules.fill_gaps(list),
            Self::Scram(scram) => scram.rules.fill_gaps(list),
            Self::Certificate(certificate) => {
                if certificate.rules.is_empty() {
                    // Every common name contains this keyword.
                    certificate.rules.push(Default::default());
                }
                certificate.rules.iter_mut().for_each(|(_, rules)| rules.fill_gaps(list));
            }
        }
    }

    /// Completes the rules that are to replace those of `old`. Removing the last rule opens nothing,
    /// and rules that stay the same keep their meaning.
    pub(crate) fn deny_the_rest(&mut self, old: Option<&Self>) {
        let is_unchanged = old.is_some_and(|old| old.rule_sets() == self.rule_sets());
        if !is_unchanged && (self.has_rules() || old.is_some_and(Self::has_rules)) {
            self.fill_gaps(&[]);
        }
    }

    /// Whether an operation is unrestricted although there are rules.
    pub(crate) fn has_gaps(&self) -> bool {
        let mut filled = self.clone();
        filled.deny_the_rest(None);
        filled != *self
    }

    /// Writes out what the gaps in stored rules mean, so that a changed copy keeps that meaning. A
    /// topic service decides about a gap just as about an empty list.
    pub(crate) fn write_out_gaps(&mut self, has_topic_service: bool) {
        if self.has_rules() {
            self.fill_gaps((!has_topic_service).then(|| ".*".to_owned()).as_slice());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::rules::permissions::{Permissions, PlaceholderValues};

    fn with_rules(rules: &serde_json::Value) -> CredentialValue {
        serde_json::from_value(json!({ "Basic": { "username": "u", "rules": rules } })).unwrap()
    }

    fn access(value: &CredentialValue) -> Vec<bool> {
        let values = PlaceholderValues { client_id: "c", username: None, cn: None };
        let it = Permissions::compile(value.rule_sets()[0], &values).unwrap();
        let topics =
            ["a", "b/c", "$x/y", "$SYS/broker/uptime", "$SYS/brokers/n/clients/c/connected"];
        let checks =
            |topic| [it.may_publish(topic), it.may_subscribe(topic), it.may_receive(topic)];
        topics.into_iter().flat_map(checks).chain([it.may_subscribe("#")]).collect()
    }

    #[test]
    fn stored_rules_keep_their_meaning_until_they_change() {
        for (list, other) in [
            ("pubAuthRulePatterns", "subAuthRulePatterns"),
            ("subAuthRulePatterns", "pubAuthRulePatterns"),
        ] {
            let stored = with_rules(&json!({ list: ["a"] }));
            let mut shown = stored.clone();
            shown.write_out_gaps(false);
            assert_eq!(shown, with_rules(&json!({ list: ["a"], other: [".*"] })));
            for mut saved_again in [stored.clone(), shown] {
                saved_again.deny_the_rest(Some(&stored));
                assert_eq!(access(&saved_again), access(&stored), "{list}");
            }
            let mut changed = with_rules(&json!({ list: ["b"] }));
            changed.deny_the_rest(Some(&stored));
            assert_eq!(changed, with_rules(&json!({ list: ["b"], other: [] })));
        }
    }
}

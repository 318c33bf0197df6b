//! Tells operators what a credential leaves unrestricted.

use crate::config::Config;
use crate::credentials::credential::{Credential, CredentialValue};
use crate::rules::permissions::Operation;

/// The number of credentials that a log line names.
const EXAMPLES: usize = 3;

/// A restriction that is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenAccess {
    AnyPassword,
    PublishToAll,
    SubscribeToAll,
}

impl OpenAccess {
    pub(crate) const ALL: [Self; 3] = [Self::AnyPassword, Self::PublishToAll, Self::SubscribeToAll];

    /// Completes the sentence "Clients can …".
    pub fn text(self) -> &'static str {
        match self {
            Self::AnyPassword => "connect with any password",
            Self::PublishToAll => "publish to all topics",
            Self::SubscribeToAll => "subscribe to all topics",
        }
    }

    fn operation(self) -> Option<Operation> {
        match self {
            Self::AnyPassword => None,
            Self::PublishToAll => Some(Operation::Publish),
            Self::SubscribeToAll => Some(Operation::Subscribe),
        }
    }

    /// `new_password` is a password that is about to be hashed and stored in `value`.
    pub(crate) fn applies_to(self, value: &CredentialValue, new_password: Option<&str>) -> bool {
        match (value, self.operation()) {
            (CredentialValue::Basic(basic), None) => {
                basic.password.is_none() && new_password.is_none_or(str::is_empty)
            }
            (CredentialValue::Scram(_) | CredentialValue::Certificate(_), None) => false,
            (_, Some(operation)) => {
                let rule_sets = value.rule_sets();
                rule_sets.is_empty() || rule_sets.iter().any(|rules| rules.allows_all(operation))
            }
        }
    }

    /// Describes the credentials with these names, which all lack this restriction.
    pub(crate) fn summary<'a>(self, mut names: impl Iterator<Item = &'a str>) -> Option<String> {
        let examples: Vec<_> =
            names.by_ref().take(EXAMPLES).map(|name| format!("{name:?}")).collect();
        let others = match names.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let examples = examples.join(", ");
        (!examples.is_empty())
            .then(|| format!("open access: clients of {examples}{others} can {}", self.text()))
    }

    /// Logs one line if any of the credentials lack this restriction.
    pub(super) fn log<'a>(
        self,
        credentials: impl Iterator<Item = &'a Credential>,
        is_basic_enabled: bool,
    ) {
        let affected = credentials.filter(|found| self.applies_to(&found.value, None));
        let Some(summary) = self.summary(affected.map(|found| &*found.name)) else { return };
        if self == Self::AnyPassword && is_basic_enabled {
            tracing::warn!(
                "{summary}; to refuse them, set SECURITY_MQTT_BASIC_REQUIRE_PASSWORD=true"
            );
        } else {
            tracing::info!("{summary}");
        }
    }
}

impl Config {
    /// The kinds of open access that these settings permit.
    pub(crate) fn possible_open_access(&self) -> impl Iterator<Item = OpenAccess> {
        let is_possible = |open: &_| *open != OpenAccess::AnyPassword || !self.require_password;
        OpenAccess::ALL.into_iter().filter(is_possible)
    }
}

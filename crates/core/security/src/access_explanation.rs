//! Explains to administrators whether a client may use a topic, and which rule applies.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sluice_mqtt::{TopicFilter, check_topic_name, is_client_event, is_reserved, sparkplug};
use sluice_telemetry::{ListenerId, ListenerKind};

use crate::config::Config;
use crate::credentials::credential::{Credential, CredentialValue, ScramHash};
use crate::credentials::database_login::Login;
use crate::credentials::identity::{
    AuthError, Cause, ConnectAttempt, Identity, PeerIdentity, ScramLogin, owner_of_user,
};
use crate::judge::{self, Judge};
use crate::listeners::ListenerAccess;
use crate::login_database::trial::{DatabaseAnswer, Verdict};
use crate::providers::database::{self, ShownRow};
use crate::providers::selection::ProviderSelection;
use crate::providers::witness::{Check, Record};
use crate::providers::{AuthOutcome, BASIC, SCRAM};
use crate::rules::permissions::{
    Action, AuthRules, Operation, Permissions, PlaceholderValues, Rule,
};
use crate::rules::question::Question;
use crate::rules::requests::Requests;
use crate::tenants::Memberships;

/// Client events are the connect and disconnect events that the broker publishes under `$SYS`.
const NEEDS_SYS_RULE: &str =
    "Client events need a rule that contains `$SYS`, and no such rule allows this topic.";
const DEPENDS_ON_CERTIFICATE: &str = "The rules depend on the client's certificate.";
const NO_CREDENTIAL: &str = "no credential of this tenant matches it";
const NO_PROVIDER: &str = "No stored credential of an enabled provider matches this client. Tokens, \
    certificates and the HTTP service have their own rules.";
const UNUSABLE_VALUE: &str = "Some rules need a client ID, user name or common name that is missing \
    here, or contains `/`, `+` or `#`. They allow nothing, and deny for any value.";

/// The client, operation and topic to check. `operation` must not be [`Operation::All`].
#[derive(Clone, Copy, Debug)]
pub struct AccessQuery<'a> {
    /// The global ID. All other names are the client's own.
    pub client_id: &'a str,
    pub username: Option<&'a str>,
    pub common_name: Option<&'a str>,
    /// `None`: the client is on this machine.
    pub address: Option<IpAddr>,
    pub operation: Operation,
    pub topic: &'a str,
    /// From [`crate::DatabaseTrials::answers`]. If it is empty, the database is left out.
    pub database: &'a [DatabaseAnswer],
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessDecision {
    pub allowed: bool,
    /// The name of the credential whose rules apply.
    pub credential: Option<String>,
    /// The first matching rule or regular expression, if any.
    pub rule: Option<String>,
    pub explanation: String,
    pub is_from_database: bool,
    /// The row of the login database that `rule` comes from.
    pub row: Option<ShownRow>,
    /// No rule matches, so [`AccessExplainer::ask_topic_service`] has the last word.
    pub is_left_to_service: bool,
    /// The value of the block that keeps the client from connecting.
    pub block: Option<String>,
    /// The client's identity, if a session of another one can keep the client from connecting.
    pub session_owner: Option<String>,
    /// The client is refused if its password is also that of a deleted credential.
    pub passes_deleted_password: bool,
}

/// Answers an [`AccessQuery`].
pub struct AccessExplainer {
    config: Arc<Config>,
    memberships: Arc<Memberships>,
    judge: Arc<Judge>,
    providers: Arc<ProviderSelection>,
}

impl AccessExplainer {
    pub(crate) fn new(
        config: Arc<Config>,
        memberships: Arc<Memberships>,
        judge: Arc<Judge>,
        providers: Arc<ProviderSelection>,
    ) -> Self {
        Self { config, memberships, judge, providers }
    }

    /// Decides whether the client may use the topic, and explains why. Fails if the topic is
    /// invalid.
    pub fn explain_access(&self, query: &AccessQuery<'_>) -> Result<AccessDecision, String> {
        let invalid = |error| format!("topic {error}");
        if query.operation == Operation::Publish {
            check_topic_name(query.topic).map_err(invalid)?;
            if is_reserved(query.topic) {
                return decide(false, "The first level of this topic is reserved for the broker.");
            }
        }
        self.explain_rules(query)
    }

    /// Like [`Self::explain_access`], for a topic that may be reserved because it is rewritten.
    pub fn explain_rules(&self, query: &AccessQuery<'_>) -> Result<AccessDecision, String> {
        // Remove the `$share/{group}/` prefix of a shared subscription.
        let filter = TopicFilter::new(query.topic).map_err(|error| format!("topic {error}"))?;
        let mount = self.memberships.mount_of(query.client_id);
        let tenant = mount.tenant_name();
        let client_id = mount.own_client_id(query.client_id).unwrap_or(query.client_id);
        let query = &AccessQuery { client_id, topic: filter.plain(), ..*query };
        // A query names no listener. So the best result counts, with its listeners if they differ.
        let mut decisions = Vec::new();
        for (name, listener) in &self.config.listeners {
            if listener.tenant_sources.admit(tenant) {
                let id = ListenerId::new(name, ListenerKind::default());
                let mut decision = self.explain_on(&id, tenant, query)?;
                decision.is_left_to_service &= self.config.has_topic_service(name)
                    && (query.operation == Operation::Publish || !is_client_event(query.topic));
                decision.allowed &= !decision.is_left_to_service;
                decisions.push((name.as_str(), decision));
            }
        }
        let best = decisions.iter().min_by_key(|(_, one)| {
            let is_unknown = one.credential.is_none() && !one.is_from_database;
            (!one.allowed, !one.is_left_to_service, is_unknown, one.block.is_none())
        });
        let Some((_, mut best)) = best.cloned() else {
            if !self.config.listeners.is_empty() {
                return decide(false, "Every listener expects another tenant.");
            }
            return self.explain_on(&ListenerId::default(), tenant, query);
        };
        let allowing = decisions.iter().filter(|(_, decision)| decision.allowed);
        let names: Vec<&str> = allowing.map(|(name, _)| *name).collect();
        // The name of a listener can reveal another tenant.
        if best.allowed && tenant.is_none() && names.len() < decisions.len() {
            let names = names.join(", ");
            best.explanation += &format!(" Only these listeners allow it: {names}.");
        }
        Ok(best)
    }

    /// Completes a decision that the rules leave to the topic service. The question is about QoS 1
    /// without the retain flag, and bypasses the cache.
    pub async fn ask_topic_service(
        &self,
        decision: AccessDecision,
        query: &AccessQuery<'_>,
    ) -> AccessDecision {
        let service = self.config.topic_service.as_ref().filter(|_| decision.is_left_to_service);
        let (Some(service), Ok(filter)) = (service, TopicFilter::new(query.topic)) else {
            return decision;
        };
        let mount = self.memberships.mount_of(query.client_id);
        let client_id = mount.own_client_id(query.client_id).unwrap_or(query.client_id);
        let login = Login {
            tenant: mount.tenant_name().map(Box::from),
            ..Login::unverified(client_id, query.username, query.common_name, query.address)
        };
        let question = Question::of_test(query.operation, filter.plain());
        let (allowed, answer) = service.explain(login, &question).await;
        let explanation = match decision.credential.is_some() || decision.is_from_database {
            true => format!("No rule matches. {answer}"),
            false => format!("{answer} Rules from the client's login, if any, come first."),
        };
        AccessDecision { allowed, explanation, ..decision }
    }

    /// The judge decides, as if the client had the right password.
    fn explain_on(
        &self,
        listener: &ListenerId,
        tenant: Option<&str>,
        query: &AccessQuery<'_>,
    ) -> Result<AccessDecision, String> {
        let access = self.config.listener(listener);
        let client_id = query.username.filter(|_| access.uses_username_as_client_id);
        let query = &AccessQuery { client_id: client_id.unwrap_or(query.client_id), ..*query };
        let AccessQuery { client_id, username, address, .. } = *query;
        let peer = &PeerIdentity { listener: listener.clone(), address, ..PeerIdentity::default() };
        // On a listener with a realm, a prefix of the user name names no tenant.
        let named =
            tenant.filter(|_| access.tenant_sources.expect_a_tenant() || access.realm.is_empty());
        let record = Assumption { query, passes_deleted_password: AtomicBool::new(false) };
        let decide_with = |password, scram: Option<ScramLogin>| {
            let attempt = ConnectAttempt { client_id, username, password, peer, tenant: named };
            let verdict = self.judge.decide_by(&attempt, scram.as_ref(), &record)?;
            let is_same_client = verdict.tenant() == tenant;
            is_same_client.then_some(verdict).ok_or_else(|| AuthError::denied(NO_CREDENTIAL))
        };
        let with_scram =
            |hash| decide_with(None, Some(ScramLogin { hash, username: username?.into() })).ok();
        let decided = decide_with(Some(b""), None).or_else(|error| {
            let anonymous = username.is_none().then(|| decide_with(None, None).ok()).flatten();
            anonymous
                .or_else(|| [ScramHash::Sha256, ScramHash::Sha512].into_iter().find_map(with_scram))
                .ok_or(error)
        });
        match decided {
            Ok(verdict) => Ok(AccessDecision {
                passes_deleted_password: record.passes_deleted_password.into_inner(),
                ..self.explain_verdict(&verdict, access, query)?
            }),
            Err(error) => self.explain_refusal(error, access, query),
        }
    }

    fn explain_verdict(
        &self,
        verdict: &judge::Verdict,
        listener: &ListenerAccess,
        query: &AccessQuery<'_>,
    ) -> Result<AccessDecision, String> {
        match (&verdict.credential, query.database_answer()) {
            (Some(credential), _) => {
                let can_be_kept_out = !self.judge.is_reserved(verdict.tenant(), query.client_id);
                let owner = verdict.identity.owner.as_deref().filter(|_| can_be_kept_out);
                let global = |owner| verdict.membership.mount.client_id(owner).as_str().to_owned();
                Ok(AccessDecision {
                    session_owner: owner.map(global),
                    ..credential.explain(query)?
                })
            }
            (None, Some(answer)) if verdict.provider == database::NAME => answer.explain(query),
            _ if is_client_event(query.topic) => decide(false, NEEDS_SYS_RULE),
            _ if listener.uses_any(&self.providers.enabled()) => {
                decide(true, "Clients without credentials can use all topics.").map(unmatched)
            }
            _ => decide(true, "No authentication provider is enabled, so there are no rules.")
                .map(unmatched),
        }
    }

    fn explain_refusal(
        &self,
        error: AuthError,
        listener: &ListenerAccess,
        query: &AccessQuery<'_>,
    ) -> Result<AccessDecision, String> {
        let answer = query.database_answer().filter(|_| listener.uses(database::NAME));
        match (error.cause, answer) {
            (Cause::DatabaseOutage, Some(answer)) => answer.explain(query),
            (Cause::Providers { .. }, answer) => {
                let decision =
                    answer.map_or_else(|| decide(false, NO_PROVIDER), |it| it.explain(query))?;
                let is_other = |name: &&str| ![BASIC, SCRAM, database::NAME].contains(name);
                let mut others = self.providers.enabled().names().into_iter().filter(is_other);
                let is_unknown = answer.is_none_or(|it| matches!(it.verdict, Verdict::Unknown(_)));
                let is_left_to_service = is_unknown && others.any(|name| listener.uses(name));
                Ok(AccessDecision { allowed: false, is_left_to_service, ..decision })
            }
            (cause, _) => Ok(AccessDecision {
                block: if let Cause::Blocked(value) = cause { Some(value) } else { None },
                ..decide(false, &format!("The client cannot connect: {}.", error.detail))?
            }),
        }
    }
}

impl AccessQuery<'_> {
    fn database_answer(&self) -> Option<&DatabaseAnswer> {
        self.database.iter().find(|answer| answer.client_id == self.client_id)
    }
}

/// A query has no password. Its client is taken to have those of present credentials, and no others.
struct Assumption<'a> {
    query: &'a AccessQuery<'a>,
    passes_deleted_password: AtomicBool,
}

impl Record for Assumption<'_> {
    fn has_password_of(&self, _: &Credential) -> bool {
        true
    }

    fn has_former_password(&self, _: &Credential) -> bool {
        self.passes_deleted_password.store(true, Ordering::Relaxed);
        false
    }

    fn answer_of(&self, provider: &str, _: Check, attempt: &ConnectAttempt<'_>) -> AuthOutcome {
        let answer = self.query.database_answer().filter(|_| provider == database::NAME);
        match answer.map(|answer| &answer.verdict) {
            Some(Verdict::Accepted(_)) => {
                let identity = Identity {
                    owner: attempt.username.map(owner_of_user),
                    tenant: attempt.tenant.map(str::to_owned),
                    ..Identity::from_attempt(attempt)
                };
                AuthOutcome::Success(Box::new(identity), None)
            }
            Some(Verdict::Refused(reason)) => AuthOutcome::Failure(reason.clone()),
            Some(Verdict::Unavailable(reason)) => AuthOutcome::Unavailable(reason.clone()),
            Some(Verdict::Unknown(_)) | None => AuthOutcome::Skipped("it was not asked".into()),
        }
    }
}

/// A decision that no credential has caused.
fn decide(allowed: bool, explanation: &str) -> Result<AccessDecision, String> {
    Ok(AccessDecision { allowed, explanation: explanation.into(), ..AccessDecision::default() })
}

fn unmatched(decision: AccessDecision) -> AccessDecision {
    AccessDecision { is_left_to_service: true, ..decision }
}

impl Credential {
    fn explain(&self, query: &AccessQuery<'_>) -> Result<AccessDecision, String> {
        if matches!(self.value, CredentialValue::Certificate(_)) {
            return decide(false, DEPENDS_ON_CERTIFICATE);
        }
        let decision = self.rules(None).explain(query)?;
        Ok(AccessDecision { credential: Some(self.name.clone()), ..decision })
    }
}

impl DatabaseAnswer {
    /// Applies only the rules from the database.
    pub fn explain(&self, query: &AccessQuery<'_>) -> Result<AccessDecision, String> {
        let decision = match &self.verdict {
            Verdict::Accepted(rules) => self.explain_rules(rules, query),
            Verdict::Refused(reason) => {
                decide(false, &format!("The database cannot confirm the login: {reason}."))
            }
            Verdict::Unknown(reason) => {
                decide(false, &format!("The database does not know the client: {reason}."))
            }
            Verdict::Unavailable(reason) => decide(
                false,
                &format!("The client cannot log in until the database works: {reason}."),
            ),
        };
        Ok(AccessDecision { is_from_database: true, ..decision? })
    }

    fn explain_rules(
        &self,
        rules: &AuthRules,
        query: &AccessQuery<'_>,
    ) -> Result<AccessDecision, String> {
        let allowed = rules.allows(query)?;
        if allowed && self.is_superuser {
            return decide(true, "The database says that the client is a superuser.");
        }
        let mut decision = match allowed {
            true => decide(true, "No row of the database restricts this topic."),
            false if is_client_event(query.topic) => decide(false, NEEDS_SYS_RULE),
            false => decide(false, "No row of the database matches, so access is denied."),
        }?;
        let is_publish = query.operation == Operation::Publish;
        let asked = if is_publish { Requests::PUBLISH } else { Requests::SUBSCRIBE };
        let mut is_partial = false;
        for (rule, row) in rules.rules.iter().flatten().zip(&self.rule_rows) {
            if !rule.matches_query(query)? {
                continue;
            }
            // A rule for only some QoS levels or retain flags leaves the others to later rules.
            is_partial |= matches!(rule.operation, Operation::Only(it) if !it.has_all(asked));
            if allowed == (rule.action == Action::Allow) {
                decision = AccessDecision { row: Some(ShownRow::clone(row)), ..rule.decision() };
                break;
            }
        }
        decision.is_left_to_service = rules.is_unmatched(query)?;
        if allowed && is_partial {
            decision.explanation += " The result can depend on the QoS and the retain flag.";
        }
        Ok(decision)
    }
}

impl Rule {
    /// Evaluates the rule on its own, as an allow rule.
    fn matches_query(&self, query: &AccessQuery<'_>) -> Result<bool, String> {
        let single_rule = Rule { action: Action::Allow, ..self.clone() };
        let single_rule = AuthRules { rules: Some(vec![single_rule]), ..AuthRules::default() };
        let birth = sparkplug::birth_topic(query.topic).filter(|_| self.action == Action::Deny);
        let birth = birth.as_deref();
        let birth = birth.map(|topic| single_rule.allows(&AccessQuery { topic, ..*query }));
        Ok(single_rule.allows(query)? || birth.transpose()? == Some(true))
    }

    fn decision(&self) -> AccessDecision {
        let allowed = self.action == Action::Allow;
        let text = format!("{} {}", if allowed { "allow" } else { "deny" }, self.filter);
        let explanation = format!("The rule `{text}` is the first one that matches.");
        AccessDecision { allowed, rule: Some(text), explanation, ..AccessDecision::default() }
    }
}

impl AuthRules {
    fn explain(&self, query: &AccessQuery<'_>) -> Result<AccessDecision, String> {
        let decide = |allowed, rule: Option<String>, explanation: String| {
            Ok(AccessDecision { allowed, rule, explanation, ..AccessDecision::default() })
        };
        let AccessQuery { client_id, username, common_name: cn, .. } = *query;
        let values = PlaceholderValues { client_id, username, cn };
        if let Err(error) = Permissions::compile(self, &values) {
            return decide(false, None, format!("The client cannot connect: {error}."));
        }
        if let Cow::Owned(usable) = values.usable_rules(self)? {
            let decision = usable.explain(query)?;
            let explanation = format!("{} {UNUSABLE_VALUE}", decision.explanation);
            return Ok(AccessDecision { explanation, ..decision });
        }
        for rule in self.rules.iter().flatten() {
            if rule.matches_query(query)? {
                return Ok(rule.decision());
            }
        }
        let patterns =
            if query.operation == Operation::Publish { &self.publish } else { &self.subscribe };
        for pattern in patterns.iter().flatten() {
            let patterns = Some(vec![pattern.clone()]);
            let single_pattern =
                AuthRules { publish: patterns.clone(), subscribe: patterns, rules: None };
            if single_pattern.allows(query)? {
                let allowed = self.allows(query)?;
                let but = if allowed { "" } else { ", but a rule with a wildcard denies access" };
                let explanation = format!("The pattern `{pattern}` matches{but}.");
                return decide(allowed, Some(pattern.clone()), explanation);
            }
        }
        let allowed = self.allows(query)?;
        let explanation = match allowed {
            true => "The credential has no rules for this operation, so everything is allowed.",
            false if is_client_event(query.topic) => NEEDS_SYS_RULE,
            false => "No rule matches, so access is denied.",
        };
        let decision = decide(allowed, None, explanation.into())?;
        Ok(AccessDecision { is_left_to_service: self.is_unmatched(query)?, ..decision })
    }

    fn is_unmatched(&self, query: &AccessQuery<'_>) -> Result<bool, String> {
        let AccessQuery { client_id, username, common_name: cn, operation, topic, .. } = *query;
        let permissions =
            Permissions::compile(self, &PlaceholderValues { client_id, username, cn })?;
        let is_publish = operation == Operation::Publish;
        let asked =
            if is_publish { Requests::PUBLISH.with_payload(0) } else { Requests::SUBSCRIBE };
        Ok(permissions.matching(asked, topic).is_none())
    }

    fn allows(&self, query: &AccessQuery<'_>) -> Result<bool, String> {
        let AccessQuery { client_id, username, common_name: cn, operation, topic, .. } = *query;
        let values = PlaceholderValues { client_id, username, cn };
        let permissions = Permissions::compile(self, &values)?;
        Ok(match operation {
            Operation::Publish => permissions.may_publish(topic),
            Operation::Receive => permissions.may_receive(topic),
            Operation::Subscribe
            | Operation::SubscribeLiteral
            | Operation::All
            | Operation::Only(_) => permissions.may_subscribe(topic),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use sluice_storage_testing::memory::{Memory, MemoryConfig};

    use super::*;
    use crate::Security;
    use crate::listeners::{Anonymous, DEFAULT_ACCESS};

    const WITHOUT_USERNAME: AccessQuery<'static> = AccessQuery {
        client_id: "c",
        username: None,
        operation: Operation::Publish,
        topic: "t",
        common_name: None,
        address: None,
        database: &[],
    };

    #[test]
    fn the_first_matching_rule_is_named() {
        let rule = |action, filter: &str| Rule {
            action,
            operation: Operation::Publish,
            filter: filter.into(),
        };
        let rules = AuthRules {
            publish: Some(vec!["logs/.*".into()]),
            subscribe: None,
            rules: Some(vec![
                rule(Action::Deny, "s/${clientId}/secret/#"),
                rule(Action::Allow, "s/#"),
            ]),
        };
        let explain = |operation, topic| {
            let query = AccessQuery { operation, topic, ..WITHOUT_USERNAME };
            let decision = rules.explain(&query).unwrap();
            (decision.allowed, decision.rule)
        };
        let publish = |topic| explain(Operation::Publish, topic);
        assert_eq!(publish("s/c/secret/x"), (false, Some("deny s/${clientId}/secret/#".into())));
        assert_eq!(publish("s/d/secret/x"), (true, Some("allow s/#".into())));
        assert_eq!(publish("logs/1"), (true, Some("logs/.*".into())));
        assert_eq!(publish("other"), (false, None));
    }

    #[test]
    fn a_rule_with_an_unusable_placeholder_is_mentioned() {
        let explain = |pattern: &str| {
            let publish = Some(vec!["t".to_owned(), pattern.to_owned()]);
            let decision =
                AuthRules { publish, ..AuthRules::default() }.explain(&WITHOUT_USERNAME).unwrap();
            assert!(decision.allowed, "{decision:?}");
            decision.explanation.ends_with(UNUSABLE_VALUE)
        };
        assert_eq!(
            ["${clientId}/.*", "${username}/.*", "${cn}/.*"].map(explain),
            [false, true, true]
        );
    }

    #[tokio::test]
    async fn anonymous_access_depends_on_the_listeners() {
        let explain = |anonymous: Anonymous, overrides: &[(ListenerKind, Anonymous)]| {
            let config = Config {
                scram: true,
                anonymous,
                listeners: listeners(overrides),
                ..Config::default()
            };
            let storage = Memory::new(MemoryConfig::default());
            let security = Security::new(config, storage.stores().tables);
            security.explainer.explain_access(&WITHOUT_USERNAME).unwrap()
        };
        assert!(explain(Anonymous::Allowed, &[]).allowed);
        assert!(!explain(Anonymous::Refused, &[]).allowed);
        let decision = explain(Anonymous::Refused, &[(ListenerKind::Ws, Anonymous::Allowed)]);
        assert!(decision.allowed && decision.explanation.ends_with(": ws."), "{decision:?}");
        let all_refuse = ListenerKind::ALL.map(|listener| (listener, Anonymous::Refused));
        assert!(!explain(Anonymous::Allowed, &all_refuse).allowed);
    }

    fn listeners(overrides: &[(ListenerKind, Anonymous)]) -> BTreeMap<String, ListenerAccess> {
        let listener = |kind: ListenerKind| {
            let anonymous = overrides.iter().find(|(other, _)| *other == kind).map(|found| found.1);
            (kind.text().to_owned(), ListenerAccess { anonymous, ..DEFAULT_ACCESS.clone() })
        };
        ListenerKind::ALL.map(listener).into()
    }

    fn explain_with(config: Config, query: &AccessQuery<'_>) -> AccessDecision {
        let storage = Memory::new(MemoryConfig::default());
        Security::new(config, storage.stores().tables).explainer.explain_access(query).unwrap()
    }

    #[tokio::test]
    async fn without_a_provider_a_listener_must_accept_anonymous_clients() {
        let mut config = Config { anonymous: Anonymous::Refused, ..Config::default() };
        assert!(!explain_with(config.clone(), &WITHOUT_USERNAME).allowed);
        config.listeners = listeners(&[(ListenerKind::Ws, Anonymous::Loopback)]);
        assert!(explain_with(config, &WITHOUT_USERNAME).allowed);
    }

    #[tokio::test]
    async fn publishing_to_a_reserved_topic_is_denied() {
        let allows = |operation, topic| {
            let query = AccessQuery { operation, topic, ..WITHOUT_USERNAME };
            explain_with(Config::default(), &query).allowed
        };
        for topic in ["$SYS/broker/uptime", "$share/g/a/b"] {
            assert!(!allows(Operation::Publish, topic), "{topic}");
            assert!(allows(Operation::Subscribe, topic), "{topic}");
        }
        assert!(allows(Operation::Publish, "$other"));
        assert!(allows(Operation::Publish, "$SYS/broker/connection/bridge/state"));
    }
}

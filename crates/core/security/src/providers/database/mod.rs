//! Authenticates clients with the tables of EMQX, mosquitto-go-auth or VerneMQ in PostgreSQL, MySQL
//! or Redis. A login reads all topic rules of its client, so no message waits for a query.

mod cache;
mod config;
mod convention;
mod emqx;
mod emqx_rule;
mod exact_names;
mod go_auth;
mod login;
mod lookup;
mod password;
mod query;
mod rule_list;
mod vernemq;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use sluice_databases::{ConfigError, Driver};
use sluice_settings::Reader;
use sluice_storage::BoxFuture;
use tokio::sync::Notify;

use super::context::LoginContext;
use super::tenant_turns::TenantTurns;
use super::{AuthOutcome, Authenticator, Built, Provider, checked};
use crate::credentials::identity::ConnectAttempt;
use crate::passwords::hashing::Busy;
use crate::rules::permissions::{AuthRules, MAX_RULES};
use cache::{CACHE_BYTES, Cache};
use config::{Config, ConventionName, Source};
use convention::{Convention, Queries};
use query::Field;
use rule_list::{Placeholders, RuleList};

pub(crate) use crate::credentials::database_login::Login;
pub(crate) use lookup::{Outage, Standing};
pub(crate) use rule_list::ShownRow;

pub(crate) const NAME: &str = "DATABASE";
pub(super) const ENABLED: &str = "security.mqtt.database.enabled";

inventory::submit!(Provider {
    name: NAME,
    name_in_auth_order: "database",
    enabled_by: ENABLED,
    settings: None,
    create,
});

pub(crate) struct Database {
    config: Config,
    driver: Driver,
    server: sluice_databases::Database,
    turns: TenantTurns,
    convention: Box<dyn Convention>,
    queries: Queries,
    cache: Cache,
    outage: Mutex<Option<Outage>>,
    /// Signals that a query for a client has failed.
    failure: Notify,
}

fn create(r: &mut Reader<'_>, enabled: bool) -> Option<Arc<dyn Authenticator>> {
    match Database::open(&config::read_settings(r), Source::Settings) {
        Ok(database) => Some(Arc::new(database)),
        Err(error) => {
            let (key, reason) = config::setting_of(&error);
            checked(r, enabled, &key, Err(reason.into()))
        }
    }
}

pub(super) fn from_json(json: &Value, only_public_addresses: bool) -> Built {
    Ok(Arc::new(Database::open(json, Source::Stored { only_public_addresses })?))
}

/// Checks a configuration of the database provider, in the JSON of the REST API. This needs no
/// driver, and does not read certificates.
pub fn check_database_configuration(json: &Value) -> Result<(), String> {
    let config = Config::parse(json)?;
    convention_of(&config, config.connection(Source::Settings)?.driver).map(drop)
}

/// Translates rules in EMQX's format for one client. A faulty rule never widens access.
pub(crate) fn emqx_rules(objects: &[Value], login: &Login, allows_unmatched: bool) -> AuthRules {
    let mut list = RuleList::new(login, allows_unmatched);
    for object in objects {
        let empty = ShownRow::new();
        emqx_rule::add(object.as_object().unwrap_or(&empty), Placeholders::Named, &mut list);
    }
    list.finish().rules
}

/// Whether a rule in EMQX's format is fit for a configuration.
pub(crate) fn is_valid_emqx_rule(rule: &Value) -> bool {
    rule.as_object().is_some_and(|rule| emqx_rule::check(rule).is_ok())
}

pub(crate) fn login_of(attempt: &ConnectAttempt<'_>) -> Login {
    let ConnectAttempt { client_id, username, peer, tenant, .. } = *attempt;
    Login {
        tenant: tenant.map(Box::from),
        ..Login::unverified(client_id, username, attempt.cn(), peer.address)
    }
}

/// Also checks the rules in the configuration.
fn convention_of(
    config: &Config,
    driver: Driver,
) -> Result<(Box<dyn Convention>, Queries), String> {
    for (field, rules) in
        [("rulesBefore", &config.rules_before), ("rulesAfter", &config.rules_after)]
    {
        if rules.len() > MAX_RULES {
            return Err(format!("{field}: expected at most {MAX_RULES} rules"));
        }
        rules.iter().try_for_each(emqx_rule::check).map_err(|error| format!("{field}: {error}"))?;
    }
    if config.tenant_column.is_some() && config.convention != ConventionName::Emqx {
        return Err("tenantColumn: it needs the convention emqx".into());
    }
    let (convention, mut queries) = match config.convention {
        ConventionName::Emqx => emqx::Emqx::create(config, driver)?,
        ConventionName::GoAuth => go_auth::GoAuth::create(config, driver)?,
        ConventionName::Vernemq => vernemq::Vernemq::create(config, driver)?,
    };
    let fields =
        [Field::Username, Field::ClientId, Field::CommonName, Field::Address, Field::Password];
    if !fields.into_iter().any(|field| queries.login_uses(field)) {
        return Err("loginQuery: expected a query with a placeholder for the client".into());
    }
    queries.login.iter_mut().try_for_each(|query| exact_names::compare_exactly(query, driver))?;
    Ok((convention, queries))
}

impl Database {
    /// Reads certificates, but does not connect.
    fn open(json: &Value, source: Source) -> Result<Self, String> {
        let config = Config::parse(json)?;
        let connection = config.connection(source)?;
        let driver = connection.driver;
        let (convention, queries) = convention_of(&config, driver)?;
        let turns = TenantTurns::new(connection.pool_size);
        let server = sluice_databases::Database::open(connection).map_err(|error| match error {
            ConfigError::NotBuilt(_) | ConfigError::Database(_) => format!("url: {error}"),
            ConfigError::CaCertificates(_) => format!("caCert: {error}"),
            ConfigError::ClientCertificate(_) => format!("cert: {error}"),
        })?;
        let cache = Cache::new(Duration::from_millis(config.cache_ttl_ms), CACHE_BYTES);
        let (outage, failure) = Default::default();
        Ok(Self { config, driver, server, turns, convention, queries, cache, outage, failure })
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.config.timeout()
    }

    /// Zero: connected clients are not checked again.
    pub(crate) fn recheck_interval(&self) -> Duration {
        self.config.recheck_interval()
    }

    /// In clients per second.
    pub(crate) fn recheck_rate(&self) -> u32 {
        self.config.recheck_rate()
    }
}

impl Authenticator for Database {
    fn authenticate<'a>(
        &'a self,
        attempt: &'a ConnectAttempt<'a>,
        context: &'a LoginContext<'a>,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>> {
        Box::pin(self.log_in(attempt, context))
    }

    fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.watch())
    }

    fn check_connection(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(self.probe())
    }

    fn database(&self) -> BoxFuture<'_, Option<&Database>> {
        Box::pin(async move { Some(self) })
    }
}

//! Runs the queries for a client, and watches whether they work.

use std::sync::Arc;
use std::time::Duration;

use sluice_databases::{Driver, Parameter, QueryError, Rows};
use sluice_limits::source_of;
use sluice_telemetry::clock;
use tokio::time::{Instant, sleep, timeout};

use super::cache::cached_bytes;
use super::config::NoMatch;
use super::convention::Account;
use super::query::{Argument, Field, Query};
use super::rule_list::{ClientRules, Placeholders, RuleList};
use super::{Database, emqx_rule};
use crate::credentials::database_login::Login;
use crate::rules::permissions::AuthRules;

/// How often the queries are tried while they work.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest time between two such attempts.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
const PROBE_NAME: &str = "sluice-health-check";
pub(super) const NEEDS_PASSWORD: &str = "the login query needs the password";

/// What the database now says about a client that has logged in.
pub(crate) enum Standing {
    Valid(AuthRules),
    Deleted,
    PasswordChanged,
}

#[derive(Clone, Debug)]
pub(crate) struct Outage {
    pub(crate) since_ms: u64,
    pub(crate) error: String,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Freshness {
    MayBeCached,
    /// The answer also replaces the cached one, or a client could regain a right by reconnecting.
    Current,
}

impl Database {
    /// An error is no answer, and must change nothing.
    pub(crate) async fn look_up_again(&self, login: &Login) -> Result<Standing, String> {
        let account = if self.queries.login_uses(Field::Password) {
            let is_superuser = login.row.ok_or(NEEDS_PASSWORD)?.is_superuser;
            Account { is_superuser, ..Account::default() }
        } else {
            let accounts = self.accounts(login, b"").await.map_err(|error| self.failed(&error))?;
            if accounts.iter().all(|account| account.contradicts(login)) {
                return Ok(Standing::Deleted);
            }
            if login.row.is_none() && accounts.len() > 1 {
                return Err("only the password shows which of the client's rows applies".into());
            }
            let is_same =
                |one: &Account| login.row.is_none_or(|row| row.fingerprint == one.fingerprint());
            let Some(account) = accounts.into_iter().find(is_same) else {
                return Ok(Standing::PasswordChanged);
            };
            account
        };
        let rights = self.rights(login, &account, Freshness::Current).await;
        let (_, found) = rights.map_err(|error| self.failed(&error))?;
        Ok(Standing::Valid(found.rules))
    }

    pub(super) async fn accounts(
        &self,
        login: &Login,
        password: &[u8],
    ) -> Result<Vec<Account>, QueryError> {
        for query in &self.queries.login {
            let arguments = query.arguments(login, password);
            let rows = self.ask(login, &query.statement, &arguments).await?;
            let accounts = self.convention.accounts(&rows, login).map_err(QueryError::Failed)?;
            if !accounts.is_empty() {
                return Ok(accounts);
            }
        }
        Ok(Vec::new())
    }

    /// Returns whether the account is a superuser, and its rules.
    pub(super) async fn rights(
        &self,
        login: &Login,
        account: &Account,
        freshness: Freshness,
    ) -> Result<(bool, ClientRules), QueryError> {
        if self.config.has_superusers()
            && (account.is_superuser || self.is_superuser(login).await?)
        {
            return Ok((true, RuleList::of_superuser(login).finish()));
        }
        let mut answers = Vec::new();
        for (number, query) in self.queries.rules.iter().enumerate() {
            answers.push(self.rule_rows(number, query, login, freshness).await?);
        }
        let answers: Vec<&Rows> = answers.iter().map(Arc::as_ref).collect();
        let mut list = RuleList::new(login, self.config.no_match == NoMatch::Allow);
        list.folds_usernames = self.driver == Driver::Mysql;
        for rule in &self.config.rules_before {
            emqx_rule::add(rule, Placeholders::Named, &mut list);
        }
        self.convention.add_rules(account, &answers, &mut list).map_err(QueryError::Failed)?;
        for rule in &self.config.rules_after {
            emqx_rule::add(rule, Placeholders::Named, &mut list);
        }
        Ok((false, list.finish()))
    }

    async fn is_superuser(&self, login: &Login) -> Result<bool, QueryError> {
        let Some(query) = &self.queries.superuser else { return Ok(false) };
        let rows = self.ask(login, &query.statement, &query.arguments(login, b"")).await?;
        // With `SELECT *`, the first column could be an ID, which would count as true.
        if rows.columns.len() > 1 {
            return Err(QueryError::Failed("the superuser query must return one column".into()));
        }
        let value = rows.first().and_then(|row| row.at(0));
        Ok(value.is_some_and(|value| self.convention.is_superuser(value)))
    }

    async fn rule_rows(
        &self,
        number: usize,
        query: &Query,
        login: &Login,
        freshness: Freshness,
    ) -> Result<Arc<Rows>, QueryError> {
        let key = (number, query.arguments(login, b""));
        if let Some(rows) = self.cache.get(&key).filter(|_| freshness == Freshness::MayBeCached) {
            return Ok(rows);
        }
        let asked = Instant::now();
        let rows = Arc::new(self.ask(login, &query.statement, &key.1).await?);
        let bytes = cached_bytes(&key.1, &rows);
        self.cache.insert(key, Arc::clone(&rows), asked, bytes);
        Ok(rows)
    }

    pub(super) async fn ask(
        &self,
        login: &Login,
        statement: &str,
        arguments: &[Argument],
    ) -> Result<Rows, QueryError> {
        let parameters: Vec<_> = arguments.iter().map(parameter).collect();
        let turn = self.turns.wait(login.tenant.as_deref(), login.address, self.timeout() / 2);
        let _turn = turn.await.map_err(|_| QueryError::Busy)?;
        self.server.query(login.address.map(source_of), statement, &parameters).await
    }

    /// Describes an error, and lets [`Self::watch`] find out whether it affects all clients.
    pub(super) fn failed(&self, error: &QueryError) -> String {
        self.failure.notify_one();
        error.to_string()
    }

    /// Runs all queries for a made-up client.
    pub(super) async fn probe(&self) -> Result<(), String> {
        let login = Login::unverified(PROBE_NAME, Some(PROBE_NAME), Some(PROBE_NAME), None);
        let judge = |error| match error {
            // The server has accepted the query, whose column may be a number or a UUID.
            None | Some(QueryError::InvalidValue) => Ok(()),
            Some(error) => Err(error.to_string()),
        };
        judge(self.accounts(&login, b"").await.err())?;
        judge(self.rights(&login, &Account::default(), Freshness::Current).await.err())
    }

    /// Only probes begin and end an outage, so no client's input can do so.
    pub(super) async fn watch(&self) {
        *self.outage.lock() = None;
        loop {
            let since_ms = self.outage().map_or_else(clock::wall_ms, |outage| outage.since_ms);
            let outage = self.probe().await.err().map(|error| Outage { since_ms, error });
            let works = outage.is_none();
            *self.outage.lock() = outage;
            sleep(PROBE_PAUSE).await;
            if works {
                timeout(PROBE_INTERVAL, self.failure.notified()).await.ok();
            }
        }
    }

    pub(crate) fn outage(&self) -> Option<Outage> {
        self.outage.lock().clone()
    }
}

fn parameter(argument: &Argument) -> Parameter<'_> {
    match argument {
        Argument::Null => Parameter::Null,
        Argument::Integer(number) => Parameter::Integer(*number),
        Argument::Bytes(bytes) => {
            std::str::from_utf8(bytes).map_or(Parameter::Bytes(bytes), Parameter::Text)
        }
    }
}

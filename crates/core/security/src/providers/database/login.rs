//! Decides a login: finds the client's row, checks the password, and reads the rules.

use std::sync::Arc;

use sluice_databases::QueryError;
use sluice_telemetry::Throttle;

use super::Database;
use super::convention::Account;
use super::lookup::{Freshness, NEEDS_PASSWORD};
use super::password::RowHash;
use super::query::{Argument, Field};
use super::rule_list::ShownRow;
use crate::credentials::database_login::{AcceptedRow, Login};
use crate::credentials::identity::{
    ConnectAttempt, Identity, OWNER_CLIENT_ID, owner_of_certificate, owner_of_user,
};
use crate::passwords::hashing::{Busy, Lane, PASSWORD_BYTES};
use crate::providers::AuthOutcome;
use crate::providers::context::LoginContext;

const WRONG_PASSWORD: &str = "wrong password";

static FAULTY_RULE_LOG: Throttle = Throttle::per_minute();

/// The decision about a client, and the rows that have led to it.
pub(crate) struct Trial {
    pub(crate) outcome: AuthOutcome,
    pub(crate) login_row: Option<ShownRow>,
    pub(crate) is_superuser: bool,
    /// The row of each ordered rule of the identity.
    pub(crate) rule_rows: Vec<Arc<ShownRow>>,
    /// Describes faulty rules.
    pub(crate) warnings: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Login,
    Trial,
    TrialWithoutPassword,
}

impl From<AuthOutcome> for Trial {
    fn from(outcome: AuthOutcome) -> Self {
        let (rule_rows, warnings) = Default::default();
        Self { outcome, login_row: None, is_superuser: false, rule_rows, warnings }
    }
}

impl Database {
    pub(super) async fn log_in(
        &self,
        attempt: &ConnectAttempt<'_>,
        context: &LoginContext<'_>,
    ) -> Result<AuthOutcome, Busy> {
        let Trial { outcome, warnings, .. } = self.decide(attempt, Purpose::Login, context).await?;
        if let Some(detail) = warnings.first()
            && let Some(suppressed) = FAULTY_RULE_LOG.ready()
        {
            let client = attempt.client_id;
            tracing::warn!(
                client,
                detail,
                suppressed,
                "cannot apply a topic rule from the database"
            );
        }
        Ok(outcome)
    }

    /// Decides like a login, but without the cache and without fast logins.
    pub(crate) async fn trial(
        &self,
        attempt: &ConnectAttempt<'_>,
        check_password: bool,
        context: &LoginContext<'_>,
    ) -> Result<Trial, Busy> {
        let purpose = if check_password { Purpose::Trial } else { Purpose::TrialWithoutPassword };
        self.decide(attempt, purpose, context).await
    }

    async fn decide(
        &self,
        attempt: &ConnectAttempt<'_>,
        purpose: Purpose,
        context: &LoginContext<'_>,
    ) -> Result<Trial, Busy> {
        if let Some(outcome) = self.outcome_without_query(attempt, purpose, context) {
            return Ok(outcome.into());
        }
        let login = super::login_of(attempt);
        let accounts = match self.accounts(&login, attempt.password.unwrap_or_default()).await {
            Ok(accounts) => accounts,
            // No row can contain a value that does not fit its column.
            Err(QueryError::InvalidValue) => Vec::new(),
            Err(error) => return Ok(self.outcome_of(&error).into()),
        };
        let mut trial = Trial::from(AuthOutcome::Skipped("no row for this client".into()));
        for account in accounts {
            trial = match self.refusal(&account, attempt, purpose, context).await? {
                Some(outcome) => outcome.into(),
                None => self.accept(&account, attempt, purpose).await,
            };
            trial.login_row = Some(account.shown);
            if !matches!(trial.outcome, AuthOutcome::Failure(_)) {
                break;
            }
        }
        Ok(trial)
    }

    /// Clients that cannot have a row do not depend on the database.
    fn outcome_without_query(
        &self,
        attempt: &ConnectAttempt<'_>,
        purpose: Purpose,
        context: &LoginContext<'_>,
    ) -> Option<AuthOutcome> {
        let uses = |field| self.queries.login_uses(field);
        let skip = |reason: &str| Some(AuthOutcome::Skipped(reason.into()));
        let is_named = self.names(attempt).iter().any(Option::is_some);
        if !is_named && !uses(Field::Address) && !uses(Field::Password) {
            return skip("the client has none of the values that the login query needs");
        }
        if purpose == Purpose::TrialWithoutPassword {
            return uses(Field::Password).then(|| AuthOutcome::Failure(NEEDS_PASSWORD.into()));
        }
        // Such a listener admits unknown names, so leaving out the password must not make one unknown.
        if context.accepts_unverified {
            return None;
        }
        match attempt.password {
            None => skip("no password"),
            Some(password) if password.len() > PASSWORD_BYTES => skip("the password is too long"),
            Some(_) => None,
        }
    }

    /// The client's user name, common name and ID, as far as they select its row.
    fn names<'a>(&self, attempt: &'a ConnectAttempt<'_>) -> [Option<&'a str>; 3] {
        let names = [
            (Field::Username, attempt.username),
            (Field::CommonName, attempt.cn()),
            (Field::ClientId, Some(attempt.client_id)),
        ];
        names.map(|(field, name)| name.filter(|_| self.queries.login_uses(field)))
    }

    /// `None`: the account has the client's password.
    async fn refusal(
        &self,
        account: &Account,
        attempt: &ConnectAttempt<'_>,
        purpose: Purpose,
        context: &LoginContext<'_>,
    ) -> Result<Option<AuthOutcome>, Busy> {
        let (address, password) = (attempt.peer.address, attempt.password.unwrap_or_default());
        let tenant = account.tenant.as_deref().or(attempt.tenant);
        let lane = context.passwords.lane(tenant, Lane::Passwords);
        let reason = match RowHash::parse(&account.hash, &account.salt, &self.config, self.driver) {
            Err(reason) => reason,
            Ok(_) if purpose == Purpose::TrialWithoutPassword => return Ok(None),
            Ok(RowHash::Slow(hash)) => {
                let is_correct = if purpose == Purpose::Login {
                    let names = self.names(attempt).map(Option::unwrap_or_default);
                    let user = [names.as_slice(), tenant.as_slice()].concat().join("\0");
                    context
                        .passwords
                        .check_database_password(lane, address, &user, &hash, password)
                        .await?
                } else {
                    context
                        .passwords
                        .pool()
                        .verify(Lane::Administration, address, &hash, password)
                        .await?
                };
                return Ok((!is_correct).then(|| AuthOutcome::Failure(WRONG_PASSWORD.into())));
            }
            Ok(RowHash::Cheap(hash)) if hash.matches(password) => return Ok(None),
            Ok(RowHash::Cheap(_)) => WRONG_PASSWORD.into(),
            Ok(RowHash::Crypt(hash)) => {
                let arguments = [password.into(), hash.into()].map(Argument::Bytes);
                let login = Login { tenant: tenant.map(Box::from), ..super::login_of(attempt) };
                match self.ask(&login, "SELECT 1 WHERE crypt($1, $2) = $2", &arguments).await {
                    Ok(rows) if rows.first().is_some() => return Ok(None),
                    Ok(_) | Err(QueryError::InvalidValue) => WRONG_PASSWORD.into(),
                    Err(error) => return Ok(Some(self.outcome_of(&error))),
                }
            }
        };
        if purpose == Purpose::Login {
            // A quick refusal would show that the user exists.
            context.passwords.pool().verify_unknown_user(lane, address, password).await?;
        }
        Ok(Some(AuthOutcome::Failure(reason)))
    }

    async fn accept(
        &self,
        account: &Account,
        attempt: &ConnectAttempt<'_>,
        purpose: Purpose,
    ) -> Trial {
        let row =
            AcceptedRow { fingerprint: account.fingerprint(), is_superuser: account.is_superuser };
        let tenant = account.tenant.as_deref().or(attempt.tenant);
        if tenant == Some("") || attempt.tenant.is_some_and(|named| Some(named) != tenant) {
            return AuthOutcome::Failure("the row names no tenant, or another one".into()).into();
        }
        let login =
            Login { row: Some(row), tenant: tenant.map(Box::from), ..super::login_of(attempt) };
        let freshness =
            if purpose == Purpose::Login { Freshness::MayBeCached } else { Freshness::Current };
        let (is_superuser, found) = match self.rights(&login, account, freshness).await {
            Ok(rights) => rights,
            Err(error) => return self.outcome_of(&error).into(),
        };
        let [username, cn, _] = self.names(attempt);
        let owner = username.map(owner_of_user).or_else(|| cn.map(owner_of_certificate));
        let identity = Identity {
            rules: found.rules,
            is_username_verified: username.is_some(),
            owner: Some(owner.unwrap_or(OWNER_CLIENT_ID.into())),
            database_login: Some(Box::new(login)),
            tenant: account.tenant.clone(),
            ..Identity::from_attempt(attempt)
        };
        let trial = Trial::from(AuthOutcome::Success(Box::new(identity), None));
        Trial { is_superuser, rule_rows: found.rows, warnings: found.warnings, ..trial }
    }

    fn outcome_of(&self, error: &QueryError) -> AuthOutcome {
        match error {
            // If this counted as "no rules", a client could shed its denials by choosing its ID.
            QueryError::InvalidValue => {
                AuthOutcome::Unavailable(format!("cannot read the client's rules: {error}"))
            }
            QueryError::Unavailable(_) | QueryError::Failed(_) | QueryError::Busy => {
                AuthOutcome::Unavailable(self.failed(error))
            }
        }
    }
}

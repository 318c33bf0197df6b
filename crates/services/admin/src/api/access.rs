//! Extractors for the account, the client's address, the body and the query of a request. A
//! handler requires a role by taking [`Viewer`] or [`Administrator`] as an argument. These refuse
//! the accounts and keys of tenants, unless they are wrapped in [`Scoped`].

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, FromRequest, FromRequestParts, Query, Request};
use axum::http::StatusCode;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use serde::de::DeserializeOwned;
use sluice_accounts::{Caller, Privileges, Role};
use sluice_events::history::{AuditEntry, AuditKind, History};
use sluice_security::raw_value_key;

use super::scope::Scope;
use super::state::Api;
use crate::http::client_address::ClientIp;
use crate::http::connection::ConnectionInfo;
use crate::http::error::ApiError;

/// The header in which clients of TBMQ's REST API send the token. It takes precedence over
/// `Authorization`.
pub(super) const TOKEN_HEADER: &str = "x-authorization";

/// How often an event stream checks that its token is still valid.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Stands in the audit log for a name that no account has. It may be a password that was typed into
/// the wrong field.
pub(super) const UNKNOWN_USER: &str = "(unknown)";

/// A caller who may belong to a tenant. The handler must stay within the scope.
pub(super) struct Scoped<T>(pub(super) T, pub(super) Scope);

/// A caller with any role.
pub(super) struct Viewer(pub(super) Caller);

/// A logged-in user of any role who is reading an event stream.
pub(super) struct StreamViewer {
    token: String,
    /// The access with which the stream began.
    privileges: Privileges,
}

impl StreamViewer {
    fn new(caller: &Caller, parts: &Parts) -> Self {
        Self { token: token(parts).to_owned(), privileges: caller.privileges() }
    }

    pub(super) fn may_continue(&self, api: &Api) -> bool {
        let keeps_access =
            |now: Caller| self.privileges.limited_to(now.privileges()) == self.privileges;
        api.accounts.caller(&self.token).is_some_and(keeps_access) && !api.stop.is_cancelled()
    }

    /// Waits until the stream must end: the token has lost any of its access, or the server stops.
    pub(super) async fn ended(self, api: Arc<Api>) {
        while self.may_continue(&api) {
            drop(tokio::time::timeout(TOKEN_CHECK_INTERVAL, api.stop.cancelled()).await);
        }
    }
}

/// A caller with the `ADMINISTRATOR` role, which has write access.
pub(super) struct Administrator {
    full_name: String,
    caller: Caller,
    address: Option<IpAddr>,
    history: Arc<History>,
}

impl Administrator {
    pub(super) fn username(&self) -> &str {
        &self.full_name
    }

    pub(super) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Adds a read of stored payloads to the audit log.
    pub(super) fn log_read(&self, action: &'static str, target: &str) {
        let entry = AuditEntry::new(self.username(), self.address, action, target);
        self.history.audit.record_read(tenant_name(&self.caller), entry);
    }

    /// Logs a change, and adds it to the audit log. `target` is what was changed, for example the
    /// name of a credential.
    pub(super) fn log_change(&self, action: &'static str, target: &str) {
        let by = self.username();
        tracing::info!(by, target, "{action}");
        self.audit(AuditKind::Change, action, target);
    }

    pub(super) fn audit(&self, kind: AuditKind, action: &'static str, target: &str) {
        let entry = AuditEntry::new(self.username(), self.address, action, target);
        self.history.audit.record_for(tenant_name(&self.caller), kind, entry);
    }
}

fn tenant_name(caller: &Caller) -> Option<&str> {
    caller.tenant().map(|tenant| tenant.name().as_str())
}

/// A caller with any role who asks about past messages. All roles see topics, publishers and times.
/// A handler must get permission here before it reveals anything about payloads or properties.
pub(super) struct HistoryViewer {
    caller: Caller,
    address: Option<IpAddr>,
    history: Arc<History>,
}

impl HistoryViewer {
    pub(super) fn privileges(&self) -> Privileges {
        self.caller.privileges()
    }

    /// Returns whether the caller may read past payloads, and if so, adds the read to the audit
    /// log. `target` names the messages, for example by their topic filter.
    pub(super) fn try_read_payloads(&self, action: &'static str, target: &str) -> bool {
        let is_allowed = self.caller.privileges().may_read_history();
        if is_allowed {
            let entry = AuditEntry::new(&self.caller.full_name(), self.address, action, target);
            self.history.audit.record_read(tenant_name(&self.caller), entry);
        }
        is_allowed
    }

    /// Like [`Self::try_read_payloads`], for a request that has no answer without payloads.
    pub(super) fn read_payloads(&self, action: &'static str, target: &str) -> Result<(), ApiError> {
        if self.try_read_payloads(action, target) {
            return Ok(());
        }
        let reason = "reading past payloads requires the role ADMINISTRATOR, or the grant \
                      readHistory on the account or API key";
        Err(ApiError::new(StatusCode::FORBIDDEN, reason))
    }
}

/// A caller with any role who traces the packets of a client.
pub(super) struct TraceViewer(HistoryViewer, StreamViewer);

impl TraceViewer {
    pub(super) fn may_continue(&self, api: &Api) -> bool {
        self.1.may_continue(api)
    }

    pub(super) fn may_read_payloads(&self) -> bool {
        self.0.privileges().may_read_history()
    }

    /// Adds the trace to the audit log, even if it repeats a recent one.
    pub(super) fn log_trace(&self, client_id: &str) {
        let HistoryViewer { caller, address, history } = &self.0;
        let with_payloads = caller.privileges().may_read_history();
        let action = if with_payloads { "client traced with payloads" } else { "client traced" };
        let entry = AuditEntry::new(&caller.full_name(), *address, action, client_id);
        history.audit.record_for(tenant_name(caller), AuditKind::Read, entry);
    }
}

/// Logs a login, a failed login or a logout, and adds it to the audit log.
pub(super) fn log_login(
    api: &Api,
    by: &str,
    address: Option<IpAddr>,
    action: &'static str,
    detail: &str,
) {
    let account = api.accounts.account(by);
    let tenant = account.as_ref().and_then(|account| account.tenant());
    let by = &*sluice_accounts::full_name(tenant, by);
    let entry = AuditEntry::new(by, address, action, detail);
    let detail = Some(detail).filter(|detail| !detail.is_empty());
    tracing::info!(by, address = entry.address, detail, "{action}");
    api.sessions.history().audit.record_for(tenant, AuditKind::Login, entry);
}

/// The IP address that the request came from.
pub(super) struct ClientAddress(pub(super) Option<IpAddr>);

/// A JSON body. Errors are returned as an [`ApiError`].
pub(super) struct JsonBody<T>(pub(super) T);

/// A query string. Errors are returned as an [`ApiError`].
pub(super) struct QueryParams<T>(pub(super) T);

/// Returns the bearer token of the request, or an empty string if it has none.
pub(crate) fn token(parts: &Parts) -> &str {
    let header = parts.headers.get(TOKEN_HEADER).or_else(|| parts.headers.get(AUTHORIZATION));
    let text = header.and_then(|value| value.to_str().ok()).unwrap_or_default();
    let token = text.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    token.map_or("", |(_, token)| token.trim())
}

/// Returns the owner of the request's token. Also marks the connection as authenticated, so that
/// it is closed last at the connection limit.
fn authenticate(parts: &Parts, api: &Api) -> Result<Caller, ApiError> {
    let caller = api.accounts.caller(token(parts)).ok_or_else(ApiError::unauthorized)?;
    if let Some(ConnectInfo(connection)) = parts.extensions.get::<ConnectInfo<ConnectionInfo>>() {
        connection.mark_authenticated(caller.role(), caller.tenant().is_some());
    }
    Ok(caller)
}

fn address(parts: &Parts) -> Option<IpAddr> {
    parts.extensions.get().map(|ClientIp(address)| *address)
}

/// What a handler requires of its caller.
trait Access: Sized {
    const IS_STREAM: bool = false;

    fn of(caller: Caller, parts: &Parts, api: &Api) -> Result<Self, ApiError>;
}

impl Access for StreamViewer {
    const IS_STREAM: bool = true;

    fn of(caller: Caller, parts: &Parts, _: &Api) -> Result<Self, ApiError> {
        Ok(Self::new(&caller, parts))
    }
}

impl Access for Viewer {
    fn of(caller: Caller, _: &Parts, _: &Api) -> Result<Self, ApiError> {
        Ok(Self(caller))
    }
}

impl Access for Administrator {
    fn of(caller: Caller, parts: &Parts, api: &Api) -> Result<Self, ApiError> {
        if caller.role() == Role::Viewer {
            return Err(ApiError::forbidden());
        }
        let history = Arc::clone(api.sessions.history());
        Ok(Self { full_name: caller.full_name(), caller, address: address(parts), history })
    }
}

impl Access for HistoryViewer {
    fn of(caller: Caller, parts: &Parts, api: &Api) -> Result<Self, ApiError> {
        Ok(Self { caller, address: address(parts), history: Arc::clone(api.sessions.history()) })
    }
}

impl Access for TraceViewer {
    const IS_STREAM: bool = true;

    fn of(caller: Caller, parts: &Parts, api: &Api) -> Result<Self, ApiError> {
        let stream = StreamViewer::new(&caller, parts);
        Ok(Self(HistoryViewer::of(caller, parts, api)?, stream))
    }
}

fn of_operator<T: Access>(parts: &Parts, api: &Api) -> Result<T, ApiError> {
    let caller = authenticate(parts, api)?;
    if caller.tenant().is_some() {
        let reason = "only the broker's operator may do this, not a tenant";
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }
    T::of(caller, parts, api)
}

impl FromRequestParts<Arc<Api>> for Viewer {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        of_operator(parts, api)
    }
}

impl FromRequestParts<Arc<Api>> for StreamViewer {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        of_operator(parts, api)
    }
}

impl FromRequestParts<Arc<Api>> for Administrator {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        of_operator(parts, api)
    }
}

impl FromRequestParts<Arc<Api>> for HistoryViewer {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        of_operator(parts, api)
    }
}

impl FromRequestParts<Arc<Api>> for Scope {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        Self::new(authenticate(parts, api)?.tenant(), false)
    }
}

impl<T: Access> FromRequestParts<Arc<Api>> for Scoped<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        let caller = authenticate(parts, api)?;
        let scope = Scope::new(caller.tenant(), T::IS_STREAM)?;
        Ok(Self(T::of(caller, parts, api)?, scope))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for ClientAddress {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        Ok(Self(address(parts)))
    }
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let headers = request.headers().clone();
        let body = Bytes::from_request(request, state)
            .await
            .map_err(|error| ApiError::new(error.status(), error.body_text()))?;
        if raw_value_key::is_in_json(&body) {
            let reason = format!("the body must not contain the text {}", raw_value_key::KEY);
            return Err(ApiError::invalid(reason));
        }
        let mut request = Request::new(Body::from(body));
        *request.headers_mut() = headers;
        match Json::<T>::from_request(request, state).await {
            Ok(Json(body)) => Ok(Self(body)),
            Err(error) => Err(ApiError::new(error.status(), error.body_text())),
        }
    }
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for QueryParams<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        let query = Query::<T>::try_from_uri(&parts.uri);
        query.map(|Query(query)| Self(query)).map_err(|error| ApiError::invalid(error.body_text()))
    }
}

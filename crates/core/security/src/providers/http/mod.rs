//! Authenticates clients with an external HTTP service. A slow or unavailable service delays only
//! the clients that reach this provider, and only for a limited time.

pub(crate) mod dialect;
pub(crate) mod emqx;
pub(crate) mod request;
pub(crate) mod response;
mod stored;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hmac::{Hmac, KeyInit, Mac};
use hyper::Method;
use hyper::body::Bytes;
use hyper::header::HeaderMap;
use parking_lot::Mutex;
use sha2::Sha256;
use sluice_limits as limits;
use sluice_limits::KB;
use sluice_outbound::{
    HttpClient, HttpClientConfig, HttpResponse, OutboundTlsConfig, Pem, RequestError,
};
use sluice_settings::Reader;
use sluice_storage::BoxFuture;
use sluice_telemetry::{Throttle, metrics};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use super::context::LoginContext;
use super::database::login_of;
use super::fixed_rules::FixedRules;
use super::tenant_turns::TenantTurns;
use super::{AuthOutcome, Authenticator, Provider, check_client_certificate, checked};
use crate::credentials::credential::{ClientType, random};
use crate::credentials::identity::{
    ConnectAttempt, Identity, OWNER_CLIENT_ID, owner_of_certificate, owner_of_user,
};
use crate::expiring_cache::ExpiringCache;
use crate::passwords::hashing::Busy;
use dialect::Dialect;
use request::{FilledRequest, RequestTemplate, read_method};
use response::{Decision, Defaults, check_available, decision};

pub(super) use stored::from_json;

/// Clients that wait for the HTTP authentication service; at most half of them from one address.
/// Further ones are refused with 0x89 (v3: 3).
const HTTP_AUTH_WAITING_CLIENTS: usize = 4096;
/// Consecutive failed requests after which the HTTP authentication service is not called for a
/// while.
const HTTP_AUTH_FAILURES: u32 = 3;
/// How long the HTTP authentication service is not called after [`HTTP_AUTH_FAILURES`] failures.
/// During this time, clients are refused with 0x88 (v3: 3).
const HTTP_AUTH_PAUSE_MS: u64 = 1000;
/// Entries in the cache of responses from the HTTP authentication service.
const PASSWORD_CACHE_ENTRIES: usize = 10_000;

pub(super) const NAME: &str = "HTTP";
pub(super) const ENABLED: &str = "security.mqtt.http.enabled";

inventory::submit!(Provider {
    name: NAME,
    name_in_auth_order: "http",
    enabled_by: ENABLED,
    settings: None,
    create,
});

static FAILURE_LOG: Throttle = Throttle::per_minute();

/// Settings of the service.
#[derive(Default)]
struct HttpConfig {
    service: HttpClientConfig,
    method: Method,
    /// The request body, with placeholders such as `${clientId}`. `None`: a JSON object with one
    /// field per placeholder name.
    body: Option<String>,
    content_type: String,
    /// Maximum number of simultaneous requests. Others wait.
    max_parallel: usize,
    /// How long a success or a rejection is cached for the same client with the same credentials.
    cache_ttl: Duration,
    defaults: Defaults,
    dialect: Dialect,
    fixed_rules: FixedRules,
    tenant_field: Option<String>,
}

fn create(r: &mut Reader<'_>, enabled: bool) -> Option<Arc<dyn Authenticator>> {
    let config = read_config(r);
    if config.service.url.is_empty() {
        if enabled {
            r.report_error(&[ENABLED], "security.mqtt.http.url must also be set");
        }
        return None;
    }
    let files = ["security.mqtt.http.cert-file", "security.mqtt.http.key-file"];
    let certificate = check_client_certificate(r, enabled, files);
    let provider = checked(r, enabled, "security.mqtt.http", HttpAuthenticator::new(&config))?;
    certificate?;
    Some(Arc::new(provider))
}

fn read_config(r: &mut Reader<'_>) -> HttpConfig {
    let text = |r: &mut Reader<'_>, key| r.text(key).unwrap_or_default().to_owned();
    let file = |path: &str| Pem::File(path.into());
    let username = r.text("security.mqtt.http.username");
    let password = r.secret("security.mqtt.http.password").unwrap_or_default();
    let cert_file = r.text("security.mqtt.http.cert-file").map(file);
    let key_file = r.text("security.mqtt.http.key-file").map(file);
    let max_parallel = r.number("security.mqtt.http.max-parallel-requests", "requests", 1..=10_000);
    let response_kb: usize = r.number("security.mqtt.http.max-response-size-kb", "KB", 1..=1024);
    let keys = ["security.mqtt.http.dialect", "security.mqtt.http.rules-after"];
    let dialect = r.choice(keys[0], &Dialect::CHOICES);
    let fixed_rules = FixedRules::read(r, "security.mqtt.http");
    if dialect.is_native() && !fixed_rules.is_empty() {
        r.report_error(&keys, "these rules need the dialect emqx, or one for go-auth");
    }
    let mut defaults = Defaults::default();
    if r.flag("security.mqtt.http.require-rules") {
        defaults.rules.deny_by_default();
    }
    HttpConfig {
        method: read_method(r, "security.mqtt.http.method"),
        defaults,
        dialect,
        fixed_rules,
        tenant_field: r.text("security.mqtt.http.tenant-field").map(str::to_owned),
        body: r.text("security.mqtt.http.body").map(str::to_owned),
        content_type: text(r, "security.mqtt.http.content-type"),
        max_parallel,
        cache_ttl: r.millis("security.mqtt.http.cache-ttl-ms", 0..=86_400_000),
        service: HttpClientConfig {
            url: text(r, "security.mqtt.http.url"),
            basic: username.map(|username| (username.to_owned(), password.to_owned())),
            headers: r.pairs("security.mqtt.http.headers"),
            tls: OutboundTlsConfig {
                ca: r.text("security.mqtt.http.ca-file").map(file),
                client_certificate: cert_file.zip(key_file),
            },
            only_public_addresses: false,
            timeout: r.millis("security.mqtt.http.read-timeout-ms", 10..=60_000),
            max_response_bytes: response_kb * KB,
            skips_long_bodies: false,
            max_idle: max_parallel,
            redirects: dialect.redirects(),
            follows_see_other: false,
        },
    }
}

struct HttpAuthenticator {
    client: HttpClient,
    template: RequestTemplate,
    defaults: Defaults,
    dialect: Dialect,
    fixed_rules: FixedRules,
    tenant_field: Option<String>,
    /// One permit for each simultaneous request.
    permits: Semaphore,
    turns: TenantTurns,
    waiting: Mutex<WaitingClients>,
    /// Recent decisions, by a keyed hash of the client's data.
    cache: ExpiringCache<[u8; 32], Decision>,
    /// The random key for the hashes in `cache`.
    pepper: [u8; 32],
    circuit_breaker: Mutex<CircuitBreaker>,
    /// One permit, for the *probe*: the request that tests whether a failed service has recovered.
    probe: Semaphore,
}

/// The number of clients with a queued or in-flight request, in total and by address.
/// All addresses of an IPv6 /64 network count as one.
#[derive(Default)]
struct WaitingClients {
    total: usize,
    by_address: HashMap<Option<IpAddr>, usize, ahash::RandomState>,
}

/// A guard that counts a client in [`WaitingClients`] until the guard is dropped.
struct WaitingClient<'a> {
    clients: &'a Mutex<WaitingClients>,
    address: Option<IpAddr>,
}

impl Drop for WaitingClient<'_> {
    fn drop(&mut self) {
        let mut waiting = self.clients.lock();
        waiting.total -= 1;
        if let Some(count) = waiting.by_address.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                waiting.by_address.remove(&self.address);
            }
        }
    }
}

/// Stops requests to a service that has failed repeatedly, so that clients do not wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CircuitBreaker {
    /// Requests are sent. The value is the number of consecutive requests that could not connect or
    /// timed out.
    Closed(u32),
    /// No requests are sent before this time. Afterwards, one request at a time probes the service.
    Open(Instant),
}

/// The circuit breaker has refused a request.
struct CircuitOpen;

impl Authenticator for HttpAuthenticator {
    fn authenticate<'a>(
        &'a self,
        attempt: &'a ConnectAttempt<'a>,
        _: &'a LoginContext<'a>,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>> {
        Box::pin(async {
            let outcome = self.check(attempt).await;
            outcome.inspect_err(|Busy| metrics::AUTHENTICATION_BUSY.inc())
        })
    }

    fn check_connection(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let path = self.template.example_path();
            let response = self.client.request(Method::HEAD, &path, HeaderMap::new(), Bytes::new());
            match response.await.map_err(|error| format!("request failed: {error}"))?.status {
                // Many services only implement the method that they expect.
                200..300 | 405 | 501 => Ok(()),
                status => Err(format!("the service responded to HEAD with status {status}")),
            }
        })
    }
}

impl HttpAuthenticator {
    fn new(config: &HttpConfig) -> Result<Self, String> {
        let template = RequestTemplate::new(config)?;
        Ok(Self {
            client: HttpClient::new(&config.service).map_err(|error| error.to_string())?,
            template,
            defaults: config.defaults.clone(),
            dialect: config.dialect,
            fixed_rules: config.fixed_rules.clone(),
            tenant_field: config.tenant_field.clone(),
            permits: Semaphore::new(config.max_parallel),
            turns: TenantTurns::new(config.max_parallel.min(HTTP_AUTH_WAITING_CLIENTS / 4)),
            waiting: Mutex::default(),
            cache: ExpiringCache::new(config.cache_ttl, PASSWORD_CACHE_ENTRIES),
            pepper: random(),
            circuit_breaker: Mutex::new(CircuitBreaker::Closed(0)),
            probe: Semaphore::new(1),
        })
    }

    async fn check(&self, attempt: &ConnectAttempt<'_>) -> Result<AuthOutcome, Busy> {
        let lacks_login = attempt.username.is_none() || attempt.password.is_none();
        if lacks_login && matches!(self.dialect, Dialect::GoAuth(_)) {
            return Ok(AuthOutcome::Skipped("go-auth needs a user name and a password".into()));
        }
        let key = self.cache_key(attempt);
        if let Some(decision) = self.cached(&key) {
            return Ok(outcome(decision, attempt, &self.template));
        }
        let request = match self.template.fill(attempt) {
            Ok(request) => request,
            Err(reason) => return Ok(AuthOutcome::Skipped(reason)),
        };
        let max_wait = Duration::from_millis(limits::AUTHENTICATION_TIMEOUT_MS);
        let deadline = Instant::now() + max_wait;
        let _turn = self.turns.wait(attempt.tenant, attempt.peer.address, max_wait).await?;
        let waiting_client = self.enqueue(attempt.peer.address).ok_or(Busy)?;
        let permit = timeout_at(deadline, self.permits.acquire()).await;
        // The semaphore is never closed, so an error means that the wait timed out.
        let Ok(Ok(_permit)) = permit else { return Err(Busy) };
        let Ok(probe_permit) = self.pass_circuit_breaker() else {
            return Ok(AuthOutcome::Unavailable("the service is unavailable".into()));
        };
        let result = self.send(request).await;
        drop((probe_permit, waiting_client));
        Ok(match result.and_then(|response| Ok((self.interpret(&response, attempt)?, response))) {
            Ok((mut decision, response)) => {
                if let Some(path) = &self.tenant_field {
                    decision = decision.with_tenant(path, || match self.dialect {
                        Dialect::Emqx => emqx::parse(&response),
                        Dialect::Sluice | Dialect::Tbmq | Dialect::GoAuth(_) => {
                            serde_json::from_slice(&response.body).ok()
                        }
                    });
                }
                self.add_to_cache(key, &decision);
                outcome(decision, attempt, &self.template)
            }
            Err(error) => AuthOutcome::Unavailable(format!("request failed: {error}")),
        })
    }

    /// Fails if the response says nothing about the client.
    fn interpret(
        &self,
        response: &HttpResponse,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Decision, String> {
        Ok(match self.dialect {
            Dialect::Sluice | Dialect::Tbmq => decision(response, self.dialect, &self.defaults),
            Dialect::Emqx => emqx::decision(response, &self.fixed_rules, &login_of(attempt)),
            Dialect::GoAuth(mode) if mode.accepts(response)? => Decision::Success {
                client_type: ClientType::Device,
                rules: self.fixed_rules.for_client(&login_of(attempt)),
                expires_at_ms: None,
                tenant: None,
            },
            // The plugin asks its next backend.
            Dialect::GoAuth(_) => Decision::Skipped("not accepted by the service".into()),
        })
    }

    async fn send(&self, request: FilledRequest) -> Result<HttpResponse, String> {
        let FilledRequest { method, path, headers, body } = request;
        let result = self.client.request(method, &path, headers, body.into()).await;
        if matches!(result, Err(RequestError::InvalidPath)) {
            // The client's values made the URL too long, so nothing was sent. If this counted as a
            // failure, any client could open the circuit breaker.
            return Err("the URL is too long or invalid".into());
        }
        // A closed connection and any response count as a sign that the service is up, because a
        // client can cause them with values that the service cannot handle.
        let is_down = matches!(result, Err(RequestError::Connect(_) | RequestError::Timeout(_)));
        let result = result.map_err(|error| error.to_string()).and_then(check_available);
        if let Err(error) = &result
            && let Some(suppressed) = FAILURE_LOG.ready()
        {
            tracing::warn!(error, suppressed, "HTTP authentication service failed");
        }
        let mut circuit_breaker = self.circuit_breaker.lock();
        *circuit_breaker = match *circuit_breaker {
            _ if !is_down => CircuitBreaker::Closed(0),
            CircuitBreaker::Closed(failed) if failed + 1 < HTTP_AUTH_FAILURES => {
                CircuitBreaker::Closed(failed + 1)
            }
            CircuitBreaker::Closed(_) | CircuitBreaker::Open(_) => {
                let pause = Duration::from_millis(HTTP_AUTH_PAUSE_MS);
                CircuitBreaker::Open(Instant::now() + pause)
            }
        };
        result
    }

    /// Checks that the circuit breaker allows a request. If the request is a probe, it must hold
    /// the returned permit until it ends.
    fn pass_circuit_breaker(&self) -> Result<Option<SemaphorePermit<'_>>, CircuitOpen> {
        let circuit_breaker = self.circuit_breaker.lock();
        match *circuit_breaker {
            CircuitBreaker::Closed(_) => Ok(None),
            CircuitBreaker::Open(until) if until <= Instant::now() => {
                self.probe.try_acquire().map(Some).map_err(|_| CircuitOpen)
            }
            CircuitBreaker::Open(_) => Err(CircuitOpen),
        }
    }

    /// Adds a waiting client. `None`: too many clients are waiting, in total or from this address.
    fn enqueue(&self, address: Option<IpAddr>) -> Option<WaitingClient<'_>> {
        let address = address.map(limits::source_of);
        let mut waiting = self.waiting.lock();
        let from_address = waiting.by_address.get(&address).copied().unwrap_or(0);
        let is_full = waiting.total >= HTTP_AUTH_WAITING_CLIENTS;
        // One address may fill only half of the queue, so that it cannot lock out all others.
        // Clients without an address are local, and may fill all of it.
        if is_full || (address.is_some() && from_address >= HTTP_AUTH_WAITING_CLIENTS / 2) {
            return None;
        }
        waiting.total += 1;
        *waiting.by_address.entry(address).or_default() += 1;
        Some(WaitingClient { clients: &self.waiting, address })
    }

    fn cache_key(&self, attempt: &ConnectAttempt<'_>) -> [u8; 32] {
        let mac = Hmac::<Sha256>::new_from_slice(&self.pepper);
        let mut mac = mac.expect("HMAC takes keys of any length");
        let address = attempt.peer.address.map(|address| address.to_string());
        let parts = [
            Some(attempt.client_id.as_bytes()),
            attempt.username.map(str::as_bytes),
            attempt.password,
            attempt.cn().map(str::as_bytes),
            attempt.tenant.map(str::as_bytes),
            address.as_deref().map(str::as_bytes),
        ];
        for part in parts {
            // The length keeps the parts apart, and tells a missing part from an empty one.
            mac.update(&part.map_or(u64::MAX, |part| part.len() as u64).to_be_bytes());
            mac.update(part.unwrap_or_default());
        }
        mac.finalize().into_bytes().into()
    }

    fn cached(&self, key: &[u8; 32]) -> Option<Decision> {
        self.cache.get(key).filter(|decision| !decision.has_expired())
    }

    fn add_to_cache(&self, key: [u8; 32], decision: &Decision) {
        if !matches!(decision, Decision::Skipped(_)) {
            self.cache.insert(key, decision.clone(), Instant::now(), 1);
        }
    }
}

fn outcome(
    decision: Decision,
    attempt: &ConnectAttempt<'_>,
    sent: &RequestTemplate,
) -> AuthOutcome {
    if decision.has_expired() {
        return AuthOutcome::Failure("the service's decision has expired".into());
    }
    match decision {
        Decision::Failure(reason) => AuthOutcome::Failure(reason),
        Decision::Skipped(reason) => AuthOutcome::Skipped(reason),
        Decision::Success { client_type, rules, expires_at_ms, tenant } => {
            let user = attempt.username.map(owner_of_user);
            let owner = user.or_else(|| attempt.cn().map(owner_of_certificate));
            let identity = Identity {
                client_type,
                rules,
                is_username_verified: sent.sends("username"),
                owner: Some(owner.unwrap_or(OWNER_CLIENT_ID.into())),
                expires_at_ms,
                tenant,
                ..Identity::from_attempt(attempt)
            };
            AuthOutcome::Success(Box::new(identity), None)
        }
    }
}

//! Loads public keys for JSON Web Tokens from a URL (RFC 7517). The key set is loaded periodically,
//! and when a token refers to an unknown key, because the issuer may replace its keys at any time.

use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use hyper::body::Bytes;
use hyper::header::HeaderMap;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Header};
use parking_lot::RwLock;
use sluice_limits as limits;
use sluice_outbound::{HttpClient, HttpClientConfig, split_url};
use sluice_telemetry::Throttle;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::header::{EDDSA, RSA, decode_header};
use crate::credentials::identity::KeyStatus;
use crate::raw_value_key;

/// Keys in a JSON Web Key Set. A set with more is ignored.
const JWKS_KEYS: usize = 64;

/// The minimum time between a load and a reload that a token triggers. A failed load is retried
/// after the same pause, or after the refresh interval if that is shorter.
const MIN_REFRESH_PAUSE: Duration = Duration::from_millis(limits::JWKS_REFRESH_MIN_MS);

static FAILURE_LOG: Throttle = Throttle::per_minute();

/// A key of the set, and the algorithms that it supports.
pub struct JwksKey {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    pub key: DecodingKey,
    parameters: AlgorithmParameters,
    pub(super) status: KeyStatus,
}

impl std::fmt::Debug for JwksKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("JwksKey").field(&self.id).finish()
    }
}

impl JwksKey {
    /// Whether a token with this header may have been signed with this key.
    pub fn matches(&self, header: &Header) -> bool {
        let id_matches = header.kid.is_none() || header.kid == self.id;
        id_matches && self.algorithms.contains(&header.alg)
    }

    /// Returns `None` if the key is meant for encryption, has an unsupported type, or is invalid.
    /// Shared secrets are not supported, because the set is public.
    fn from_jwk(jwk: &Jwk) -> Option<Self> {
        if matches!(jwk.common.public_key_use, Some(PublicKeyUse::Encryption)) {
            return None;
        }
        let supported: &[Algorithm] = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) => RSA,
            AlgorithmParameters::OctetKeyPair(_) => EDDSA,
            AlgorithmParameters::EllipticCurve(curve) => match curve.curve {
                EllipticCurve::P256 => &[Algorithm::ES256],
                EllipticCurve::P384 => &[Algorithm::ES384],
                _ => return None,
            },
            _ => return None,
        };
        let declared = jwk.common.key_algorithm.map(|algorithm| algorithm.to_string());
        let is_declared = |algorithm: &&Algorithm| {
            declared.as_ref().is_none_or(|declared| *declared == format!("{algorithm:?}"))
        };
        let algorithms: Vec<Algorithm> = supported.iter().filter(is_declared).copied().collect();
        let key = DecodingKey::from_jwk(jwk).ok().filter(|_| !algorithms.is_empty())?;
        let (id, parameters) = (jwk.common.key_id.clone(), jwk.algorithm.clone());
        Some(Self { id, algorithms, key, parameters, status: KeyStatus::default() })
    }
}

pub struct KeySet {
    client: HttpClient,
    path: String,
    refresh_interval: Duration,
    keys: RwLock<Arc<Vec<JwksKey>>>,
    /// Notified when a token refers to an unknown key.
    refresh_requested: Notify,
    /// The number of finished attempts to load the key set, including failed ones.
    attempts: watch::Sender<u64>,
    last_attempt: RwLock<Option<Instant>>,
}

impl KeySet {
    pub fn new(config: &HttpClientConfig, refresh_interval: Duration) -> Result<Self, String> {
        Ok(Self {
            client: HttpClient::new(config).map_err(|error| error.to_string())?,
            path: split_url(&config.url).1,
            refresh_interval,
            keys: RwLock::default(),
            refresh_requested: Notify::new(),
            attempts: watch::Sender::new(0),
            last_attempt: RwLock::default(),
        })
    }

    /// Returns the keys for a token. If the token refers to an unknown key, this waits until the
    /// set has been loaded again, unless a reload was attempted very recently.
    pub async fn keys_for(&self, token: &str) -> Arc<Vec<JwksKey>> {
        let keys = Arc::clone(&self.keys.read());
        let Ok(header) = decode_header(token) else { return keys };
        if keys.iter().any(|key| key.matches(&header)) {
            return keys;
        }
        self.reload().await
    }

    /// Reloads the set after `tried_keys` failed to verify a token that has no key ID. Such a token
    /// matches every key for its algorithm, so `keys_for` cannot tell that its key is new. Returns
    /// `None` for other tokens, or if the set was not reloaded.
    pub async fn newer_keys_for(
        &self,
        token: &str,
        tried_keys: &Arc<Vec<JwksKey>>,
    ) -> Option<Arc<Vec<JwksKey>>> {
        let header = decode_header(token).ok()?;
        if header.kid.is_some() || !tried_keys.iter().any(|key| key.matches(&header)) {
            return None;
        }
        let keys = self.reload().await;
        (!Arc::ptr_eq(&keys, tried_keys)).then_some(keys)
    }

    /// Waits for a reload, unless one was attempted very recently, and returns the current keys.
    async fn reload(&self) -> Arc<Vec<JwksKey>> {
        // Subscribe before calling `may_refresh`. If a load finishes right after that call,
        // `refresh_periodically` ignores our request, so the wait below must notice that load.
        let mut attempts = self.attempts.subscribe();
        if !self.may_refresh() {
            return Arc::clone(&self.keys.read());
        }
        self.refresh_requested.notify_one();
        let max_wait = Duration::from_millis(limits::AUTHENTICATION_TIMEOUT_MS);
        // If the load fails or takes too long, the previous keys are used.
        drop(timeout(max_wait, attempts.changed()).await);
        Arc::clone(&self.keys.read())
    }

    fn may_refresh(&self) -> bool {
        self.last_attempt.read().is_none_or(|last| last.elapsed() >= MIN_REFRESH_PAUSE)
    }

    /// Loads the key set periodically and when a token needs a reload. Never returns.
    pub async fn refresh_periodically(&self) {
        loop {
            let result = self.load().await;
            *self.last_attempt.write() = Some(Instant::now());
            self.attempts.send_modify(|attempts| *attempts += 1);
            if let Err(error) = &result
                && let Some(suppressed) = FAILURE_LOG.ready()
            {
                tracing::warn!(error, suppressed, "cannot load the JWT key set; will retry");
            }
            let delay = if result.is_ok() {
                self.refresh_interval
            } else {
                MIN_REFRESH_PAUSE.min(self.refresh_interval)
            };
            drop(timeout(delay, self.wait_for_request()).await);
        }
    }

    /// Waits until a token needs a reload. Ignores a notification that arrived during the last
    /// load, because that load has already served it. Cancel safe: yes.
    async fn wait_for_request(&self) {
        loop {
            self.refresh_requested.notified().await;
            if self.may_refresh() {
                return;
            }
        }
    }

    /// Replaces the keys. After a failure, the previous keys remain, unless the server has sent an
    /// empty set.
    async fn load(&self) -> Result<(), String> {
        let response = self
            .client
            .request(Method::GET, &self.path, HeaderMap::new(), Bytes::new())
            .await
            .map_err(|error| error.to_string())?;
        if response.status != 200 {
            return Err(format!("the server responded with status {}", response.status));
        }
        if raw_value_key::is_in_json(&response.body) {
            return Err(format!("the key set contains the reserved name {}", raw_value_key::KEY));
        }
        let set: JwkSet = serde_json::from_slice(&response.body)
            .map_err(|error| format!("invalid key set: {error}"))?;
        if set.keys.len() > JWKS_KEYS {
            return Err(format!("the key set has more than {JWKS_KEYS} keys"));
        }
        if set.keys.is_empty() {
            // The issuer has revoked all keys. The error causes a warning and an early retry.
            self.replace(Vec::new());
            return Err(
                "the key set is empty, so all previously loaded keys are revoked".to_owned()
            );
        }
        let keys: Vec<JwksKey> = set.keys.iter().filter_map(JwksKey::from_jwk).collect();
        if keys.is_empty() {
            return Err("the key set contains no supported key".to_owned());
        }
        self.replace(keys);
        Ok(())
    }

    /// Ends the connections that rely on a key which is no longer in the set.
    fn replace(&self, mut new_keys: Vec<JwksKey>) {
        let mut keys = self.keys.write();
        // If a key is listed twice, tokens rely on the first entry.
        for old in keys.iter().rev() {
            match new_keys.iter_mut().find(|it| it.id == old.id && it.parameters == old.parameters)
            {
                Some(new) => new.status = old.status.clone(),
                None => old.status.withdraw(),
            }
        }
        *keys = Arc::new(new_keys);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The load fails because the server never answers, but it still counts as an attempt.
    #[tokio::test(start_paused = true)]
    async fn a_request_during_a_load_does_not_cause_another_load() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let config = HttpClientConfig {
            url: format!("http://{}/keys", silent.local_addr().unwrap()),
            timeout: Duration::from_millis(100),
            ..HttpClientConfig::default()
        };
        let set = KeySet::new(&config, Duration::from_hours(1)).unwrap();
        set.refresh_requested.notify_one();
        let within_pause = Duration::from_millis(limits::JWKS_REFRESH_MIN_MS / 2);
        assert!(timeout(within_pause, set.refresh_periodically()).await.is_err());
        assert_eq!(*set.attempts.borrow(), 1);
    }
}

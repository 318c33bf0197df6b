//! Authenticates clients with a JSON Web Token in the password field. A token is only verified with
//! keys of the type that its algorithm requires: a public key is never used as a shared secret.

pub(crate) mod claims;
pub(crate) mod header;
pub(crate) mod key_set;
mod public_key;
pub(crate) mod signatures;
mod stored;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, Header, Validation, decode};
use serde_json::{Map, Value};
use sluice_limits::KB;
use sluice_outbound::{HttpClientConfig, OutboundTlsConfig, Pem, Redirects};
use sluice_settings::Reader;
use sluice_storage::BoxFuture;
use sluice_telemetry::clock;

use super::context::LoginContext;
use super::database::login_of;
use super::fixed_rules::FixedRules;
use super::tenant_field::tenant_in;
use super::{AuthOutcome, Authenticator, Provider, check_client_certificate, checked};
use crate::credentials::credential::ClientType;
use crate::credentials::database_login::Login;
use crate::credentials::identity::{
    ConnectAttempt, Identity, KeyStatus, OWNER_CLIENT_ID, owner_of_user,
};
use crate::passwords::hashing::{Busy, Lane};
use crate::rules::permissions::AuthRules;
use header::{HMAC, decode_header};
use key_set::{JwksKey, KeySet};
use public_key::KeyWithAlgorithms;

pub(super) use stored::from_json;

pub(super) const NAME: &str = "JWT";
pub(super) const ENABLED: &str = "security.mqtt.jwt.enabled";
const ACL_CLAIM: &str = "security.mqtt.jwt.acl-claim";

inventory::submit!(Provider {
    name: NAME,
    name_in_auth_order: "jwt",
    enabled_by: ENABLED,
    settings: None,
    create,
});

/// In place of an audience, this accepts tokens for all of them.
pub(super) const ANY_AUDIENCE: &str = "*";

const KEY_SET_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_KEY_SET_BYTES: usize = 256 * KB;

/// How far the issuer's clock may be ahead. A fresh token would otherwise fail on its `nbf` claim.
const CLOCK_SKEW_S: u64 = 30;

/// The minimum length of a shared secret: the output size of SHA-256, the shortest supported hash.
const MIN_SECRET_BYTES: usize = 32;

/// The maximum number of keys tried in one verification of a token. Each attempt verifies a
/// signature.
const MAX_KEYS_TRIED: usize = 4;

#[derive(Default)]
struct JwtConfig {
    secret: Option<Arc<str>>,
    public_key_file: Option<PathBuf>,
    public_key: Option<KeyWithAlgorithms>,
    /// How to fetch the JSON Web Key Set (JWKS) with the public keys.
    key_set: Option<HttpClientConfig>,
    /// How often the key set is reloaded.
    key_set_interval: Duration,
    issuer: Option<Arc<str>>,
    audience: Option<Arc<str>>,
    /// The names of the claims that must equal the client ID and the user name of the CONNECT.
    client_id_claims: Vec<String>,
    username_claims: Vec<String>,
    /// The names and values of claims that every token must have.
    fixed_claims: Vec<(String, String)>,
    default_client_type: ClientType,
    /// A token with all these claims gets the other client type.
    other_type_claims: BTreeMap<String, String>,
    client_type_claim: Option<Arc<str>>,
    tenant_claim: Option<String>,
    publish_claim: Option<Arc<str>>,
    subscribe_claim: Option<Arc<str>>,
    /// For an operation for which the token has no rules.
    default_rules: AuthRules,
    /// Denies all topics even though no claim for rules is configured.
    require_rules: bool,
    /// The claim with rules in EMQX's format. If it is set, `fixed_rules` follow those.
    acl_claim: Option<String>,
    fixed_rules: FixedRules,
}

impl JwtConfig {
    /// Whether it says which values of the claim `aud` are valid.
    fn names_audience(&self) -> bool {
        let mut compared = self.client_id_claims.iter().chain(&self.username_claims);
        self.audience.is_some() || compared.any(|name| name == "aud")
    }

    fn has_rule_claims(&self) -> bool {
        self.publish_claim.is_some() || self.subscribe_claim.is_some()
    }
}

fn create(r: &mut Reader<'_>, enabled: bool) -> Option<Arc<dyn Authenticator>> {
    let config = read_config(r);
    match config.acl_claim {
        Some(_) if config.has_rule_claims() => {
            r.report_error(&[ACL_CLAIM], "remove pub-rules-claim and sub-rules-claim");
        }
        None if !config.fixed_rules.is_empty() => {
            r.report_error(&["security.mqtt.jwt.rules-after"], "these rules need acl-claim");
        }
        Some(_) | None => {}
    }
    if config.secret.is_none() && config.public_key_file.is_none() && config.key_set.is_none() {
        if enabled {
            let text = "security.mqtt.jwt.secret, public-key-file or jwks-url must also be set";
            r.report_error(&[ENABLED], text);
        }
        return None;
    }
    let key_set = config.key_set.as_ref().map(|set| KeySet::new(set, config.key_set_interval));
    let key_set = checked(r, enabled, "security.mqtt.jwt.jwks-url", key_set.transpose());
    let verifier = checked(r, enabled, "security.mqtt.jwt", TokenVerifier::new(config));
    let files = ["security.mqtt.jwt.jwks-cert-file", "security.mqtt.jwt.jwks-key-file"];
    check_client_certificate(r, enabled, files)?;
    Some(Arc::new(JwtAuthenticator { verifier: Arc::new(verifier?), key_set: key_set? }))
}

fn read_config(r: &mut Reader<'_>) -> JwtConfig {
    JwtConfig {
        secret: r.secret("security.mqtt.jwt.secret").map(Arc::from),
        public_key_file: r.text("security.mqtt.jwt.public-key-file").map(PathBuf::from),
        key_set: read_key_set_config(r),
        key_set_interval: r.millis("security.mqtt.jwt.jwks-refresh-ms", 1000..=86_400_000),
        issuer: r.text("security.mqtt.jwt.issuer").map(Arc::from),
        audience: r.text("security.mqtt.jwt.audience").map(Arc::from),
        client_id_claims: Vec::from_iter(
            r.text("security.mqtt.jwt.client-id-claim").map(String::from),
        ),
        username_claims: Vec::from_iter(
            r.text("security.mqtt.jwt.username-claim").map(String::from),
        ),
        client_type_claim: r.text("security.mqtt.jwt.client-type-claim").map(Arc::from),
        tenant_claim: r.text("security.mqtt.jwt.tenant-claim").map(String::from),
        publish_claim: r.text("security.mqtt.jwt.pub-rules-claim").map(Arc::from),
        subscribe_claim: r.text("security.mqtt.jwt.sub-rules-claim").map(Arc::from),
        require_rules: r.flag("security.mqtt.jwt.require-rules"),
        acl_claim: r.text(ACL_CLAIM).map(String::from),
        fixed_rules: FixedRules::read(r, "security.mqtt.jwt"),
        ..JwtConfig::default()
    }
}

fn read_key_set_config(r: &mut Reader<'_>) -> Option<HttpClientConfig> {
    let url = r.text("security.mqtt.jwt.jwks-url");
    let file = |path: &str| Pem::File(path.into());
    let ca_file = r.text("security.mqtt.jwt.jwks-ca-file").map(file);
    let cert_file = r.text("security.mqtt.jwt.jwks-cert-file").map(file);
    let key_file = r.text("security.mqtt.jwt.jwks-key-file").map(file);
    let username = r.text("security.mqtt.jwt.jwks-username");
    let password = r.secret("security.mqtt.jwt.jwks-password").unwrap_or_default();
    let headers = r.pairs("security.mqtt.jwt.jwks-headers");
    url.map(|url| HttpClientConfig {
        tls: OutboundTlsConfig { ca: ca_file, client_certificate: cert_file.zip(key_file) },
        basic: username.map(|username| (username.to_owned(), password.to_owned())),
        headers,
        ..key_set_client(url)
    })
}

fn key_set_client(url: &str) -> HttpClientConfig {
    HttpClientConfig {
        url: url.to_owned(),
        timeout: KEY_SET_TIMEOUT,
        max_response_bytes: MAX_KEY_SET_BYTES,
        redirects: Redirects::AnyOrigin,
        ..HttpClientConfig::default()
    }
}

struct JwtAuthenticator {
    verifier: Arc<TokenVerifier>,
    /// Public keys from a URL.
    key_set: Option<KeySet>,
}

impl Authenticator for JwtAuthenticator {
    fn authenticate<'a>(
        &'a self,
        attempt: &'a ConnectAttempt<'a>,
        context: &'a LoginContext<'a>,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>> {
        Box::pin(self.check(attempt, context))
    }

    fn run(&self) -> BoxFuture<'_, ()> {
        match &self.key_set {
            Some(set) => Box::pin(set.refresh_periodically()),
            None => Box::pin(async {}),
        }
    }
}

impl JwtAuthenticator {
    async fn check(
        &self,
        attempt: &ConnectAttempt<'_>,
        context: &LoginContext<'_>,
    ) -> Result<AuthOutcome, Busy> {
        let token = attempt.password.and_then(|password| std::str::from_utf8(password).ok());
        let Some(token) = token.filter(|token| token.split('.').count() == 3) else {
            return Ok(AuthOutcome::Skipped("the password is not a JWT".into()));
        };
        let jwks_keys = match &self.key_set {
            Some(set) => set.keys_for(token).await,
            None => Arc::default(),
        };
        let is_unavailable =
            self.key_set.is_some() && jwks_keys.is_empty() && !self.verifier.has_key_for(token);
        let verify = |keys: Arc<Vec<JwksKey>>| {
            let verifier = Arc::clone(&self.verifier);
            let token = token.to_owned();
            let login = login_of(attempt);
            move || verifier.verify(&keys, &token, &login)
        };
        let address = attempt.peer.address;
        let lane = context.passwords.lane(attempt.tenant, Lane::Tokens);
        let mut verified =
            context.passwords.pool().run(lane, address, verify(Arc::clone(&jwks_keys))).await?;
        if verified.is_err()
            && let Some(set) = &self.key_set
            && let Some(keys) = set.newer_keys_for(token, &jwks_keys).await
        {
            verified = context.passwords.pool().run(lane, address, verify(keys)).await?;
        }
        Ok(match verified {
            Ok(mut identity) => {
                identity.cn = attempt.cn().map(str::to_owned);
                AuthOutcome::Success(Box::new(identity), None)
            }
            // The key set is empty or not loaded yet. The next load may bring the key.
            Err(error) if is_unavailable => AuthOutcome::Unavailable(error),
            Err(error) => AuthOutcome::Failure(error),
        })
    }
}

/// Verifies tokens with the keys from the settings, or with those of a key set.
struct TokenVerifier {
    config: JwtConfig,
    keys: Vec<KeyWithAlgorithms>,
}

impl TokenVerifier {
    fn new(mut config: JwtConfig) -> Result<Self, String> {
        let mut keys = Vec::from_iter(config.public_key.take());
        if let Some(secret) = &config.secret {
            if secret.len() < MIN_SECRET_BYTES {
                return Err(format!("the JWT secret is shorter than {MIN_SECRET_BYTES} bytes"));
            }
            let key = DecodingKey::from_secret(secret.as_bytes());
            keys.push((HMAC, key.map_err(|error| format!("invalid JWT secret: {error}"))?));
        }
        if let Some(path) = &config.public_key_file {
            let file = path.display();
            let pem =
                sluice_user_files::read_pem(path).map_err(|error| format!("{file}: {error}"))?;
            keys.push(
                public_key::from_pem(pem.as_bytes()).map_err(|error| format!("{file} {error}"))?,
            );
        }
        if keys.is_empty() && config.key_set.is_none() {
            return Err(
                "JWT is enabled, but neither a secret nor a public key is configured".into()
            );
        }
        Ok(Self { config, keys })
    }

    /// Whether the settings contain a key for this token's algorithm.
    fn has_key_for(&self, token: &str) -> bool {
        let header = decode_header(token);
        header.is_ok_and(|header| {
            self.keys.iter().any(|(algorithms, _)| algorithms.contains(&header.alg))
        })
    }

    /// Verifies a token, and returns the identity of the client. This verifies signatures, so it
    /// must not run on a Tokio worker that serves connections.
    fn verify(&self, set: &[JwksKey], token: &str, login: &Login) -> Result<Identity, String> {
        let (client_id, username) = (&*login.client_id, login.username.as_deref());
        let header = decode_header(token).map_err(|error| error.to_string())?;
        let (claims, signing_key) = self.verified_claims(set, token, &header)?;
        let all_are = |names: &[String], value: Option<&str>| {
            let text = |name: &str| claims::find(&claims, name).and_then(Value::as_str);
            names.iter().all(|name| value.is_some() && text(name) == value)
        };
        if !all_are(&self.config.client_id_claims, Some(client_id)) {
            return Err("issued for another client ID".into());
        }
        if !all_are(&self.config.username_claims, username) {
            return Err("issued for another user name".into());
        }
        for (name, value) in &self.config.fixed_claims {
            if !claims::equals(&claims, name, value) {
                return Err(format!("the claim {name} is missing or has another value"));
            }
        }
        if claims.get("aud").is_some_and(|aud| !aud.is_null()) && !self.config.names_audience() {
            // RFC 7519, section 4.1.3.
            return Err("the token names an audience, but the provider has none".into());
        }
        for name in ["exp", "nbf"] {
            if claims.get(name).is_some_and(|time| !time.is_number()) {
                return Err(format!("the claim {name} is not a number"));
            }
        }
        let expires_at_s = claims.get("exp").and_then(Value::as_f64);
        // At least 1, because a `Grant` stores 0 for "never expires".
        let expires_at_ms = expires_at_s.map(|seconds| (seconds * 1000.0).max(1.0) as u64);
        if expires_at_ms.is_some_and(|end_ms| end_ms <= clock::wall_ms()) {
            // `jsonwebtoken` has checked `exp` too, but has allowed for clock skew.
            return Err("expired".into());
        }
        let rules = self.rules(&claims, login)?;
        let subject = match claims.get("sub") {
            Some(Value::String(name)) => Some(name.clone()),
            // RFC 7519 requires a string, but many issuers send a numeric user ID.
            Some(Value::Number(id)) => Some(id.to_string()),
            Some(_) => return Err("the sub claim is neither a string nor a number".into()),
            None => None,
        };
        let verified_username = username.filter(|_| !self.config.username_claims.is_empty());
        let is_client_id_verified = !self.config.client_id_claims.is_empty();
        // Only a client that authenticates as the session's owner may take the session over, so the
        // owner must be an identity that the token proves.
        let owner = subject
            .map(|name| format!("sub:{name}"))
            .or_else(|| verified_username.map(owner_of_user))
            .or_else(|| is_client_id_verified.then(|| OWNER_CLIENT_ID.into()));
        let tenant = |path| tenant_in(path, claims::find(&claims, path));
        Ok(Identity {
            client_type: self.client_type(&claims),
            rules,
            username: username.map(str::to_owned),
            is_username_verified: verified_username.is_some(),
            cn: None,
            owner,
            expires_at_ms,
            signing_key,
            database_login: None,
            tenant: self.config.tenant_claim.as_deref().map(tenant).transpose()?,
        })
    }

    /// Returns the claims if one of the keys verifies the signature, and the standard claims such
    /// as `exp` and `iss` are valid. The configured keys are tried first, then the matching keys of
    /// the set.
    fn verified_claims(
        &self,
        set: &[JwksKey],
        token: &str,
        header: &Header,
    ) -> Result<(Map<String, Value>, Option<KeyStatus>), String> {
        let configured =
            self.keys.iter().filter(|(algorithms, _)| algorithms.contains(&header.alg));
        let configured = configured.map(|(_, key)| (key, None));
        let from_set =
            set.iter().filter(|key| key.matches(header)).map(|it| (&it.key, Some(&it.status)));
        let validation = self.validation(header.alg);
        let mut reason = None;
        for (key, status) in configured.chain(from_set).take(MAX_KEYS_TRIED) {
            match decode::<Map<String, Value>>(token, key, &validation) {
                Ok(decoded) => return Ok((decoded.claims, status.cloned())),
                // An earlier key may have verified the signature, and found an invalid claim.
                Err(error) if reason.is_some() && *error.kind() == ErrorKind::InvalidSignature => {}
                Err(error) => reason = Some(error.to_string()),
            }
        }
        Err(reason.unwrap_or_else(|| format!("no key for algorithm {:?}", header.alg)))
    }

    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        validation.required_spec_claims.clear();
        validation.leeway = CLOCK_SKEW_S;
        validation.validate_nbf = true;
        if let Some(issuer) = &self.config.issuer {
            validation.set_issuer(&[issuer]);
            validation.required_spec_claims.insert("iss".to_owned());
        }
        match self.config.audience.as_deref().filter(|audience| *audience != ANY_AUDIENCE) {
            Some(audience) => {
                validation.set_audience(&[audience]);
                validation.required_spec_claims.insert("aud".to_owned());
            }
            None => validation.validate_aud = false,
        }
        validation
    }

    fn client_type(&self, claims: &Map<String, Value>) -> ClientType {
        let claim =
            self.config.client_type_claim.as_deref().and_then(|path| claims::find(claims, path));
        let others = &self.config.other_type_claims;
        let is_other = !others.is_empty()
            && others.iter().all(|(name, value)| claims::equals(claims, name, value));
        match (claim.and_then(Value::as_str), self.config.default_client_type) {
            (Some(text), _) if text.eq_ignore_ascii_case("APPLICATION") => ClientType::Application,
            (_, ClientType::Device) if is_other => ClientType::Application,
            (_, ClientType::Application) if is_other => ClientType::Device,
            (_, default) => default,
        }
    }

    fn rules(&self, claims: &Map<String, Value>, login: &Login) -> Result<AuthRules, String> {
        if let Some(name) = &self.config.acl_claim {
            let rules =
                self.config.fixed_rules.after_claim(claims, claims::find(claims, name), login);
            return rules.map_err(|reason| format!("invalid rules: {reason}"));
        }
        let list = |path: Option<&str>| path.map_or(Ok(None), |path| claims::rules(claims, path));
        let publish = list(self.config.publish_claim.as_deref())?;
        let subscribe = list(self.config.subscribe_claim.as_deref())?;
        let mut rules = AuthRules { publish, subscribe, rules: None };
        if let Some(reason) = rules.invalid_reason() {
            return Err(format!("invalid rules: {reason}"));
        }
        rules.publish = rules.publish.or_else(|| self.config.default_rules.publish.clone());
        rules.subscribe = rules.subscribe.or_else(|| self.config.default_rules.subscribe.clone());
        if self.config.require_rules || self.config.has_rule_claims() {
            rules.deny_by_default();
        }
        Ok(rules)
    }
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::{EncodingKey, Header, encode};
    use serde_json::json;

    use super::*;

    const SECRET: &str = "0123456789abcdef0123456789abcdef";

    fn verifier(config: JwtConfig) -> TokenVerifier {
        TokenVerifier::new(JwtConfig { secret: Some(SECRET.into()), ..config })
            .expect("the key is valid")
    }

    fn token(secret: &str, algorithm: Algorithm, claims: &Value) -> String {
        let key = EncodingKey::from_secret(secret.as_bytes()).expect("the key is valid");
        encode(&Header::new(algorithm), claims, &key).expect("the token can be signed")
    }

    fn login(username: Option<&str>) -> Login {
        Login::unverified("c", username, None, None)
    }

    fn in_seconds(seconds: i64) -> i64 {
        (clock::wall_ms() / 1000) as i64 + seconds
    }

    #[test]
    fn an_expired_token_is_reported_as_expired_whichever_key_signed_it() {
        let other_secret = SECRET.to_uppercase();
        let other = JwtConfig { secret: Some(other_secret.as_str().into()), ..Default::default() };
        let mut verifier = verifier(JwtConfig::default());
        verifier.keys.extend(TokenVerifier::new(other).expect("the key is valid").keys);
        for secret in [SECRET, &other_secret] {
            let token = token(secret, Algorithm::HS256, &json!({"exp": in_seconds(-10)}));
            let error = verifier.verify(&[], &token, &login(None)).expect_err("it has expired");
            assert!(error.to_lowercase().contains("expired"), "{error}");
        }
    }

    #[test]
    fn clock_skew_is_allowed_for_the_start_of_a_token_but_not_for_its_end() {
        let verifier = verifier(JwtConfig::default());
        for (claim, seconds, is_valid) in
            [("nbf", 25, true), ("nbf", 120, false), ("exp", -2, false)]
        {
            let token = token(SECRET, Algorithm::HS256, &json!({ claim: in_seconds(seconds) }));
            assert_eq!(verifier.verify(&[], &token, &login(None)).is_ok(), is_valid, "{claim}");
        }
    }

    #[test]
    fn a_valid_token_defines_permissions_and_expiry() {
        let verifier = verifier(JwtConfig {
            client_id_claims: vec!["sub".into()],
            username_claims: vec!["name".into()],
            client_type_claim: Some("type".into()),
            publish_claim: Some("pub".into()),
            subscribe_claim: Some("sub_rules".into()),
            issuer: Some("us".into()),
            audience: Some("mqtt".into()),
            ..JwtConfig::default()
        });
        let exp = in_seconds(60);
        let good = json!({"sub": "c", "name": "u", "type": "application", "pub": ["a/.*"],
            "exp": exp, "iss": "us", "aud": ["mqtt"]});
        let verify = |claims: &Value| {
            verifier.verify(&[], &token(SECRET, Algorithm::HS512, claims), &login(Some("u")))
        };
        let identity = verify(&good).expect("the token is valid");
        assert_eq!(identity.client_type, ClientType::Application);
        assert_eq!(identity.rules.publish, Some(vec!["a/.*".to_owned()]));
        assert!(!identity.rules.allows_all(crate::Operation::Subscribe));
        assert_eq!(identity.expires_at_ms, Some(exp as u64 * 1000));
        let changes = [
            ("sub", json!("d")),
            ("name", json!("v")),
            ("exp", json!(in_seconds(-1))),
            ("exp", json!("tomorrow")),
            ("nbf", json!(in_seconds(60))),
            ("iss", json!("them")),
            ("aud", json!("http")),
            ("pub", json!("a/.*")),
            ("pub", json!(["("])),
            ("pub", json!([1])),
        ];
        for (claim, value) in changes {
            let mut bad = good.clone();
            bad[claim] = value;
            assert!(verify(&bad).is_err(), "{bad}");
        }
        for claim in ["sub", "name", "iss", "aud"] {
            let mut bad = good.clone();
            bad.as_object_mut().expect("an object").remove(claim);
            assert!(verify(&bad).is_err(), "without {claim}");
        }
    }

    /// If a subject that is not a string were ignored, the session would have no owner, and any
    /// client could take it over.
    #[test]
    fn a_subject_becomes_the_owner_or_is_rejected() {
        let verifier = verifier(JwtConfig::default());
        let verify = |subject: &Value| {
            let token = token(SECRET, Algorithm::HS256, &json!({ "sub": subject }));
            verifier.verify(&[], &token, &login(None))
        };
        for subject in [json!("42"), json!(42)] {
            assert_eq!(verify(&subject).unwrap().owner.as_deref(), Some("sub:42"));
        }
        for subject in [json!(true), json!(["a"]), json!({}), Value::Null] {
            assert!(verify(&subject).is_err(), "{subject}");
        }
    }

    /// `serde_json` parses the string under the key `$serde_json::private::RawValue` with a new
    /// depth limit, so nested strings could overflow the stack. The header is parsed before the
    /// signature is verified.
    #[test]
    fn a_token_with_the_raw_value_key_is_rejected() {
        let verifier = verifier(JwtConfig::default());
        let key = EncodingKey::from_secret(SECRET.as_bytes()).expect("the key is valid");
        let is_accepted = |in_header: &Value, in_claims: &Value| {
            let mut header = Header::new(Algorithm::HS256);
            header.extras.insert("x", in_header);
            let token = encode(&header, &json!({ "x": in_claims }), &key).expect("it is signed");
            verifier.verify(&[], &token, &login(None)).is_ok()
        };
        let (plain, raw) = (json!({ "$a": "1" }), json!({ "$serde_json::private::RawValue": "1" }));
        assert!(is_accepted(&plain, &plain));
        assert!(!is_accepted(&raw, &plain));
        assert!(!is_accepted(&plain, &raw));
    }

    #[test]
    fn a_forged_token_is_rejected() {
        let verifier = verifier(JwtConfig::default());
        let claims = json!({"exp": in_seconds(60)});
        let good = token(SECRET, Algorithm::HS256, &claims);
        assert!(verifier.verify(&[], &good, &login(None)).is_ok());
        let other = "x123456789abcdef0123456789abcdef";
        assert!(
            verifier.verify(&[], &token(other, Algorithm::HS256, &claims), &login(None)).is_err()
        );
        let body = good.split('.').nth(1).expect("three parts");
        // {"alg":"none"} and {"alg":"RS256"}, without and with the old signature.
        for head in ["eyJhbGciOiJub25lIn0", "eyJhbGciOiJSUzI1NiJ9"] {
            let signature = good.rsplit('.').next().expect("three parts");
            for end in ["", signature] {
                assert!(
                    verifier.verify(&[], &format!("{head}.{body}.{end}"), &login(None)).is_err()
                );
            }
        }
        for junk in ["..", "a.b.c", "\u{0}.\u{0}.\u{0}"] {
            assert!(verifier.verify(&[], junk, &login(None)).is_err());
        }
        let short = JwtConfig { secret: Some("short".into()), ..JwtConfig::default() };
        assert!(
            TokenVerifier::new(short).is_err() && TokenVerifier::new(JwtConfig::default()).is_err()
        );
    }
}

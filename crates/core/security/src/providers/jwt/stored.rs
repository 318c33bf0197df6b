//! Reads the stored configuration of the JWT provider.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use sluice_outbound::HttpClientConfig;

use super::key_set::KeySet;
use super::{
    JwtAuthenticator, JwtConfig, MIN_SECRET_BYTES, TokenVerifier, key_set_client, public_key,
};
use crate::credentials::credential::ClientType;
use crate::providers::stored_fields::{Credentials, DefaultRules, Headers, required};
use crate::providers::{Built, stored_fields as fields};
use crate::rules::definition::{Object, no_value, parse_json};

/// Every new installation of TBMQ has this secret, so anybody can sign tokens with it.
const PUBLISHED_SECRET: &str = "please-change-this-32-char-jwt-secret";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Configuration {
    jwt_verifier_configuration: Object<Verifier>,
    auth_claims: Option<BTreeMap<String, String>>,
    default_client_type: Option<ClientType>,
    client_type_claims: Option<BTreeMap<String, String>>,
    auth_rules: Object<DefaultRules>,
    pub_auth_rule_claim: Option<String>,
    sub_auth_rule_claim: Option<String>,
    tenant_claim: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Verifier {
    jwt_verifier_type: String,
    jwt_sign_algorithm_configuration: Option<Object<Key>>,
    endpoint: Option<String>,
    headers: Headers,
    credentials: Option<Object<Credentials>>,
    refresh_interval: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Key {
    algorithm: String,
    secret: Option<String>,
    public_pem_key: Option<String>,
    /// TBMQ's console notes the name of the uploaded file.
    #[serde(rename = "publicPemKeyFileName")]
    _name: Option<String>,
}

pub(crate) fn from_json(json: &str, only_public_addresses: bool) -> Built {
    let stored: Configuration = parse_json(json.as_bytes())?;
    let mut config = JwtConfig {
        default_client_type: stored.default_client_type.unwrap_or_default(),
        other_type_claims: stored.client_type_claims.unwrap_or_default(),
        default_rules: stored.auth_rules.0.checked()?,
        publish_claim: fields::not_empty(stored.pub_auth_rule_claim).map(Arc::from),
        subscribe_claim: fields::not_empty(stored.sub_auth_rule_claim).map(Arc::from),
        tenant_claim: fields::not_empty(stored.tenant_claim),
        ..JwtConfig::default()
    };
    for (name, expected) in stored.auth_claims.unwrap_or_default() {
        match expected.as_str() {
            "${clientId}" => config.client_id_claims.push(name),
            "${username}" => config.username_claims.push(name),
            text if text.contains("${") => {
                return Err(format!(
                    "authClaims.{name} must be ${{clientId}}, ${{username}} or plain text"
                ));
            }
            // A token can have a list of audiences.
            text if name == "aud" => config.audience = Some(text.into()),
            text => config.fixed_claims.push((name, text.to_owned())),
        }
    }
    let added = stored.jwt_verifier_configuration.0.add_to(&mut config, only_public_addresses);
    added.map_err(|error| format!("jwtVerifierConfiguration.{error}"))?;
    let key_set = config.key_set.as_ref().map(|set| KeySet::new(set, config.key_set_interval));
    let verifier = Arc::new(TokenVerifier::new(config)?);
    Ok(Arc::new(JwtAuthenticator { verifier, key_set: key_set.transpose()? }))
}

impl Verifier {
    fn add_to(self, config: &mut JwtConfig, only_public_addresses: bool) -> Result<(), String> {
        const KEY: &str = "jwtSignAlgorithmConfiguration";
        match self.jwt_verifier_type.as_str() {
            "ALGORITHM_BASED" => {
                let key = self.jwt_sign_algorithm_configuration.ok_or_else(|| no_value(KEY))?;
                key.0.add_to(config).map_err(|error| format!("{KEY}.{error}"))
            }
            "JWKS" => {
                let url = required(self.endpoint, "endpoint")?;
                let client = HttpClientConfig { only_public_addresses, ..key_set_client(&url) };
                config.key_set =
                    Some(fields::service(client, "endpoint", self.headers, self.credentials)?);
                let seconds =
                    fields::number(self.refresh_interval, "refreshInterval", 300, 1..=86_400)?;
                config.key_set_interval = Duration::from_secs(seconds);
                Ok(())
            }
            _ => Err("jwtVerifierType must be ALGORITHM_BASED or JWKS".into()),
        }
    }
}

impl Key {
    fn add_to(self, config: &mut JwtConfig) -> Result<(), String> {
        let pem = fields::public_pem(self.public_pem_key, "publicPemKey")?;
        match self.algorithm.as_str() {
            "HMAC_BASED" => {
                let secret = required(self.secret, "secret")?;
                if secret.len() < MIN_SECRET_BYTES {
                    return Err(format!("secret is shorter than {MIN_SECRET_BYTES} bytes"));
                }
                if secret == PUBLISHED_SECRET || secret.contains("-----BEGIN ") {
                    return Err("secret must be neither TBMQ's default nor PEM text".into());
                }
                config.secret = Some(secret.into());
            }
            "PEM_KEY" => {
                let key = public_key::from_pem(required(pem, "publicPemKey")?.as_bytes());
                config.public_key = Some(key.map_err(|error| format!("publicPemKey {error}"))?);
            }
            _ => return Err("algorithm must be HMAC_BASED or PEM_KEY".into()),
        }
        Ok(())
    }
}

//! A credential: which clients it applies to, how they authenticate, and what they may do. It is
//! stored as a version byte followed by JSON, so that rows remain readable when fields are added.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_limits::KB;
use sluice_storage::{Row, StorageError, Table};

use crate::json_row::{decode, encode};
use crate::rules::expression::{EXPRESSION_NESTING, EXPRESSIONS_BYTES, unsupported_expression};
use crate::rules::permissions::{AuthRules, RULE_BYTES, RULES_PER_LIST};

/// Size of a stored blocked client, or of a credential without its rules. Larger ones are refused.
pub(crate) const ENTITY_BYTES: usize = 64 * KB;
/// Size of a stored credential's rules, as JSON. The whole row must stay below 512 KiB, which a
/// cluster's Kafka topics accept even if they were created for the smallest packets.
const STORED_RULES_BYTES: usize = 440 * KB;

/// A tenant's credentials are rows of the settings table.
pub(crate) const TENANT_ROW_PREFIX: &str = "tenant-credential/";

/// Determines how messages for a client are stored: an application is a backend service whose queue
/// can be much larger than that of a device. The client's credential sets the type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum ClientType {
    #[default]
    Device,
    Application,
}

impl ClientType {
    /// The name in the REST API. It is the same as in TBMQ, another MQTT broker.
    pub fn name(self) -> &'static str {
        match self {
            ClientType::Device => "DEVICE",
            ClientType::Application => "APPLICATION",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// A generated ID: 128 random bits as hexadecimal digits.
    pub id: Arc<str>,
    pub name: String,
    pub created_ms: u64,
    pub client_type: ClientType,
    /// The credential is valid only on listeners with the same realm, which is usually empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub realm: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenancy: Option<Tenancy>,
    /// Stored rows call this field `proof`.
    #[serde(rename = "proof")]
    pub value: CredentialValue,
}

/// The tenant of a credential.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenancy {
    pub tenant: String,
    /// The tenant, and not the operator, has chosen to which clients the credential applies. In a
    /// request: the tenant asks for the change.
    pub is_self_service: bool,
    /// When it was saved, another tenant or the operator had a credential for the same client.
    pub is_name_taken: bool,
}

impl Tenancy {
    pub fn by_operator(tenant: String) -> Self {
        Self { tenant, is_self_service: false, is_name_taken: false }
    }
}

/// How a client proves its identity, and the topic rules that then apply to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialValue {
    Basic(Basic),
    Scram(Scram),
    Certificate(Certificate),
}

/// TBMQ's `MQTT_BASIC`: a client ID, a user name or both, and an optional password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Basic {
    pub client_id: Option<String>,
    pub username: Option<String>,
    /// The password hash: Argon2 as a PHC string, or a hash from another broker (see
    /// `imported_hashes`). `None`: no password is required.
    pub password: Option<String>,
    pub rules: AuthRules,
}

/// TBMQ's `SCRAM`: the data that RFC 5802 requires a server to store. The password cannot be
/// recovered from it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scram {
    pub username: String,
    pub hash: ScramHash,
    pub salt: Vec<u8>,
    pub iterations: u32,
    pub stored_key: Vec<u8>,
    pub server_key: Vec<u8>,
    pub rules: AuthRules,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ScramHash {
    #[serde(rename = "SHA-256")]
    Sha256,
    #[serde(rename = "SHA-512")]
    Sha512,
}

/// TBMQ's `X_509`: a common name, or a regular expression for one. `rules` maps keywords to rule
/// sets: a client gets the rule set whose keyword is a substring of its common name. If several
/// keywords match, the longest wins rather than the first, because the REST API receives them as an
/// unordered JSON object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub cn: String,
    /// Whether `cn` is a regular expression.
    pub is_expression: bool,
    pub rules: Vec<(String, AuthRules)>,
}

impl std::fmt::Debug for Basic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let client_id = &self.client_id;
        let username = &self.username;
        write!(f, "Basic({client_id:?}, {username:?})")
    }
}

impl std::fmt::Debug for Scram {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Scram({:?}, {:?})", self.username, self.hash)
    }
}

impl Basic {
    /// A credential without a password. An empty string counts as missing.
    pub fn new(client_id: Option<String>, username: Option<String>, rules: AuthRules) -> Self {
        let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
        Self {
            client_id: non_empty(client_id),
            username: non_empty(username),
            password: None,
            rules,
        }
    }
}

impl Scram {
    /// A credential whose password is not set yet: its salt and keys are empty.
    pub fn new(username: String, hash: ScramHash, rules: AuthRules) -> Self {
        let (salt, stored_key, server_key) = Default::default();
        Self { username, hash, salt, iterations: 0, stored_key, server_key, rules }
    }
}

/// The key by which a credential is found within its realm. Digests of its JSON are stored.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
pub enum CredentialKey {
    ClientId(String),
    Username(String),
    Both {
        username: String,
        client_id: String,
    },
    /// The user name, and the name of the hash function.
    Scram(String, String),
    /// The common name of a certificate.
    Cn(String),
    /// A regular expression for common names.
    CnExpression(String),
}

impl CredentialKey {
    /// The keys of the `MQTT_BASIC` credentials for a client, in the order in which they are tried.
    pub(crate) fn of_basic(client_id: &str, username: Option<&str>) -> Vec<Self> {
        let of_user = username.into_iter().flat_map(|name| Self::of_user(client_id, name));
        of_user.chain([Self::ClientId(client_id.into())]).collect()
    }

    pub(crate) fn of_user(client_id: &str, name: &str) -> [Self; 2] {
        [
            Self::Both { username: name.into(), client_id: client_id.into() },
            Self::Username(name.into()),
        ]
    }
}

impl CredentialValue {
    /// All its topic rules. A certificate credential has one set for each keyword.
    pub fn rule_sets(&self) -> Vec<&AuthRules> {
        match self {
            Self::Basic(Basic { rules, .. }) | Self::Scram(Scram { rules, .. }) => vec![rules],
            Self::Certificate(Certificate { rules, .. }) => {
                rules.iter().map(|(_, rules)| rules).collect()
            }
        }
    }

    /// Whether checking it may compile a regular expression, which can be slow.
    pub(crate) fn has_expressions(&self) -> bool {
        matches!(self, Self::Certificate(Certificate { is_expression: true, .. }))
            || self.rule_sets().into_iter().any(AuthRules::has_expressions)
    }

    pub fn key(&self) -> CredentialKey {
        match self {
            CredentialValue::Basic(Basic { client_id, username, .. }) => {
                match (client_id, username) {
                    (Some(client_id), Some(username)) => CredentialKey::Both {
                        username: username.clone(),
                        client_id: client_id.clone(),
                    },
                    (Some(client_id), None) => CredentialKey::ClientId(client_id.clone()),
                    (None, username) => {
                        CredentialKey::Username(username.clone().unwrap_or_default())
                    }
                }
            }
            CredentialValue::Scram(scram) => {
                CredentialKey::Scram(scram.username.clone(), scram.hash.name().into())
            }
            CredentialValue::Certificate(certificate) if certificate.is_expression => {
                CredentialKey::CnExpression(certificate.cn.clone())
            }
            CredentialValue::Certificate(certificate) => CredentialKey::Cn(certificate.cn.clone()),
        }
    }
}

impl Credential {
    pub fn key(&self) -> CredentialKey {
        self.value.key()
    }

    pub fn tenant(&self) -> Option<&str> {
        self.tenancy.as_ref().map(|it| it.tenant.as_str())
    }

    pub(crate) fn client_id(&self) -> Option<&String> {
        match &self.value {
            CredentialValue::Basic(basic) => basic.client_id.as_ref(),
            CredentialValue::Scram(_) | CredentialValue::Certificate(_) => None,
        }
    }

    /// The regular expression for common names, if it has one.
    pub(crate) fn cn_expression(&self) -> Option<&str> {
        match &self.value {
            CredentialValue::Certificate(it) => it.is_expression.then_some(&it.cn),
            CredentialValue::Basic(_) | CredentialValue::Scram(_) => None,
        }
    }

    pub(crate) fn is_self_service(&self) -> bool {
        self.tenancy.as_ref().is_some_and(|it| it.is_self_service)
    }

    /// Whether only clients that name its tenant can use it. `tenants/logins.rs` has the reasons.
    pub fn needs_named_tenant(&self) -> bool {
        self.tenancy.as_ref().is_some_and(|it| it.is_self_service || it.is_name_taken)
    }

    /// Returns why the credential is invalid, or `None` if it is valid.
    pub fn invalid_reason(&self) -> Option<String> {
        if self.name.trim().is_empty() {
            return Some("name must not be empty".into());
        }
        if self.encode().len().saturating_sub(stored_bytes(self.value.rule_sets())) > ENTITY_BYTES {
            return Some(format!("the credential is larger than {ENTITY_BYTES} bytes"));
        }
        match &self.value {
            CredentialValue::Basic(basic) => {
                if basic.client_id.is_none() && basic.username.is_none() {
                    return Some("clientId or userName must be given".into());
                }
                basic.rules.unstorable_reason()
            }
            CredentialValue::Scram(scram) if scram.username.is_empty() => {
                Some("userName must be given".into())
            }
            CredentialValue::Scram(scram) => scram.rules.unstorable_reason(),
            CredentialValue::Certificate(certificate) => certificate.invalid_reason(),
        }
    }

    /// Whether connections that were authenticated with `old` may stay open. They may if only the
    /// rules and the name have changed.
    pub fn keeps_connections_of(&self, old: &Self) -> bool {
        let without_name_and_rules = |credential: &Self| {
            let mut copy = credential.clone();
            copy.name = String::new();
            match &mut copy.value {
                CredentialValue::Basic(basic) => basic.rules = AuthRules::default(),
                CredentialValue::Scram(scram) => scram.rules = AuthRules::default(),
                CredentialValue::Certificate(certificate) => certificate.rules.clear(),
            }
            copy
        };
        without_name_and_rules(self) == without_name_and_rules(old)
    }

    /// Returns the topic rules. For a certificate credential, they depend on `cn`, the common name
    /// of the client's certificate.
    pub fn rules(&self, cn: Option<&str>) -> AuthRules {
        match &self.value {
            CredentialValue::Basic(basic) => basic.rules.clone(),
            CredentialValue::Scram(scram) => scram.rules.clone(),
            CredentialValue::Certificate(certificate) => {
                certificate.rules_for(cn.unwrap_or_default())
            }
        }
    }

    /// The password hash of an `MQTT_BASIC` credential, if it has one.
    pub(crate) fn password_hash(&self) -> Option<&str> {
        match &self.value {
            CredentialValue::Basic(basic) => basic.password.as_deref(),
            CredentialValue::Scram(_) | CredentialValue::Certificate(_) => None,
        }
    }

    pub(crate) fn row(&self) -> Row {
        Row { value: Some(self.encode()), ..self.tombstone() }
    }

    pub(crate) fn tombstone(&self) -> Row {
        let (table, prefix) = match self.tenancy {
            Some(_) => (Table::Settings, TENANT_ROW_PREFIX),
            None => (Table::Credentials, ""),
        };
        Row { table, key: format!("{prefix}{}", self.id).into(), value: None }
    }

    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        decode(value, "credential")
    }
}

impl Certificate {
    pub fn invalid_reason(&self) -> Option<String> {
        if self.cn.is_empty() || self.cn.len() > RULE_BYTES {
            return Some(format!("certCnPattern must be 1 to {RULE_BYTES} bytes"));
        }
        if self.is_expression
            && let Err(error) = anchored_regex(&self.cn)
        {
            return Some(error);
        }
        if self.rules.len() > RULES_PER_LIST {
            return Some(format!("authRulesMapping has more than {RULES_PER_LIST} entries"));
        }
        let mut sets = self.rules.iter().map(|(_, rules)| rules);
        size_error(sets.clone()).or_else(|| sets.find_map(AuthRules::invalid_reason))
    }

    /// If no keyword matches, everything is denied. If there are no keywords, everything is
    /// allowed.
    fn rules_for(&self, cn: &str) -> AuthRules {
        let matching = self.rules.iter().filter(|(keyword, _)| cn.contains(keyword.as_str()));
        let longest = matching.max_by_key(|(keyword, _)| keyword.len());
        match longest {
            Some((_, rules)) => rules.clone(),
            None if self.rules.is_empty() => AuthRules::default(),
            // An empty list denies all topics.
            None => AuthRules { rules: Some(Vec::new()), ..AuthRules::default() },
        }
    }
}

impl AuthRules {
    /// Like [`Self::invalid_reason`], but the rules must also fit into a stored credential.
    pub fn unstorable_reason(&self) -> Option<String> {
        self.invalid_reason().or_else(|| size_error([self]))
    }
}

fn stored_bytes<'a>(sets: impl IntoIterator<Item = &'a AuthRules>) -> usize {
    sets.into_iter().map(|rules| encode(rules).len()).sum()
}

fn size_error<'a>(sets: impl IntoIterator<Item = &'a AuthRules>) -> Option<String> {
    let error = || format!("the rules are larger than {STORED_RULES_BYTES} bytes; use wildcards");
    (stored_bytes(sets) > STORED_RULES_BYTES).then(error)
}

/// Compiles a regular expression that has to match the whole text. Its size is limited.
pub(crate) fn anchored_regex(text: &str) -> Result<regex::Regex, String> {
    compile_anchored(text, false)
}

/// Like [`anchored_regex`], but for the list of blocked clients. A dot also matches a line break,
/// so that a client cannot evade a block by adding a line break to its name.
pub(crate) fn blocklist_regex(text: &str) -> Result<regex::Regex, String> {
    compile_anchored(text, true)
}

fn compile_anchored(text: &str, dot_matches_new_line: bool) -> Result<regex::Regex, String> {
    if text.len() > RULE_BYTES {
        return Err(format!("a regular expression is longer than {RULE_BYTES} bytes"));
    }
    let build = |text: &str| {
        regex::RegexBuilder::new(text)
            .dot_matches_new_line(dot_matches_new_line)
            .size_limit(EXPRESSIONS_BYTES)
            .dfa_size_limit(EXPRESSIONS_BYTES)
            // The anchors and the group that are added below need two more nesting levels.
            .nest_limit(EXPRESSION_NESTING + 2)
            .build()
            .map_err(|error| unsupported_expression(text, &error))
    };
    // Compile the text alone first, so that `a)|(b` cannot escape from the anchors.
    build(text)?;
    build(&format!("^(?:{text})$"))
}

impl ScramHash {
    /// The name of the hash function, as in TBMQ and RFC 7677.
    pub fn name(self) -> &'static str {
        match self {
            ScramHash::Sha256 => "SHA-256",
            ScramHash::Sha512 => "SHA-512",
        }
    }

    /// The value of the Authentication Method property in MQTT 5.
    pub fn method(self) -> &'static str {
        match self {
            ScramHash::Sha256 => "SCRAM-SHA-256",
            ScramHash::Sha512 => "SCRAM-SHA-512",
        }
    }

    pub fn from_method(method: &str) -> Option<Self> {
        [ScramHash::Sha256, ScramHash::Sha512].into_iter().find(|hash| hash.method() == method)
    }
}

/// The default name of a credential: `username@client_id`, or whichever of the two is given.
pub(crate) fn default_name(username: &Option<String>, client_id: &Option<String>) -> String {
    let names: Vec<&str> =
        [username, client_id].into_iter().flatten().map(String::as_str).collect();
    names.join("@")
}

/// Returns 128 random bits as hexadecimal digits.
pub(crate) fn new_id() -> Arc<str> {
    Arc::from(format!("{:032x}", u128::from_le_bytes(random::<16>())))
}

/// Returns random bytes from the operating system. Panics if they are unavailable, because there is
/// no secure fallback.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides random numbers");
    bytes
}

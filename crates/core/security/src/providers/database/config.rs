//! The provider's configuration. The settings are translated to the JSON that administrators can
//! store, so that one piece of code checks both.

use std::ops::RangeInclusive;
use std::time::Duration;

use hyper::Uri;
use serde::Deserialize;
use serde_json::{Map, Value};
use sluice_databases::{DatabaseConfig, Driver, TlsConfig, Verification};
use sluice_outbound::{OutboundTlsConfig, Pem};
use sluice_settings::{Reader, number};

use crate::passwords::hash_function::HashFunction;
use crate::passwords::imported_hashes::IMPORTED_HASH_ITERATIONS;
use crate::providers::stored_fields::public_pem;
use crate::rules::definition::parse_json;

/// Queries that wait for a connection to the database. Further clients are refused with 0x88.
const WAITING_QUERIES: usize = 16_384;
const SECTION: &str = "security.mqtt.database";
const DAY_MS: u64 = 86_400_000;

enum Format {
    Text,
    Secret,
    Flag,
    Json,
    Choice(&'static [&'static str]),
    Number(&'static str, RangeInclusive<u64>),
}

const HASHES: [&str; 8] = ["auto", "plain", "md5", "sha", "sha256", "sha512", "bcrypt", "pbkdf2"];
const MACS: [&str; 6] = ["md5", "sha", "sha224", "sha256", "sha384", "sha512"];
const ITERATIONS: RangeInclusive<u64> = 1..=IMPORTED_HASH_ITERATIONS as u64;

/// Each setting, and its field in JSON.
const FIELDS: [(&str, &str, Format); 28] = [
    ("url", "url", Format::Text),
    ("username", "username", Format::Text),
    ("password", "password", Format::Secret),
    ("tls", "tls", Format::Choice(&["off", "verify", "verify-ca", "unverified"])),
    ("tls-server-name", "tlsServerName", Format::Text),
    ("ca-file", "caCert", Format::Text),
    ("cert-file", "cert", Format::Text),
    ("key-file", "privateKey", Format::Text),
    ("convention", "convention", Format::Choice(&["emqx", "go-auth", "vernemq"])),
    ("login-query", "loginQuery", Format::Text),
    ("superuser-query", "superuserQuery", Format::Text),
    ("rules-query", "rulesQuery", Format::Text),
    ("superusers", "superusers", Format::Flag),
    ("hash", "hash", Format::Choice(&HASHES)),
    ("salt-position", "saltPosition", Format::Choice(&["prefix", "suffix", "disable"])),
    ("salt-encoding", "saltEncoding", Format::Choice(&["base64", "utf-8"])),
    ("pbkdf2-mac", "pbkdf2Mac", Format::Choice(&MACS)),
    ("pbkdf2-iterations", "pbkdf2Iterations", Format::Number("iterations", ITERATIONS)),
    ("no-match", "noMatch", Format::Choice(&["deny", "allow"])),
    ("rules-before", "rulesBefore", Format::Json),
    ("rules-after", "rulesAfter", Format::Json),
    ("mountpoint", "mountpoint", Format::Text),
    ("tenant-column", "tenantColumn", Format::Text),
    ("timeout-ms", "timeoutMs", Format::Number("ms", 10..=60_000)),
    ("pool-size", "poolSize", Format::Number("connections", 1..=256)),
    ("cache-ttl-ms", "cacheTtlMs", Format::Number("ms", 0..=DAY_MS)),
    ("recheck-interval-ms", "recheckIntervalMs", Format::Number("ms", 0..=DAY_MS)),
    ("recheck-rate", "recheckRate", Format::Number("clients per second", 1..=100_000)),
];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Config {
    url: String,
    username: String,
    password: String,
    tls: Tls,
    tls_server_name: Option<String>,
    ca_cert: Option<String>,
    cert: Option<String>,
    private_key: Option<String>,
    pub(super) convention: ConventionName,
    pub(super) login_query: Option<String>,
    pub(super) superuser_query: Option<String>,
    pub(super) rules_query: Option<String>,
    superusers: Option<bool>,
    pub(super) hash: HashName,
    pub(super) salt_position: SaltPosition,
    pub(super) salt_encoding: SaltEncoding,
    pbkdf2_mac: Option<HashFunction>,
    pbkdf2_iterations: Option<u32>,
    pub(super) no_match: NoMatch,
    pub(super) rules_before: Vec<Map<String, Value>>,
    pub(super) rules_after: Vec<Map<String, Value>>,
    pub(super) mountpoint: String,
    pub(super) tenant_column: Option<String>,
    timeout_ms: Option<u64>,
    pool_size: Option<usize>,
    pub(super) cache_ttl_ms: u64,
    recheck_interval_ms: Option<u64>,
    recheck_rate: Option<u32>,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Tls {
    #[default]
    Off,
    Verify,
    VerifyCa,
    Unverified,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ConventionName {
    #[default]
    Emqx,
    GoAuth,
    Vernemq,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum HashName {
    #[default]
    Auto,
    Plain,
    Md5,
    Sha,
    Sha256,
    Sha512,
    Bcrypt,
    Pbkdf2,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum SaltPosition {
    #[default]
    Prefix,
    Suffix,
    Disable,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum SaltEncoding {
    #[default]
    Base64,
    #[serde(rename = "utf-8")]
    Utf8,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum NoMatch {
    #[default]
    Deny,
    Allow,
}

/// Where a configuration comes from.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Source {
    /// Certificates and keys are the names of files.
    Settings,
    Stored {
        only_public_addresses: bool,
    },
}

pub(super) fn read_settings(r: &mut Reader<'_>) -> Value {
    let read = |(setting, field, format)| {
        let key = &format!("{SECTION}.{setting}");
        let value: Value = match format {
            Format::Text => r.text(key).into(),
            Format::Secret => r.secret(key).into(),
            Format::Flag => r.flag(key).into(),
            Format::Number(unit, range) => r.number(key, unit, range).into(),
            Format::Choice(names) => {
                r.choice(key, &names.iter().map(|name| (*name, *name)).collect::<Vec<_>>()).into()
            }
            Format::Json => r.read(key, "a JSON array", |text| match text {
                "" => Some(Value::Null),
                text => serde_json::from_str(text).ok().map(Value::Array),
            }),
        };
        (field, value)
    };
    FIELDS.into_iter().map(read).collect()
}

/// Splits an error that begins with a field into the field's setting and the reason.
pub(super) fn setting_of(error: &str) -> (String, &str) {
    let named = FIELDS.into_iter().find_map(|(setting, field, _)| {
        Some((format!("{SECTION}.{setting}"), error.strip_prefix(field)?.strip_prefix(": ")?))
    });
    named.unwrap_or_else(|| (SECTION.into(), error))
}

impl Config {
    /// A field that is null or empty has its default value.
    pub(super) fn parse(json: &Value) -> Result<Self, String> {
        let mut fields = json.as_object().ok_or("expected an object")?.clone();
        fields.retain(|_, value| !value.is_null() && *value != "");
        for (_, field, format) in FIELDS {
            if let (Format::Number(_, range), Some(value)) = (format, fields.get(field))
                && !value.as_u64().is_some_and(|number| range.contains(&number))
            {
                let (min, max) = range.into_inner();
                return Err(format!("{field}: expected a number from {min} to {max}"));
            }
        }
        parse_json(Value::Object(fields).to_string().as_bytes())
    }

    pub(super) fn has_superusers(&self) -> bool {
        self.superusers.unwrap_or(true)
    }

    pub(super) fn pbkdf2(&self) -> (HashFunction, u32) {
        (self.pbkdf2_mac.unwrap_or(HashFunction::Sha256), self.pbkdf2_iterations.unwrap_or(4096))
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.unwrap_or(5000))
    }

    pub(super) fn recheck_interval(&self) -> Duration {
        Duration::from_millis(self.recheck_interval_ms.unwrap_or(300_000))
    }

    pub(super) fn recheck_rate(&self) -> u32 {
        self.recheck_rate.unwrap_or(100)
    }

    /// Fails if a query is set although the convention has its own.
    pub(super) fn refuse_queries(&self) -> Result<(), String> {
        let queries = [
            ("loginQuery", &self.login_query),
            ("superuserQuery", &self.superuser_query),
            ("rulesQuery", &self.rules_query),
        ];
        match queries.into_iter().find(|(_, query)| query.is_some()) {
            Some((field, _)) => {
                Err(format!("{field}: remove it; the convention has fixed queries"))
            }
            None => Ok(()),
        }
    }

    pub(super) fn connection(&self, source: Source) -> Result<DatabaseConfig, String> {
        // Responses show the URL, and a parameter such as `sslmode` must not be ignored.
        if self.url.contains(['@', '?', '#']) {
            return Err("url: set the user name, the password and TLS outside the URL".into());
        }
        let (driver, host, port, database) = split_url(&self.url)
            .ok_or("url: expected postgres://HOST:PORT/DATABASE, or mysql:// or redis://")?;
        Ok(DatabaseConfig {
            driver,
            host,
            port,
            database,
            username: self.username.clone(),
            password: self.password.clone(),
            tls: self.tls(source)?,
            only_public_addresses: source == Source::Stored { only_public_addresses: true },
            pool_size: self.pool_size.unwrap_or(8),
            max_waiting: WAITING_QUERIES,
            timeout: self.timeout(),
        })
    }

    fn tls(&self, source: Source) -> Result<Option<TlsConfig>, String> {
        if self.cert.is_some() != self.private_key.is_some() {
            return Err("cert: set both the certificate and its key, or neither".into());
        }
        let verification = match self.tls {
            Tls::Off if self.ca_cert.is_none() && self.cert.is_none() => return Ok(None),
            Tls::Off => return Err("tls: certificates are set, but TLS is off".into()),
            Tls::Verify => Verification::Full,
            Tls::VerifyCa => Verification::Ca,
            Tls::Unverified => Verification::None,
        };
        if source != Source::Settings {
            public_pem(self.ca_cert.clone(), "caCert")?;
            public_pem(self.cert.clone(), "cert")?;
        }
        let pem = |text: &Option<String>| match source {
            Source::Settings => text.as_ref().map(|path| Pem::File(path.into())),
            Source::Stored { .. } => text.clone().map(Pem::Text),
        };
        let client_certificate = pem(&self.cert).zip(pem(&self.private_key));
        let certificates = OutboundTlsConfig { ca: pem(&self.ca_cert), client_certificate };
        Ok(Some(TlsConfig {
            certificates,
            verification,
            server_name: self.tls_server_name.clone(),
        }))
    }
}

/// Returns the driver, the host, the port and the name of the database.
fn split_url(url: &str) -> Option<(Driver, String, u16, String)> {
    let (scheme, rest) = url.split_once("://")?;
    let driver = match scheme {
        "postgres" | "postgresql" => Driver::Postgresql,
        "mysql" | "mariadb" => Driver::Mysql,
        "redis" => Driver::Redis,
        _ => return None,
    };
    let (server, database) = rest.split_once('/').unwrap_or((rest, ""));
    let parsed: Uri = server.parse().ok()?;
    let host = parsed.host().filter(|host| !host.is_empty() && !host.contains(','))?;
    let port = match server.strip_prefix(host)? {
        "" => driver.default_port(),
        port => number(port.strip_prefix(':')?, &(1..=u16::MAX))?,
    };
    Some((driver, host.trim_matches(['[', ']']).into(), port, database.into()))
}

//! The text of one setting, with its source and its default.

use std::fmt;
use std::path::PathBuf;

/// The values of keys with these endings are never shown. The URL, headers and body of an HTTP
/// request can all contain secrets.
const SECRET_SUFFIXES: [&str; 7] =
    ["password", "secret", "signing-key", "SigningKey", "url", "headers", "body"];

/// Returns the value, or `(secret)` if logs and errors must not contain it.
pub fn redact<'a>(key: &str, value: &'a str) -> &'a str {
    if is_secret(key, value) { "(secret)" } else { value }
}

pub(super) fn is_secret(key: &str, value: &str) -> bool {
    let is_switch = key.ends_with(".require-password");
    (!is_switch && SECRET_SUFFIXES.iter().any(|suffix| key.ends_with(suffix)))
        // Properties of Kafka clients, such as `sasl.password`.
        || (key.starts_with("queue.kafka.") && key.ends_with("config"))
        // `user:password@host`, with or without a scheme, given where an address is expected.
        || value.rsplit_once('@').is_some_and(|(before, _)| before.contains(':'))
        || is_content_of_file(key, value)
}

/// Whether a setting contains a key or a list of credentials, instead of the name of its file.
pub(super) fn is_content_of_file(key: &str, value: &str) -> bool {
    // The start of PEM, and the same in base64, as Kubernetes stores it.
    let is_pem = value.contains("-----BEGIN") || value.starts_with("LS0tLS1CRUdJTi");
    match key.ends_with("file") {
        true => is_pem || value.trim().contains('\n'),
        false => is_pem && key.ends_with("certs"),
    }
}

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    File(PathBuf),
    /// The names of the environment variables, separated by commas.
    Env(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::File(path) => write!(f, "{}", path.display()),
            Origin::Env(names) => write!(f, "environment variable {names}"),
        }
    }
}

/// One setting, before it is parsed into a typed value.
pub struct Setting {
    pub text: String,
    pub origin: Origin,
    pub default: String,
}

impl Setting {
    /// The value as errors show it, with its origin.
    pub(super) fn describe(&self, key: &str) -> String {
        format!("{key} = {:?} (from {})", redact(key, &self.text), self.origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SEC-1.
    #[test]
    fn settings_that_can_contain_credentials_are_redacted() {
        for key in [
            "queue.kafka.admin.config",
            "queue.kafka.default.consumer.config",
            "queue.kafka.msg-all.additional-consumer-config",
            "queue.kafka.state.additional-producer-config",
            "security.mqtt.http.headers",
            "security.mqtt.http.url",
            "security.mqtt.jwt.jwks-headers",
            "security.mqtt.jwt.jwks-url",
        ] {
            assert_eq!(redact(key, "value"), "(secret)", "{key}");
        }
        assert_eq!(redact("security.mqtt.basic.require-password", "true"), "true");
        assert_eq!(redact("redis.cluster.nodes", "redis://user:password@host:6379"), "(secret)");
        assert_eq!(redact("redis.cluster.nodes", "host:6379"), "host:6379");
        assert_eq!(redact("mqtt.rate-limits.total.config", "10:1"), "10:1");
    }
}

//! The text of one setting, with its source and its default.

use std::fmt;
use std::path::PathBuf;

/// Keys whose values are never shown, in addition to those that end with `password` or `secret`.
const SECRETS: &[&str] = &[
    "queue.kafka.admin.config",
    "queue.kafka.default.config",
    "queue.kafka.default.consumer.config",
    "queue.kafka.default.producer.config",
    "security.jwt.signing-key",
    "security.jwt.tokenSigningKey",
    "security.mqtt.http.body",
    "security.mqtt.http.headers",
];

/// Returns the value, or `(secret)` if logs and errors must not contain it.
pub fn redact<'a>(key: &str, value: &'a str) -> &'a str {
    let is_secret = key.ends_with("password") || key.ends_with("secret") || SECRETS.contains(&key);
    if is_secret { "(secret)" } else { value }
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

/// The text of one setting.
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

//! References to secrets, and which values count as secret.

use std::env::{self, VarError};
use std::path::Path;

use serde_json::Value;

use super::yaml::{descendants, keys_of};

/// Any other header can contain a key, whatever its name.
const PUBLIC_HEADERS: [&str; 3] = ["accept", "content-type", "user-agent"];
/// The names of Kafka's properties are fixed. Those with a secret contain one of these words.
const KAFKA_SECRETS: [&str; 6] = ["jaas", "key", "oauthbearer", "password", "secret", "username"];
const PUBLIC_CREDENTIALS: [&str; 6] =
    ["type", "username", "caCert", "caCertFileName", "cert", "certFileName"];

/// `{fromEnv: NAME}` or `{fromFile: PATH}`.
pub(super) enum Reference<'a> {
    Variable(&'a str),
    File(&'a str),
}

impl<'a> Reference<'a> {
    pub(super) fn of(value: &'a Value) -> Option<Self> {
        let (key, name) = value.as_object().filter(|it| it.len() == 1)?.iter().next()?;
        match key.as_str() {
            "fromEnv" => name.as_str().map(Self::Variable),
            "fromFile" => name.as_str().map(Self::File),
            _ => None,
        }
    }

    pub(super) fn name(&self) -> &'a str {
        let (Self::Variable(name) | Self::File(name)) = self;
        name
    }

    /// Returns `None` if the variable is not set. A path is relative to `folder`.
    pub(super) fn read(&self, folder: &Path) -> Result<Option<String>, String> {
        let text = match *self {
            Self::Variable(name) => match env::var(name) {
                Ok(text) => text,
                Err(VarError::NotPresent) => return Ok(None),
                Err(VarError::NotUnicode(_)) => return Err(format!("{name} is not valid UTF-8")),
            },
            Self::File(path) => {
                let text = sluice_user_files::read_text(folder.join(path));
                let text = text.map_err(|error| format!("{path}: {error}"))?;
                // A password has no line end, but a PEM file keeps its last one.
                let line = text.trim_end_matches('\n');
                if line.contains('\n') { text } else { line.to_owned() }
            }
        };
        // CI systems turn a missing secret into an empty variable, which would remove a password.
        if text.is_empty() { Err(format!("{} is empty", self.name())) } else { Ok(Some(text)) }
    }
}

/// The pointers to the values of an object that can contain a secret. Null stands for a secret that
/// the broker hides.
pub(super) fn pointers(object: &Value) -> Vec<String> {
    let is_secret = |(pointer, value): &(String, &Value)| {
        let keys = keys_of(pointer);
        let text = value.as_str().filter(|text| !text.is_empty());
        match Vec::from_iter(keys.iter().map(String::as_str))[..] {
            ["password"] => true,
            ["configuration", "clientConfiguration", ref setting @ ..] => match setting {
                [_, _] if value.is_null() => true,
                ["restEndpointUrl"] => text.is_some_and(has_more_than_server),
                ["body" | "receiveBody"] => text.is_some(),
                ["headers" | "kafkaHeaders", name] => {
                    text.is_some() && !PUBLIC_HEADERS.contains(&&*name.to_ascii_lowercase())
                }
                ["otherProperties", name] => {
                    text.is_some() && KAFKA_SECRETS.iter().any(|word| name.contains(word))
                }
                ["credentials", name] => text.is_some() && !PUBLIC_CREDENTIALS.contains(name),
                _ => false,
            },
            _ => false,
        }
    };
    descendants(object).into_iter().filter(is_secret).map(|(pointer, _)| pointer).collect()
}

/// Whether a URL has a user, a path or a query.
fn has_more_than_server(url: &str) -> bool {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.trim_end_matches('/').contains(['@', '/', '?', '#'])
}

/// For example `CREDENTIAL_ACME__PUMP_1_PASSWORD`. It depends only on the object's own names, so that
/// a later export never gives one object the variable of another.
pub(super) fn variable_name(noun: &str, names: &[&str], pointer: &str) -> String {
    let upper = |text: &str| {
        let convert = |char: char| if char.is_ascii_alphanumeric() { char } else { '_' };
        String::from_iter(text.chars().take(64).map(convert)).to_ascii_uppercase()
    };
    let is_word = |word: &str| {
        !word.is_empty() && word.chars().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit())
    };
    let mut object = Vec::from_iter(names.iter().map(|name| upper(name))).join("__");
    if !names.iter().all(|name| name.len() <= 64 && name.split('-').all(is_word)) {
        // FNV-1a tells `a_b` from `A-b`.
        let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        object = format!("{object}_{:08X}", names.join("\0").bytes().fold(0x811c_9dc5, step));
    }
    format!("{}_{object}_{}", upper(noun), upper(&keys_of(pointer).pop().unwrap_or_default()))
}

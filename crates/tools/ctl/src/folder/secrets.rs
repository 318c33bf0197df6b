//! References to secrets, and which values count as secret.

use std::env::{self, VarError};
use std::path::Path;

use serde_json::Value;

use super::yaml::{descendants, keys_of};

/// A header or Kafka property is secret if its name contains one of these. The broker hides only
/// some of them from administrators.
const SECRET_WORDS: [&str; 10] =
    ["auth", "cookie", "credential", "jaas", "key", "pass", "pwd", "secret", "sig", "token"];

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

/// The pointers to the secrets of an object. Null stands for a secret that the broker hides.
pub(super) fn pointers(object: &Value) -> Vec<String> {
    let is_secret = |(pointer, value): &(String, &Value)| {
        let keys = keys_of(pointer);
        match Vec::from_iter(keys.iter().map(String::as_str))[..] {
            ["password"] => true,
            ["configuration", "clientConfiguration", "restEndpointUrl"] => {
                let url = value.as_str().unwrap_or_default();
                let server = url.split('/').nth(2).unwrap_or_default();
                let query = url.split_once('?').map_or("", |(_, query)| query);
                let mut names = query.split('&').filter_map(|pair| pair.split('=').next());
                server.contains('@') || names.any(|name| name == "code" || has_secret_word(name))
            }
            ["configuration", "clientConfiguration", _, name] => {
                value.is_null() || (value.is_string() && has_secret_word(name))
            }
            _ => false,
        }
    };
    descendants(object).into_iter().filter(is_secret).map(|(pointer, _)| pointer).collect()
}

fn has_secret_word(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| name.contains(word))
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

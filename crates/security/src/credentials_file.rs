//! Reads the credentials file.

use std::path::Path;

use serde::Deserialize;
use sluice_limits::ENTITY_BYTES;

use super::credential::{Basic, ClientType, CredentialValue, Scram, ScramHash, default_name};
use super::management::CredentialDraft;
use super::rules::AuthRules;

/// Larger files are rejected, because storing their credentials would delay startup too much.
const MAX_FILE_BYTES: u64 = 1024 * ENTITY_BYTES as u64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CredentialsFile {
    credentials: Vec<FileEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct FileEntry {
    name: Option<String>,
    #[serde(default)]
    client_type: ClientType,
    #[serde(default)]
    credentials_type: CredentialsType,
    client_id: Option<String>,
    user_name: Option<String>,
    password: Option<String>,
    #[serde(default)]
    auth_rules: AuthRules,
}

#[derive(Clone, Copy, Default, Deserialize)]
enum CredentialsType {
    #[default]
    #[serde(rename = "MQTT_BASIC")]
    Basic,
    #[serde(rename = "SCRAM_SHA_256")]
    Scram256,
    #[serde(rename = "SCRAM_SHA_512")]
    Scram512,
}

pub(super) fn read(path: &Path) -> Result<Vec<CredentialDraft>, String> {
    let size = std::fs::metadata(path).map_err(|error| error.to_string())?.len();
    if size > MAX_FILE_BYTES {
        return Err(format!("the file is larger than {MAX_FILE_BYTES} bytes"));
    }
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    let file: CredentialsFile =
        serde_yaml_ng::from_str(&text).map_err(|error| error.to_string())?;
    Ok(file.credentials.into_iter().map(FileEntry::draft).collect())
}

impl FileEntry {
    fn name(&self) -> String {
        self.name.clone().unwrap_or_else(|| default_name(&self.user_name, &self.client_id))
    }

    fn draft(self) -> CredentialDraft {
        let name = self.name();
        let (value, password) = match self.credentials_type.scram_hash() {
            Some(hash) => {
                let username = self.user_name.unwrap_or_default();
                (CredentialValue::Scram(Scram::new(username, hash, self.auth_rules)), self.password)
            }
            None => {
                // A missing password becomes an empty one, which removes the stored password.
                let basic = Basic::new(self.client_id, self.user_name, self.auth_rules);
                (CredentialValue::Basic(basic), Some(self.password.unwrap_or_default()))
            }
        };
        CredentialDraft { id: None, name, client_type: self.client_type, value, password }
    }
}

impl CredentialsType {
    fn scram_hash(self) -> Option<ScramHash> {
        match self {
            CredentialsType::Basic => None,
            CredentialsType::Scram256 => Some(ScramHash::Sha256),
            CredentialsType::Scram512 => Some(ScramHash::Sha512),
        }
    }
}

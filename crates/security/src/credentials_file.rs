//! Imports credentials from a YAML file at every startup. An entry replaces the existing credential
//! for the same client. All other credentials remain.

use std::path::Path;

use serde::Deserialize;
use sluice_limits::ENTITY_BYTES;

use super::credential::{
    Basic, ClientType, Credential, CredentialValue, Scram, ScramHash, default_name,
};
use super::management::CredentialDraft;
use super::rules::AuthRules;
use super::{Security, SecurityError};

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

impl Security {
    pub(super) async fn load_credentials_file(&self) -> Result<(), SecurityError> {
        let Some(path) = &self.config.credentials_file else { return Ok(()) };
        let file_error = |error: String| SecurityError(format!("{}: {error}", path.display()));
        let entries = read(path).map_err(&file_error)?;
        let _guard = self.writes.lock().await;
        let count = entries.len();
        let mut unchanged = 0;
        for (index, entry) in entries.into_iter().enumerate() {
            let mut draft = entry.draft();
            let old = self.credentials.find(&draft.value.key());
            if let Some(old) = &old
                && self.has_same_password(&draft, old).await
            {
                if has_same_settings(&draft, old) {
                    unchanged += 1;
                    continue;
                }
                // Keep the stored hash. A new one would have another salt, which counts as a
                // password change and disconnects the credential's clients on all nodes.
                draft.password = None;
            }
            let stored = self.put_draft(None, draft, old).await;
            stored.map_err(|error| file_error(format!("entry {}: {error}", index + 1)))?;
        }
        tracing::info!(credentials = count, unchanged, "loaded the credentials file");
        Ok(())
    }

    /// Whether the file's entry has the password of the stored credential.
    async fn has_same_password(&self, draft: &CredentialDraft, old: &Credential) -> bool {
        let password = draft.password.as_deref().unwrap_or_default();
        match &old.value {
            CredentialValue::Basic(basic) => {
                let Some(hash) = &basic.password else { return password.is_empty() };
                self.pool.verify(None, hash, password.as_bytes()).await.unwrap_or(false)
            }
            CredentialValue::Scram(scram) => {
                let scram = scram.clone();
                let password = password.to_owned();
                let check = move || scram.matches_password(&password);
                self.pool.run(None, check).await.unwrap_or(false)
            }
            CredentialValue::Certificate(_) => false,
        }
    }
}

/// Whether the file's entry has the name, client type and rules of the stored credential.
fn has_same_settings(draft: &CredentialDraft, old: &Credential) -> bool {
    let has_same_rules = match (&draft.value, &old.value) {
        (CredentialValue::Basic(new), CredentialValue::Basic(basic)) => new.rules == basic.rules,
        (CredentialValue::Scram(new), CredentialValue::Scram(scram)) => new.rules == scram.rules,
        _ => false,
    };
    has_same_rules && old.client_type == draft.client_type && old.name == draft.name.trim()
}

fn read(path: &Path) -> Result<Vec<FileEntry>, String> {
    let size = std::fs::metadata(path).map_err(|error| error.to_string())?.len();
    if size > MAX_FILE_BYTES {
        return Err(format!("the file is larger than {MAX_FILE_BYTES} bytes"));
    }
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    let file: CredentialsFile =
        serde_yaml_ng::from_str(&text).map_err(|error| error.to_string())?;
    Ok(file.credentials)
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

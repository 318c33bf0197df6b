//! Imports credentials from a YAML file at every startup. An entry replaces the existing credential
//! for the same client. All other credentials remain.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use serde::Deserialize;
use sluice_limits::ENTITY_BYTES;
use sluice_settings::{parse_yaml, read_text};

use super::credential::{
    Basic, ClientType, Credential, CredentialKey, CredentialValue, Scram, ScramHash, default_name,
    new_id,
};
use super::definition::{Field, Object, RulesDefinition};
use super::management::{CredentialDraft, check_password_length};
use super::open_access::OpenAccess;
use super::{Config, Security, SecurityError};

/// Larger files are rejected, because storing their credentials would delay startup too much.
const MAX_FILE_BYTES: u64 = 1024 * ENTITY_BYTES as u64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CredentialsFile {
    credentials: Vec<Object<FileEntry>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct FileEntry {
    name: Option<String>,
    client_type: ClientType,
    credentials_type: CredentialsType,
    client_id: Field<String>,
    user_name: Field<String>,
    password: Field<String>,
    auth_rules: Field<RulesDefinition>,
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
        for (index, mut draft) in entries.into_iter().enumerate() {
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

/// Checks the configured file, if there is one, without storing anything. Returns descriptions of
/// the open access in it.
pub fn check_credentials_file(config: &Config) -> Result<Vec<String>, String> {
    let Some(path) = &config.credentials_file else { return Ok(Vec::new()) };
    let drafts = read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let summary = |open: OpenAccess| {
        open.summary(drafts.iter().filter(|draft| has(draft, open)).map(|draft| &*draft.name))
    };
    Ok(config.possible_open_access().filter_map(summary).collect())
}

/// Reads the file, and checks everything except conflicts with stored credentials. The drafts have
/// distinct names and keys: of several entries for one client, the last one counts. Each draft has
/// a password, which is empty if the credential requires none. This function blocks.
pub(super) fn read(path: &Path) -> Result<Vec<CredentialDraft>, String> {
    let size = std::fs::metadata(path).map_err(|error| error.to_string())?.len();
    if size > MAX_FILE_BYTES {
        return Err(format!("the file is larger than {MAX_FILE_BYTES} bytes"));
    }
    let Object(CredentialsFile { credentials }) = parse_yaml(&read_text(path)?)?;
    let mut drafts = Drafts::default();
    for (number, Object(entry)) in (1..).zip(credentials) {
        let added = entry.draft().and_then(|draft| drafts.add(draft));
        added.map_err(|error| format!("entry {number}: {error}"))?;
    }
    Ok(drafts.list)
}

fn has(draft: &CredentialDraft, open: OpenAccess) -> bool {
    open.applies_to(&draft.value, draft.password.as_deref())
}

#[derive(Default)]
struct Drafts {
    list: Vec<CredentialDraft>,
    position_by_key: HashMap<CredentialKey, usize>,
    names: HashSet<String>,
}

impl Drafts {
    fn add(&mut self, draft: CredentialDraft) -> Result<(), String> {
        let name = draft.name.clone();
        let position = *self.position_by_key.entry(draft.value.key()).or_insert(self.list.len());
        if let Some(earlier) = self.list.get_mut(position) {
            let is_new = |open: &OpenAccess| has(&draft, *open) && !has(earlier, *open);
            if let Some(open) = OpenAccess::ALL.into_iter().find(is_new) {
                return Err(format!(
                    "an earlier entry has the same userName and clientId, and this one would let \
                     the client {}; merge the two",
                    open.text()
                ));
            }
            self.names.remove(&earlier.name);
            *earlier = draft;
        } else {
            self.list.push(draft);
        }
        match self.names.replace(name) {
            Some(name) => Err(format!("an earlier entry also has the name {name:?}")),
            None => Ok(()),
        }
    }
}

impl FileEntry {
    fn draft(self) -> Result<CredentialDraft, String> {
        let hint = |error| format!("{error}; quote a value that starts with `#`, `!` or `&`");
        let client_id = self.client_id.not_empty("clientId").map_err(hint)?;
        let username = self.user_name.not_empty("userName").map_err(hint)?;
        let password = self.password.not_empty("password").map_err(hint)?;
        let rules =
            self.auth_rules.not_null("authRules")?.map(|rules| rules.into_rules("authRules"));
        let rules = rules.transpose().map_err(hint)?.unwrap_or_default();
        if client_id.is_none() && username.is_none() {
            return Err("clientId or userName must be given".into());
        }
        if let Some(password) = &password {
            check_password_length(password).map_err(|error| error.to_string())?;
        }
        let name = self.name.unwrap_or_else(|| default_name(&username, &client_id));
        let value = match self.credentials_type.scram_hash() {
            Some(_) if client_id.is_some() => return Err("SCRAM cannot check a clientId".into()),
            Some(_) if password.is_none() => return Err("password is required".into()),
            Some(hash) => {
                CredentialValue::Scram(Scram::new(username.unwrap_or_default(), hash, rules))
            }
            None => CredentialValue::Basic(Basic::new(client_id, username, rules)),
        };
        let (name, client_type) = (name.trim().to_owned(), self.client_type);
        let credential = Credential { id: new_id(), name, created_ms: 0, client_type, value };
        if let Some(reason) = credential.invalid_reason() {
            return Err(reason);
        }
        let Credential { name, value, .. } = credential;
        // An omitted password becomes an empty one, which removes the stored password.
        let password = Some(password.unwrap_or_default());
        Ok(CredentialDraft { id: None, name, client_type, value, password })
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

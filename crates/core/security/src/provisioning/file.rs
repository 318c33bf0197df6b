//! Reads and validates the credentials file.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use serde::Deserialize;
use sluice_mqtt::mount::TenantName;
use sluice_settings::{deserialize_yaml, replace_references};
use sluice_user_files::read_text;

use super::open_access::OpenAccess;
use super::{CredentialDraft, check_new_password};
use crate::config::Config;
use crate::credentials::credential::{
    Basic, ClientType, Credential, CredentialKey, CredentialValue, ENTITY_BYTES, Scram, ScramHash,
    Tenancy, default_name, new_id,
};
use crate::rules::definition::{Field, Object, RulesDefinition};

/// Larger files are rejected, because storing their credentials would delay startup too much.
const MAX_FILE_BYTES: u64 = 1024 * ENTITY_BYTES as u64;

/// The fields without which an entry allows more, in lower case.
const RESTRICTIONS: [&str; 7] =
    ["authrules", "clientid", "operation", "password", "realm", "tenant", "username"];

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
    realm: Field<String>,
    tenant: Field<String>,
    client_id: Field<String>,
    user_name: Field<String>,
    password: Field<String>,
    has_password: Option<bool>,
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

/// Checks the configured file, if there is one, without storing anything. Returns descriptions of
/// the open access in it.
pub fn check_credentials_file(config: &Config) -> Result<Vec<String>, String> {
    let Some(path) = &config.credentials_file else { return Ok(Vec::new()) };
    let drafts = read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    if let Some(draft) = drafts.iter().find(|draft| draft.password.is_none()) {
        return Err(format!("{}: {}", path.display(), no_password(draft)));
    }
    let summary = |open: OpenAccess| {
        open.summary(drafts.iter().filter(|draft| has(draft, open)).map(|draft| &*draft.name))
    };
    Ok(config.possible_open_access().filter_map(summary).collect())
}

/// Reads the file, and checks everything except conflicts with stored credentials. The drafts have
/// distinct names and keys: of several entries for one client, the last one counts. The password is
/// empty if the entry asks for none, and `None` if it is left out. This function blocks.
pub(crate) fn read(path: &Path) -> Result<Vec<CredentialDraft>, String> {
    let size = std::fs::metadata(path).map_err(|error| error.to_string())?.len();
    if size > MAX_FILE_BYTES {
        return Err(format!("the file is larger than {MAX_FILE_BYTES} bytes"));
    }
    let yaml = read_text(path).map_err(|error| error.to_string())?;
    let Object(CredentialsFile { credentials }) = deserialize_yaml(&yaml)?;
    let mut drafts = Drafts::default();
    for (number, Object(entry)) in (1..).zip(credentials) {
        let added = entry.draft(&yaml).and_then(|draft| drafts.add(draft));
        added.map_err(|error| format!("entry {number}: {error}"))?;
    }
    Ok(drafts.list)
}

pub(super) fn no_password(draft: &CredentialDraft) -> String {
    format!(
        "entry {:?}: add a password, or `hasPassword: false` to accept any password",
        draft.name
    )
}

fn has(draft: &CredentialDraft, open: OpenAccess) -> bool {
    let mut value = draft.value.clone();
    value.deny_the_rest(None);
    open.applies_to(&value, draft.password.as_deref())
}

#[derive(Default)]
struct Drafts {
    list: Vec<CredentialDraft>,
    /// By tenant, realm and key.
    position_by_key: HashMap<(Option<String>, Option<String>, CredentialKey), usize>,
    names: HashSet<(Option<String>, String)>,
}

impl Drafts {
    fn add(&mut self, draft: CredentialDraft) -> Result<(), String> {
        let name = draft.name.clone();
        let tenant = draft.tenant().map(str::to_owned);
        let key = (tenant.clone(), draft.realm.clone(), draft.value.key());
        let position = *self.position_by_key.entry(key).or_insert(self.list.len());
        if let Some(earlier) = self.list.get_mut(position) {
            let is_new = |open: &OpenAccess| has(&draft, *open) && !has(earlier, *open);
            if let Some(open) = OpenAccess::ALL.into_iter().find(is_new) {
                return Err(format!(
                    "an earlier entry has the same userName and clientId, and this one would let \
                     the client {}; merge the two",
                    open.text()
                ));
            }
            self.names.remove(&(tenant.clone(), earlier.name.clone()));
            *earlier = draft;
        } else {
            self.list.push(draft);
        }
        match self.names.replace((tenant, name)) {
            Some((_, name)) => Err(format!("an earlier entry also has the name {name:?}")),
            None => Ok(()),
        }
    }
}

impl FileEntry {
    fn draft(self, yaml: &str) -> Result<CredentialDraft, String> {
        let hint = |error| format!("{error}; quote a value that starts with `#`, `!` or `&`");
        let realm =
            self.realm.not_empty("realm").map_err(hint)?.map(|realm| realm.trim().to_owned());
        let tenant = self.tenant.not_empty("tenant").map_err(hint)?;
        tenant.as_deref().map(TenantName::new).transpose().map_err(|error| error.to_string())?;
        let tenancy = tenant.map(Tenancy::by_operator);
        let client_id = self.client_id.not_empty("clientId").map_err(hint)?;
        let username = self.user_name.not_empty("userName").map_err(hint)?;
        let password = self.password.not_empty("password").map_err(hint)?;
        let password = password.map(replace_references).transpose();
        let password = password.map_err(|error| format!("password: {error}"))?;
        if self.has_password.is_some_and(|has_password| has_password != password.is_some()) {
            return Err("hasPassword contradicts password".into());
        }
        let rules =
            self.auth_rules.not_null("authRules")?.map(|rules| rules.into_rules("authRules"));
        let rules = rules.transpose().map_err(hint)?.unwrap_or_default();
        for text in
            [&self.name, &realm, &client_id, &username].into_iter().flatten().chain(rules.texts())
        {
            check_no_field_in(text, yaml)?;
        }
        if client_id.is_none() && username.is_none() {
            return Err("clientId or userName must be given".into());
        }
        if let Some(password) = &password {
            check_new_password(password).map_err(|error| error.to_string())?;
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
        let realm = realm.unwrap_or_default();
        let credential =
            Credential { id: new_id(), name, created_ms: 0, client_type, realm, tenancy, value };
        if let Some(reason) = credential.invalid_reason() {
            return Err(reason);
        }
        let Credential { name, realm, tenancy, value, .. } = credential;
        // An empty password removes the stored one.
        let password = password.or(self.has_password.map(|_| String::new()));
        Ok(CredentialDraft {
            id: None,
            name,
            client_type,
            realm: Some(realm),
            tenancy,
            value,
            password,
        })
    }
}

/// YAML appends a line such as `password:s3cret` to the unquoted value before it, if the line is
/// indented too far. A missing comma between braces has the same effect.
fn check_no_field_in(value: &str, yaml: &str) -> Result<(), String> {
    let is_quoted = |quote| yaml.contains(&format!("{quote}{value}{quote}"));
    let before_separators = value.rsplit([':', '=']).skip(1);
    let mut names = before_separators.filter_map(|text| text.split_whitespace().skip(1).last());
    match names.find(|name| RESTRICTIONS.contains(&name.to_ascii_lowercase().as_str())) {
        Some(name) if !is_quoted('"') && !is_quoted('\'') => Err(format!(
            "{name} has become part of the value before it; correct its indentation and write \
             `{name}: ` with a space, or quote the whole value"
        )),
        Some(_) | None => Ok(()),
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

//! Reads the lines of `mosquitto.conf`, and of the files that it includes.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::paths::PathFinder;
use crate::{ImportError, read_text};

/// The boolean settings that affect the import. Mosquitto reads only the first word of their value,
/// so a comment can follow it.
const BOOLEANS: [&str; 28] = [
    "allow_anonymous",
    "allow_duplicate_messages",
    "allow_zero_length_clientid",
    "bridge_attempt_unsubscribe",
    "bridge_insecure",
    "bridge_outgoing_retain",
    "bridge_require_ocsp",
    "bridge_tls_use_os_certs",
    "check_retain_source",
    "cleansession",
    "disable_client_cert_date_checks",
    "enable_control_api",
    "listener_allow_anonymous",
    "local_cleansession",
    "notifications",
    "notifications_local_only",
    "per_listener_settings",
    "persistence",
    "proxy_protocol_v2_require_tls",
    "queue_qos0_messages",
    "require_certificate",
    "retain_available",
    "round_robin",
    "try_private",
    "upgrade_outgoing_qos",
    "use_identity_as_username",
    "use_subject_as_username",
    "use_username_as_clientid",
];
/// Mosquitto also reads only the first word of these settings, and of all limits (`max_…`).
const SINGLE_WORDS: [&str; 17] = [
    "bind_interface",
    "bridge_protocol_version",
    "connection",
    "global_max_clients",
    "global_max_connections",
    "keepalive_interval",
    "message_size_limit",
    "persistent_client_expiration",
    "plugin_use",
    "port",
    "protocol",
    "socket_domain",
    "start_type",
    "sys_interval",
    "tls_keyform",
    "tls_version",
    "websockets_origin",
];
/// The settings that name a file or a folder, apart from the database.
const PATHS: [&str; 13] = [
    "acl_file",
    "bridge_cafile",
    "bridge_capath",
    "bridge_certfile",
    "bridge_keyfile",
    "cafile",
    "capath",
    "certfile",
    "crlfile",
    "include_dir",
    "keyfile",
    "password_file",
    "psk_file",
];
/// The same for plugins: how the names of such options end.
const PLUGIN_PATHS: [&str; 8] = [
    "_acl_file",
    "_acl_path",
    "_config_file",
    "_password_file",
    "_password_path",
    "_sslcert",
    "_sslkey",
    "_sslrootcert",
];
/// Old names of settings, and their current names.
const ALIASES: [(&str, &str); 5] = [
    ("clientid", "remote_clientid"),
    ("maximum_qos", "max_qos"),
    ("password", "remote_password"),
    ("retained_persistence", "persistence"),
    ("username", "remote_username"),
];

/// If one of these settings were overlooked, clients would get more access than they had.
const ACCESS_SETTINGS: [&str; 6] = [
    "acl_file",
    "auth_opt_files_acl_path",
    "auth_opt_mysql_aclquery",
    "auth_opt_pg_aclquery",
    "password_file",
    "require_certificate",
];
/// The number of edits up to which an unknown name counts as a typing mistake.
const TYPO_DISTANCE: usize = 2;

/// A line with a setting. The value is empty if there is none.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ConfigLine {
    pub(super) path: PathBuf,
    pub(super) line: usize,
    pub(super) key: String,
    pub(super) value: String,
    /// The number of the last `listener` before this line in the same file. 0: the default listener.
    pub(super) listener: usize,
}

/// All settings, in order.
#[derive(Debug)]
pub(super) struct MosquittoConfig {
    pub(super) settings: Vec<ConfigLine>,
}

impl MosquittoConfig {
    pub(super) fn read(path: &Path, paths: &mut PathFinder) -> Result<Self, ImportError> {
        let mut settings = Vec::new();
        for setting in read_file(path, paths)? {
            if setting.key != "include_dir" {
                settings.push(setting);
                continue;
            }
            for file in included_files(Path::new(&setting.value))? {
                // Mosquitto ignores `include_dir` in an included file.
                let found = read_file(&file, paths)?;
                settings.extend(found.into_iter().filter(|line| line.key != "include_dir"));
            }
        }
        Ok(Self::new(settings))
    }

    fn new(mut settings: Vec<ConfigLine>) -> Self {
        let mut listeners = 0;
        let mut listener_by_file = HashMap::new();
        for setting in &mut settings {
            if setting.key == "listener" {
                listeners += 1;
                listener_by_file.insert(setting.path.clone(), listeners);
            }
            setting.listener = listener_by_file.get(&setting.path).copied().unwrap_or(0);
        }
        Self { settings }
    }

    #[cfg(test)]
    pub(super) fn from_text(text: &str) -> Self {
        Self::new(parse("conf".as_ref(), text).expect("the text is valid"))
    }

    pub(super) fn configures_default_listener(&self) -> bool {
        self.last("port").or(self.last("bind_address")).is_some()
    }

    /// Without any listener, Mosquitto accepts local clients, by default also anonymous ones.
    pub(super) fn is_local_only(&self) -> bool {
        !self.configures_default_listener() && self.last("listener").is_none()
    }

    /// Like [`Self::last`], among the settings of the same listener as `line`.
    pub(super) fn on_listener(&self, line: &ConfigLine, key: &str) -> Option<&str> {
        let is_it = |other: &&ConfigLine| other.listener == line.listener && other.key == key;
        self.settings.iter().rfind(is_it).map(|found| found.value.as_str())
    }

    /// Returns a single-valued setting. If it is repeated, the last occurrence wins.
    pub(super) fn last(&self, key: &str) -> Option<&str> {
        self.settings.iter().rev().find(|line| line.key == key).map(|line| line.value.as_str())
    }
}

fn read_file(path: &Path, paths: &mut PathFinder) -> Result<Vec<ConfigLine>, ImportError> {
    let mut settings = parse(path, &read_text(path)?)?;
    for line in settings.iter_mut().filter(|line| line.names_a_file()) {
        let found = if line.key == "include_dir" {
            let is_used = |path: &Path| !included_files(path).is_ok_and(|files| files.is_empty());
            paths.find_folder(&line.value, is_used)
        } else if line.key.ends_with("capath") {
            paths.find_folder(&line.value, has_certificates)
        } else {
            paths.find(&line.value)
        };
        line.value = found.map_err(|problem| line.error(&problem))?.display().to_string();
    }
    Ok(settings)
}

/// OpenSSL reads only the certificates that are named `HASH.NUMBER`.
fn has_certificates(folder: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(folder) else { return true };
    entries.flatten().any(|entry| entry.path().extension().is_some_and(|end| end == "0"))
}

fn parse(path: &Path, text: &str) -> Result<Vec<ConfigLine>, ImportError> {
    let mut settings = Vec::new();
    for (line, text) in (1..).zip(text.lines().map(str::trim)) {
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        let (key, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let key = ALIASES.iter().find(|(old, _)| *old == key).map_or(key, |(_, current)| current);
        let word = rest.split_whitespace().next().unwrap_or_default();
        if let Some(problem) = access_mistake(key, word) {
            return Err(ImportError::Line { path: path.into(), line, problem });
        }
        let value = match (BOOLEANS.contains(&key), word) {
            (true, "true" | "1") => "true",
            (true, "false" | "0") => "false",
            (true, _) => {
                let problem = format!("{key}: expected true or false, but found {word:?}");
                return Err(ImportError::Line { path: path.into(), line, problem });
            }
            (false, _) if SINGLE_WORDS.contains(&key) || key.starts_with("max_") => word,
            (false, _) => rest.trim(),
        };
        settings.push(ConfigLine {
            path: path.into(),
            line,
            key: key.into(),
            value: value.into(),
            listener: 0,
        });
    }
    Ok(settings)
}

/// Other unknown settings only cause a note in the report.
fn access_mistake(key: &str, value: &str) -> Option<String> {
    let written = key.split(['=', ':']).next()?.to_ascii_lowercase();
    let is_meant = |name: &&str| strsim::levenshtein(name, &written) <= TYPO_DISTANCE;
    let name = ACCESS_SETTINGS.into_iter().find(is_meant)?;
    (name != key || value.is_empty()).then(|| format!("expected {name}, a space and a value"))
}

/// The files that end with `.conf`, in Mosquitto's order: `A`, `a`, `B`, `b`.
fn included_files(folder: &Path) -> Result<Vec<PathBuf>, ImportError> {
    let error = |error| ImportError::Read { path: folder.into(), error };
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(error)? {
        let path = entry.map_err(error)?.path();
        if path.extension().is_some_and(|extension| extension == "conf") {
            files.push(path);
        }
    }
    files.sort_by_cached_key(|path| {
        let bytes = path.as_os_str().as_encoded_bytes().iter();
        bytes.map(|byte| (byte.to_ascii_uppercase(), *byte)).collect::<Vec<_>>()
    });
    Ok(files)
}

impl ConfigLine {
    /// The name under which a plugin gets this option.
    pub(super) fn plugin_option(&self) -> Option<&str> {
        self.key.strip_prefix("plugin_opt_").or(self.key.strip_prefix("auth_opt_"))
    }

    fn names_a_file(&self) -> bool {
        PATHS.contains(&self.key.as_str())
            || (self.plugin_option().is_some()
                && PLUGIN_PATHS.iter().any(|end| self.key.ends_with(end)))
    }

    pub(super) fn error(&self, problem: &str) -> ImportError {
        let problem = format!("{}: {problem}", self.key);
        ImportError::Line { path: self.path.clone(), line: self.line, problem }
    }

    /// Returns the file, line number and key. The value is omitted, because it may be a password.
    pub(super) fn location(&self) -> String {
        format!("{}:{}: {}", self.path.display(), self.line, self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_in_a_setting_that_restricts_access_is_an_error() {
        for line in ["acl_file", "acl_fle acl", "acl_file=acl", "ACL-file acl", "acl_file: acl"] {
            let error = parse("conf".as_ref(), line).expect_err(line).to_string();
            assert!(error.starts_with("conf:1: expected acl_file"), "{error}");
        }
        let similar = "cafile a\ncrlfile a\npsk_file a\npid_file a\nkeyfile a\npassword a";
        assert!(parse("conf".as_ref(), similar).is_ok());
    }
}

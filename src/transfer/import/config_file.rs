//! Adds the imported settings to Sluice's configuration file.
//!
//! The import only appends to the file, so its settings, comments and owner stay as they are. So
//! does its mode, unless everybody could read an imported secret. The import writes dotted keys,
//! such as `listener.tcp.bind_port`, because YAML does not allow a second `listener` section.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::process::geteuid;
use sluice_settings::{Setting, Settings, process_env, redact};
use sluice_user_files::{read_text, read_text_from};

use crate::config::{self, Config, ConfigErrors, Env, Origin};
use crate::error::BoxError;
use crate::transfer::folder_owner::FolderOwner;

/// The configuration file and the environment variables of the service in the Debian package.
const SERVICE_CONFIG_FILE: &str = "/etc/sluice/sluice.yml";
const SERVICE_ENV_FILE: &str = "/etc/default/sluice";
const DATA_FOLDER_KEY: &str = "storage.embedded.path";
/// Bits of a file's mode.
const OTHERS: u32 = 0o007;
const GROUP_WRITE: u32 = 0o020;

pub(super) struct ConfigFile {
    /// An absolute path.
    pub(super) path: PathBuf,
    /// `None`: the file does not exist yet.
    text: Option<String>,
    /// Stays open, so that the settings are appended to the file that was read.
    file: Option<File>,
    /// Why nothing can be appended to the file.
    write_error: Option<io::Error>,
    env: Env,
    /// The settings before the import. `merge` removes those that it writes to a new file, so that
    /// `needed_variables` does not list their environment variables.
    current: BTreeMap<String, Setting>,
    /// The settings to append, with their literal values.
    added: Vec<(String, String)>,
    /// Describes the imported settings for which the operator has set another value, except for
    /// those in `access_conflicts`.
    pub(super) conflicts: Vec<String>,
    /// The conflicts that stop the import. See [`breaks_access_control`].
    pub(super) access_conflicts: Vec<String>,
}

impl ConfigFile {
    pub(super) fn read(path: &Path) -> Result<Self, ConfigErrors> {
        let failed = |error: io::Error| ConfigErrors(vec![format!("{}: {error}", path.display())]);
        let path = std::path::absolute(path).map_err(failed)?;
        let (file, mut write_error) = match open(&path, OpenMode::ReadAndAppend) {
            Ok(file) => (Some(file), None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (None, None),
            Err(error) => (Some(open(&path, OpenMode::ReadOnly).map_err(failed)?), Some(error)),
        };
        let mut bytes = Vec::new();
        let read =
            |mut file: &File| file.read_to_end(&mut bytes).and_then(|_| read_text_from(&*bytes));
        let text = file.as_ref().map(read).transpose().map_err(failed)?;
        if str::from_utf8(&bytes).is_err() {
            write_error = Some(io::Error::other("save it with the encoding UTF-8 first"));
        }
        let mut env = process_env();
        if path == Path::new(SERVICE_CONFIG_FILE) {
            // Ignore errors: the environment file is optional, and only root can read it.
            env.extend(parse_env_file(&read_text(SERVICE_ENV_FILE).unwrap_or_default()));
        }
        let current = config::schema()
            .load_text(Some(&path), text.as_deref().unwrap_or_default(), &env)?
            .by_key;
        let (added, conflicts, access_conflicts) = Default::default();
        Ok(Self { path, text, file, write_error, env, current, added, conflicts, access_conflicts })
    }

    /// Whether this is the configuration file of the systemd service in the Debian package.
    pub(super) fn is_for_service(&self) -> bool {
        self.path == Path::new(SERVICE_CONFIG_FILE)
    }

    /// Decides which settings to append. If the operator has set another value, keeps that value
    /// and records a conflict.
    pub(super) fn merge(&mut self, imported: &[(String, String)]) {
        let mut imported: BTreeMap<String, String> = imported.iter().cloned().collect();
        let is_new = self.text.is_none();
        // The default data folder is a relative path. Make it absolute in a new file, so that
        // Sluice finds the data from any working directory.
        if is_new
            && let Some(setting) = self.current.get_mut(DATA_FOLDER_KEY)
            && let Ok(folder) = std::path::absolute(&setting.text)
        {
            setting.text = folder.display().to_string();
            imported.insert(DATA_FOLDER_KEY.into(), setting.text.clone());
        }
        // A listener's own `allow_anonymous` would override the imported value, so it must be
        // empty.
        if imported.get("security.allow-anonymous").is_some_and(|value| value == "false") {
            for key in self.current.keys().filter(|key| key.ends_with(".allow_anonymous")) {
                imported.entry(key.clone()).or_default();
            }
        }
        for (key, value) in imported {
            match self.current.get(&key) {
                Some(Setting { text, default, .. }) if *text == value => {
                    // Write the value to a new file even if an environment variable already sets
                    // it. The variable is then no longer needed.
                    if is_new && (text != default || key == DATA_FOLDER_KEY) {
                        self.current.remove(&key);
                        self.added.push((key, value));
                    }
                }
                None | Some(Setting { origin: Origin::Default, .. }) => {
                    self.added.push((key, value))
                }
                Some(Setting { text, origin, .. }) => {
                    let (own, new) = (shown(&key, text), shown(&key, &value));
                    if breaks_access_control(&key, text, &value) {
                        let conflict =
                            format!("{key} is {own:?} (from {origin}), but must be {new:?}");
                        self.access_conflicts.push(conflict);
                    } else {
                        self.conflicts.push(format!(
                            "{key} stays {own:?} (from {origin}); the import would set {new:?}"
                        ));
                    }
                }
            }
        }
    }

    /// The settings to append as lines of YAML, without their secrets.
    pub(super) fn shown_lines(&self) -> Vec<String> {
        let line = |(key, value): &(String, String)| match shown(key, value) {
            hidden if hidden != value => format!("{key}: {hidden}"),
            _ => yaml_line(key, value),
        };
        self.added.iter().map(line).collect()
    }

    pub(super) fn adds_secrets(&self) -> bool {
        self.added.iter().any(|(key, value)| shown(key, value) != value)
    }

    /// The environment variables that must stay set, because the file does not contain their
    /// values.
    pub(super) fn needed_variables(&self) -> Vec<String> {
        let names = self.current.values().filter_map(|setting| match &setting.origin {
            Origin::Env(names) => Some(names.clone()),
            Origin::Default | Origin::File(_) => None,
        });
        names.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the configuration that Sluice will have after the import.
    pub(super) fn validate(&self) -> Result<Config, ConfigErrors> {
        let text = self.text.clone().unwrap_or_default() + &self.appended_text();
        let is_read_back = |read: Settings| {
            let has = |(key, value): &(String, String)| {
                read.by_key.get(key).is_some_and(|setting| setting.text == *value)
            };
            // An error, such as an unknown key, gets its own message below.
            !read.errors.is_empty() || self.added.iter().all(has)
        };
        if !config::schema().load_text(Some(&self.path), &text, &self.env).is_ok_and(is_read_back) {
            return Err(ConfigErrors(vec![format!(
                "{}: the import cannot append to this style of YAML; add the settings above by hand",
                self.path.display()
            )]));
        }
        Ok(config::load_text(&self.path, &text, &self.env)?.config)
    }

    fn appended_text(&self) -> String {
        if self.added.is_empty() {
            return String::new();
        }
        let separator = match self.text.as_deref().unwrap_or_default() {
            "" => "",
            text if text.ends_with('\n') => "\n",
            _ => "\n\n",
        };
        let lines: Vec<_> = self.added.iter().map(|(key, value)| yaml_line(key, value)).collect();
        let lines = lines.join("\n");
        format!("{separator}# Added by `sluice import`. You can edit these settings.\n{lines}\n")
    }

    /// Appends the settings, and then calls `store`. In this order, Sluice can never start with the
    /// imported data but without its settings. If nothing was stored, the file is restored.
    pub(super) fn write_and_then<T>(
        &self,
        config: &Config,
        store: impl FnOnce() -> Result<T, BoxError>,
    ) -> Result<T, BoxError> {
        if self.text.is_some() && self.added.is_empty() {
            return store();
        }
        let failed = |error: &io::Error| -> BoxError {
            format!(
                "nothing was imported, because {} cannot be written: {error}\n\
                 Use sudo, choose another file with --config, or add these settings yourself and \
                 repeat the command:\n{}",
                self.path.display(),
                self.shown_lines().join("\n")
            )
            .into()
        };
        let created;
        let file = match (&self.file, &self.write_error) {
            (_, Some(error)) => return Err(failed(error)),
            (Some(file), None) => file,
            (None, None) => {
                let mode = if self.adds_secrets() { 0o600 } else { 0o666 };
                let new =
                    OpenOptions::new().write(true).create_new(true).mode(mode).open(&self.path);
                created = new.map_err(|error| failed(&error))?;
                &created
            }
        };
        let original = file.metadata()?;
        let appended = self.append(file, config).map_err(|error| failed(&error));
        appended.and_then(|()| store()).map_err(|error| {
            if error.is::<super::store::IncompleteImport>() {
                return error;
            }
            let is_new = self.text.is_none();
            let restored =
                if is_new { fs::remove_file(&self.path) } else { restore(file, &original) };
            match restored {
                Ok(()) => error,
                Err(cause) => {
                    format!("{error}\n{} could not be restored: {cause}", self.path.display())
                        .into()
                }
            }
        })
    }

    /// Appends the settings. If root has just created the file, makes the user who runs the broker
    /// its owner.
    fn append(&self, mut file: &File, config: &Config) -> io::Result<()> {
        let owner = FolderOwner::required_for(&config.storage.embedded.path);
        if let (None, Some(owner)) = (&self.text, owner) {
            fchown(file, Some(owner.user), Some(owner.group))?;
        }
        if self.adds_secrets() {
            hide_from_others(file, owner)?;
        }
        file.write_all(self.appended_text().as_bytes())?;
        file.sync_all()
    }
}

fn hide_from_others(file: &File, broker: Option<FolderOwner>) -> io::Result<()> {
    let metadata = file.metadata()?;
    if metadata.mode() & OTHERS == 0 {
        return Ok(());
    }
    let mut mode = metadata.mode() & !OTHERS;
    // The file of the Debian package belongs to root, so the broker is one of the others.
    if let Some(broker) = broker.filter(|_| metadata.uid() == 0 && metadata.gid() == 0) {
        fchown(file, None, Some(broker.group))?;
        mode &= !GROUP_WRITE;
    }
    file.set_permissions(Permissions::from_mode(mode))
}

fn restore(file: &File, original: &Metadata) -> io::Result<()> {
    file.set_len(original.len())?;
    if file.metadata()?.mode() != original.mode() {
        fchown(file, None, Some(original.gid()))?;
        file.set_permissions(original.permissions())?;
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenMode {
    ReadOnly,
    ReadAndAppend,
}

/// Opens an existing file. When running as root, rejects a path with a symbolic link that another
/// user owns. That user could otherwise make the import append to any file.
fn open(path: &Path, access: OpenMode) -> io::Result<File> {
    let append = access == OpenMode::ReadAndAppend;
    let link_owner = |path: &Path| {
        path.symlink_metadata()
            .ok()
            .filter(|metadata| metadata.is_symlink())
            .map(|metadata| metadata.uid())
    };
    // `NOFOLLOW` makes the open fail if someone replaces the file with a link after this check.
    let flags = if link_owner(path).is_some() { OFlags::empty() } else { OFlags::NOFOLLOW };
    if geteuid().is_root() && path.ancestors().filter_map(link_owner).any(|user| user != 0) {
        return Err(io::Error::other("the path contains another user's link; use the real path"));
    }
    OpenOptions::new().read(true).append(append).custom_flags(flags.bits().cast_signed()).open(path)
}

/// Whether keeping the operator's `existing` value would give clients more access than the old
/// broker did, or lock the imported users out.
fn breaks_access_control(key: &str, existing: &str, imported: &str) -> bool {
    let address = |text: &str| text.parse::<IpAddr>().ok();
    match key.rsplit('.').next().unwrap_or_default() {
        "enabled" if key.starts_with("security.") => imported == "true",
        "enabled" if key.starts_with("listener.") => imported == "false",
        "allow-anonymous" | "allow_anonymous" => imported != "true" && existing != "false",
        "allowed_origins"
        | "anonymous_credential"
        | "auth_providers"
        | "mount_point"
        | "realm"
        | "type"
        | "unverified_user_credential" => true,
        "ipv6_only" | "use_username_as_client_id" => imported == "true",
        // How a database or an HTTP service is asked, and what its answers mean.
        "convention" | "dialect" | "hash" | "login-query" | "no-match" | "pbkdf2-iterations"
        | "pbkdf2-mac" | "rules-after" | "rules-before" | "rules-query" | "salt-encoding"
        | "salt-position" | "superuser-query" | "superusers" => key.starts_with("security.mqtt."),
        "listeners" | "superuser-path" | "url" => key.starts_with("security.mqtt.topic-service."),
        // Which tokens are valid, and for which topics.
        "audience" if imported == "*" => false,
        "acl-claim" | "audience" | "client-id-claim" | "issuer" | "pub-rules-claim"
        | "require-rules" | "sub-rules-claim" | "username-claim" => {
            key.starts_with("security.mqtt.jwt.")
        }
        "client_auth" => imported == "required",
        // Compare contents: the operator may have copied the file to a folder that Sluice can read.
        "ca_file" | "crl_file" => {
            existing.is_empty()
                || Path::new(imported).is_dir()
                || fs::read(existing).ok() != fs::read(imported).ok()
        }
        "bind_address" => {
            !address(imported).is_some_and(|ip| ip.is_unspecified())
                && !address(existing).is_some_and(|ip| ip.is_loopback())
        }
        _ => false,
    }
}

/// Reads the `NAME=value` lines of a systemd environment file.
fn parse_env_file(text: &str) -> impl Iterator<Item = (String, String)> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    lines.filter_map(|line| line.split_once('=')).map(|(name, value)| {
        (name.trim().to_owned(), value.trim().trim_matches(['"', '\'']).to_owned())
    })
}

/// An empty value is no secret.
fn shown<'a>(key: &str, value: &'a str) -> &'a str {
    if value.is_empty() { value } else { redact(key, value) }
}

/// Returns a line from which Sluice reads exactly `value`.
fn yaml_line(key: &str, value: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "./_-,".contains(c);
    let is_null = value.is_empty() || value.eq_ignore_ascii_case("null");
    if !is_null && !value.starts_with(['-', ',']) && value.chars().all(is_plain) {
        return format!("{key}: {value}");
    }
    let escape = |c: char| match c {
        '"' | '\\' | '\n' | '\t' => c.escape_default().to_string(),
        _ if c == ' ' || c.is_ascii_graphic() || c.is_alphanumeric() => c.to_string(),
        // YAML forbids some of these characters, and reads others as line breaks.
        _ => format!("\\U{:08X}", u32::from(c)),
    };
    // Sluice would read `${` as an environment variable.
    let escaped: String = value.replace("${", "$${").chars().map(escape).collect();
    format!("{key}: \"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_through_yaml() {
        for value in ["/a/b.pem", "a,b", "::", "a: b # c", "", "-", "${HOME}"] {
            let text = yaml_line("listener.unix.path", value);
            let settings =
                config::schema().load_text(Some("f".as_ref()), &text, &Env::new()).unwrap();
            assert_eq!(settings.by_key["listener.unix.path"].text, value);
        }
    }

    /// Without the revocation list, Sluice would accept certificates that the old broker rejected.
    #[test]
    fn an_empty_crl_setting_stops_the_import_even_if_the_old_file_is_unreadable() {
        let key = "listener.ssl.config.credentials.pem.crl_file";
        assert!(breaks_access_control(key, "", "/nowhere/revoked.crl"));
    }

    #[test]
    fn a_systemd_environment_file_is_parsed() {
        let found: Vec<_> = parse_env_file("# A=1\n\nB=x=y\n C = \"two words\"\n").collect();
        assert_eq!(found, [("B".into(), "x=y".into()), ("C".into(), "two words".into())]);
    }
}

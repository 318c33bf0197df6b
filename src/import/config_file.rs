//! Adds the imported settings to Sluice's configuration file.
//!
//! The import only appends to the file, so its settings, comments, owner and mode stay as they are.
//! It writes dotted keys, such as `listener.tcp.bind_port`, because YAML does not allow a second
//! `listener` section.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use sluice_settings::{Setting, load_text, process_env};

use super::BoxError;
use crate::broker::Owner;
use crate::config::{self, Config, ConfigErrors, Env, Origin};

/// The configuration file and the environment variables of the service in the Debian package.
const SERVICE_CONFIG_FILE: &str = "/etc/sluice/sluice.yml";
const SERVICE_ENV_FILE: &str = "/etc/default/sluice";
const DATA_FOLDER: &str = "storage.embedded.path";

pub(super) struct ConfigFile {
    /// An absolute path.
    pub(super) path: PathBuf,
    /// `None`: the file does not exist yet.
    text: Option<String>,
    env: Env,
    /// All settings before the import.
    current: BTreeMap<String, Setting>,
    /// The settings to append, as lines of YAML.
    pub(super) added: Vec<String>,
    /// Describes each imported setting for which the operator has set another value.
    pub(super) conflicts: Vec<String>,
}

impl ConfigFile {
    pub(super) fn read(path: &Path) -> Result<Self, ConfigErrors> {
        let failed = |error: io::Error| ConfigErrors(vec![format!("{}: {error}", path.display())]);
        let path = std::path::absolute(path).map_err(failed)?;
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => Some(text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(failed(error)),
        };
        let mut env = process_env();
        if path == Path::new(SERVICE_CONFIG_FILE) {
            // The file is optional, and only root can read it.
            env.extend(variables(&std::fs::read_to_string(SERVICE_ENV_FILE).unwrap_or_default()));
        }
        let current = load_text(Some(&path), text.as_deref().unwrap_or_default(), &env)?.by_key;
        Ok(Self { path, text, env, current, added: Vec::new(), conflicts: Vec::new() })
    }

    pub(super) fn is_for_service(&self) -> bool {
        self.path == Path::new(SERVICE_CONFIG_FILE)
    }

    /// Decides which settings to append. A value that the operator has set always wins.
    pub(super) fn merge(&mut self, imported: &[(String, String)]) {
        let mut imported: BTreeMap<String, String> = imported.iter().cloned().collect();
        // The default is a relative path, but Sluice must find the data from any working directory.
        if self.text.is_none()
            && let Some(Setting { text, origin: Origin::Default, .. }) =
                self.current.get(DATA_FOLDER)
            && let Ok(folder) = std::path::absolute(text)
        {
            imported.insert(DATA_FOLDER.into(), folder.display().to_string());
        }
        for (key, value) in imported {
            match self.current.get(&key) {
                Some(Setting { text, .. }) if *text == value => {}
                None | Some(Setting { origin: Origin::Default, .. }) => {
                    self.added.push(format!("{key}: {}", to_yaml(&value)));
                }
                Some(Setting { text, origin, .. }) => self.conflicts.push(format!(
                    "{key} stays {text:?} (from {origin}); the import would set {value:?}"
                )),
            }
        }
    }

    /// Returns the configuration that Sluice will have after the import.
    pub(super) fn validate(&self) -> Result<Config, ConfigErrors> {
        let text = self.text.clone().unwrap_or_default() + &self.appended_text();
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
        let lines = self.added.join("\n");
        format!("{separator}# Added by `sluice import`. You can edit these settings.\n{lines}\n")
    }

    fn needs_writing(&self) -> bool {
        self.text.is_none() || !self.added.is_empty()
    }

    pub(super) fn check_is_writable(&self) -> Result<(), BoxError> {
        let folder = self.path.parent().filter(|_| self.text.is_none());
        match access(folder.unwrap_or(&self.path), Access::WRITE_OK) {
            Err(error) if self.needs_writing() => Err(format!(
                "nothing was imported, because {} cannot be written: {error}\n\
                 Use sudo, choose another file with --config, or add these settings yourself and \
                 repeat the command:\n{}",
                self.path.display(),
                self.added.join("\n")
            )
            .into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Appends the settings. A new file belongs to the user who runs the broker.
    pub(super) fn write(&self, config: &Config) -> Result<(), BoxError> {
        if !self.needs_writing() {
            return Ok(());
        }
        let is_new = self.text.is_none();
        let append = || {
            let mut file = OpenOptions::new().append(true).create_new(is_new).open(&self.path)?;
            if is_new && let Some(owner) = Owner::to_switch_to(&config.storage.embedded.path) {
                fchown(&file, Some(owner.user), Some(owner.group))?;
            }
            file.write_all(self.appended_text().as_bytes())?;
            file.sync_all()
        };
        append().map_err(|error| {
            let (path, lines) = (self.path.display(), self.added.join("\n"));
            format!(
                "the data was imported, but {path} cannot be written: {error}\n\
                 Add these settings before you start Sluice:\n{lines}"
            )
            .into()
        })
    }
}

/// Reads the `NAME=value` lines of a systemd environment file.
fn variables(text: &str) -> impl Iterator<Item = (String, String)> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    lines.filter_map(|line| line.split_once('=')).map(|(name, value)| {
        (name.trim().to_owned(), value.trim().trim_matches(['"', '\'']).to_owned())
    })
}

fn to_yaml(value: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "./_-,".contains(c);
    if !value.is_empty() && !value.starts_with(['-', ',']) && value.chars().all(is_plain) {
        return value.to_owned();
    }
    // A JSON string is also a YAML string. Sluice would read `${` as an environment variable.
    serde_json::Value::from(value.replace("${", "$${")).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_being_written() {
        for value in ["/a/b.pem", "a,b", "::", "a: b # c", "", "-", "${HOME}"] {
            let text = format!("listener.unix.path: {}", to_yaml(value));
            let settings = load_text(Some("f".as_ref()), &text, &Env::new()).unwrap();
            assert_eq!(settings.by_key["listener.unix.path"].text, value);
        }
    }

    #[test]
    fn the_variables_of_the_service_are_read() {
        let found: Vec<_> = variables("# A=1\n\nB=x=y\n C = \"two words\"\n").collect();
        assert_eq!(found, [("B".into(), "x=y".into()), ("C".into(), "two words".into())]);
    }
}

//! A *context* is a named, stored login. All contexts are in `$XDG_CONFIG_HOME/sluice/ctl.json` or
//! `~/.config/sluice/ctl.json`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::CtlError;
use super::private_file;

pub(crate) const DEFAULT_CONTEXT: &str = "default";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Contexts {
    #[serde(default)]
    contexts: BTreeMap<String, LoginContext>,
    /// `None` if the user has no configuration folder. Logins cannot be stored then.
    #[serde(skip)]
    path: Option<PathBuf>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LoginContext {
    pub(crate) url: String,
    pub(crate) token: String,
    pub(crate) refresh_token: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ca: Option<PathBuf>,
}

impl Contexts {
    pub(crate) fn load() -> Result<Self, CtlError> {
        // Commands with `--token` need no stored login, so a missing folder is not an error yet.
        let Some(folder) = config_folder() else { return Ok(Self::default()) };
        Self::read(folder.join("sluice/ctl.json"))
    }

    fn read(path: PathBuf) -> Result<Self, CtlError> {
        let contexts = match sluice_user_files::read_text(&path) {
            Ok(text) => serde_json::from_str(&text).map_err(io::Error::from),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error),
        };
        let contexts = contexts.map_err(|error| file_error(&path, &error))?;
        Ok(Self { path: Some(path), ..contexts })
    }

    pub(crate) fn get(&self, name: &str) -> Option<&LoginContext> {
        self.contexts.get(name)
    }

    /// Changes, adds or deletes a login. Other commands may run at the same time, so this locks the
    /// file and reads it again: an outdated refresh token would end its login.
    pub(crate) fn update(
        &self,
        name: &str,
        change: impl FnOnce(Option<LoginContext>) -> Result<Option<LoginContext>, CtlError>,
    ) -> Result<Self, CtlError> {
        let Some(path) = &self.path else {
            let text = "there is no folder for stored logins: set HOME or XDG_CONFIG_HOME to an \
                        absolute path";
            return Err(CtlError::Other(text.into()));
        };
        let _lock = lock(path).map_err(|error| file_error(path, &error))?;
        let mut latest = Self::read(path.clone())?;
        if let Some(context) = change(latest.contexts.remove(name))? {
            latest.contexts.insert(name.to_owned(), context);
        }
        latest.save(path).map_err(|error| file_error(path, &error))?;
        Ok(latest)
    }

    /// Only the user may read the file, because it contains tokens.
    fn save(&self, path: &Path) -> io::Result<()> {
        let text = serde_json::to_string_pretty(self)?;
        let new_path = path.with_extension("new");
        let mut file = private_file::create(&new_path)?;
        file.write_all(text.as_bytes())?;
        private_file::rename(&file, &new_path, path)
    }
}

/// Locks a separate file, because saving replaces the one at `path`.
fn lock(path: &Path) -> io::Result<File> {
    fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
    let path = path.with_extension("lock");
    let file = File::options().append(true).create(true).mode(0o600).open(path)?;
    file.lock()?;
    Ok(file)
}

/// Ignores empty and relative paths, as the XDG specification requires. They would put the tokens
/// into the working directory.
fn config_folder() -> Option<PathBuf> {
    let folder =
        |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    folder("XDG_CONFIG_HOME").or_else(|| folder("HOME").map(|home| home.join(".config")))
}

fn file_error(path: &Path, error: &io::Error) -> CtlError {
    CtlError::Other(format!("{}: {error}", path.display()))
}

//! Reads the lines of `mosquitto.conf`, and of the files that it includes.

use std::path::{Path, PathBuf};

use crate::{ImportError, read_text};

/// Maximum nesting depth of `include_dir`. Mosquitto also limits the depth.
const MAX_DEPTH: usize = 10;

/// A line with a setting. The value is empty if there is none.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Setting {
    pub(super) path: PathBuf,
    pub(super) line: usize,
    pub(super) key: String,
    pub(super) value: String,
}

/// All settings, in order. Some apply to the last `listener` or `connection` before them.
#[derive(Debug)]
pub(super) struct Config {
    pub(super) settings: Vec<Setting>,
}

impl Config {
    pub(super) fn read(path: &Path) -> Result<Self, ImportError> {
        let mut settings = Vec::new();
        read_file(path, MAX_DEPTH, &mut settings)?;
        Ok(Self { settings })
    }

    /// Returns a single-valued setting. If it is repeated, the last occurrence wins.
    pub(super) fn last(&self, key: &str) -> Option<&str> {
        self.settings.iter().rev().find(|one| one.key == key).map(|one| one.value.as_str())
    }
}

fn read_file(path: &Path, depth: usize, settings: &mut Vec<Setting>) -> Result<(), ImportError> {
    for (index, text) in read_text(path)?.lines().enumerate() {
        let text = text.trim();
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        let (key, value) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let (key, value) = (key.to_owned(), value.trim().to_owned());
        let setting = Setting { path: path.into(), line: index + 1, key, value };
        if setting.key != "include_dir" {
            settings.push(setting);
            continue;
        }
        if depth == 0 {
            return Err(setting.error("include_dir is nested too deeply"));
        }
        for file in included(Path::new(&setting.value))? {
            read_file(&file, depth - 1, settings)?;
        }
    }
    Ok(())
}

/// The files that end with `.conf`, in the order of their names.
fn included(folder: &Path) -> Result<Vec<PathBuf>, ImportError> {
    let error = |error| ImportError::Read { path: folder.into(), error };
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(error)? {
        let path = entry.map_err(error)?.path();
        if path.extension().is_some_and(|extension| extension == "conf") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

impl Setting {
    pub(super) fn error(&self, problem: impl Into<String>) -> ImportError {
        let (path, line) = (self.path.clone(), self.line);
        ImportError::Line { path, line, problem: problem.into() }
    }

    /// Returns the file, line number and key. The value is omitted, because it may be a password.
    pub(super) fn location(&self) -> String {
        format!("{}:{}: {}", self.path.display(), self.line, self.key)
    }
}

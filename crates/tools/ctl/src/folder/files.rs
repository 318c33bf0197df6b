//! Reads the files of a folder, and names the file and line of each mistake.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fs, io};

use serde_json::Value;
use sluice_settings::{YamlError, YamlNode, parse_yaml};

use super::kinds::{KINDS, Kind};
use super::shape::unknown_key;
use super::yaml::{below, descendants, keys_of, to_json};
use crate::error::CtlError;

/// This also ends a cycle of links.
const MAX_FOLDER_DEPTH: usize = 8;
const SHOWN_MISTAKES: usize = 20;

struct File {
    path: PathBuf,
    root: YamlNode,
}

/// A value in a file.
#[derive(Clone)]
pub(super) struct Place {
    file: Rc<File>,
    pointer: String,
}

impl Place {
    pub(super) fn inner(&self, pointer: &str) -> Self {
        Self { file: Rc::clone(&self.file), pointer: format!("{}{pointer}", self.pointer) }
    }

    pub(super) fn folder(&self) -> &Path {
        self.file.path.parent().unwrap_or(Path::new(""))
    }

    pub(super) fn describe(&self) -> String {
        format!("{}:{}", self.file.path.display(), self.file.root.line_at(&keys_of(&self.pointer)))
    }
}

/// An object in a file.
pub(super) struct Entry {
    pub(super) value: Value,
    pub(super) place: Place,
}

impl Entry {
    /// The broker's messages quote a value or name a field. Prefers the innermost.
    pub(super) fn place_for(&self, message: &str) -> Place {
        let start = message.split("expected").next().unwrap_or_default();
        let is_named = |key: &String| {
            let is_word = |(at, _)| {
                !start[..at].ends_with(char::is_alphanumeric)
                    && !start[at + key.len()..].starts_with(char::is_alphanumeric)
            };
            key.contains(char::is_alphabetic) && start.match_indices(key.as_str()).any(is_word)
        };
        let all = descendants(&self.value);
        let quoted =
            all.iter().rfind(|(_, it)| it.is_string() && message.contains(&it.to_string()));
        let named =
            || all.iter().rfind(|(pointer, _)| keys_of(pointer).last().is_some_and(is_named));
        self.place.inner(quoted.or_else(named).map_or("", |(pointer, _)| pointer))
    }
}

#[derive(Default)]
pub(super) struct Mistakes {
    shown: Vec<String>,
    count: usize,
}

impl Mistakes {
    pub(super) fn add(&mut self, place: &Place, message: impl AsRef<str>) {
        self.add_with(|| format!("{}: {}", place.describe(), message.as_ref()));
    }

    pub(super) fn add_with(&mut self, describe: impl FnOnce() -> String) {
        self.count += 1;
        self.shown.extend((self.count <= SHOWN_MISTAKES).then(describe));
    }

    pub(super) fn expect_none(&self) -> Result<(), CtlError> {
        let count = match self.count {
            0 => return Ok(()),
            1 => "1 mistake".to_owned(),
            count if count > SHOWN_MISTAKES => format!("{count} mistakes, beginning with these"),
            count => format!("{count} mistakes"),
        };
        Err(CtlError::Other(format!("nothing was changed; {count}:\n{}", self.shown.join("\n"))))
    }
}

/// The entries by the name of their kind. A kind that no file names is missing, rather than empty.
pub(super) struct Folder(pub(super) BTreeMap<&'static str, Vec<Entry>>);

impl Folder {
    /// `path` can also be a single file.
    pub(super) fn read(path: &Path) -> Result<Self, CtlError> {
        let (mut folder, mut mistakes) = (Self(BTreeMap::new()), Mistakes::default());
        let paths = if path.is_file() { vec![path.to_owned()] } else { yaml_files(path)? };
        for path in paths {
            let text = sluice_user_files::read_text(&path).map_err(file_error(&path))?;
            let (value, root) = match parse_yaml(&text).and_then(|root| Ok((to_json(&root)?, root)))
            {
                Ok(parsed) => parsed,
                Err(YamlError { line, problem }) => {
                    mistakes.add_with(|| format!("{}:{line}: {problem}", path.display()));
                    continue;
                }
            };
            let place = Place { file: Rc::new(File { path, root }), pointer: String::new() };
            match value {
                Value::Null => {}
                Value::Object(lists) => {
                    for (key, list) in lists {
                        folder.add(&key, list, &place.inner(&below("", &key)), &mut mistakes);
                    }
                }
                _ => mistakes.add(&place, "expected a key such as `credentials:` with a list"),
            }
        }
        mistakes.expect_none()?;
        if folder.0.is_empty() {
            return Err(CtlError::Other(format!("{} has no YAML with objects", path.display())));
        }
        Ok(folder)
    }

    fn add(&mut self, key: &str, list: Value, place: &Place, mistakes: &mut Mistakes) {
        let Some(kind) = KINDS.iter().find(|kind| kind.name == key) else {
            return mistakes.add(place, unknown_key(key, KINDS.iter().map(|kind| kind.name)));
        };
        let Value::Array(list) = list else {
            return mistakes.add(place, format!("{key}: expected a list, or [] for none"));
        };
        let entries = self.0.entry(kind.name).or_default();
        for (index, mut value) in list.into_iter().enumerate() {
            let pointer = below(&place.pointer, index);
            let at = |pointer: &str| Place { pointer: pointer.to_owned(), ..place.clone() };
            kind.shape().check(&mut value, &pointer, &mut |to, error| mistakes.add(&at(to), error));
            kind.shape().normalize(&mut value);
            entries.push(Entry { value, place: at(&pointer) });
        }
    }

    pub(super) fn has(&self, kind: &Kind) -> bool {
        self.0.contains_key(kind.name)
    }

    pub(super) fn of(&self, kind: &str) -> &[Entry] {
        self.0.get(kind).map(Vec::as_slice).unwrap_or_default()
    }
}

pub(super) fn file_error(path: &Path) -> impl Fn(io::Error) -> CtlError {
    move |error| CtlError::Other(format!("{}: {error}", path.display()))
}

/// Sorted, and without hidden files and folders, such as `.git`.
pub(super) fn yaml_files(folder: &Path) -> Result<Vec<PathBuf>, CtlError> {
    let (mut files, mut folders) = (Vec::new(), vec![(folder.to_owned(), 0)]);
    while let Some((folder, depth)) = folders.pop() {
        if depth > MAX_FOLDER_DEPTH {
            return Err(file_error(&folder)(io::Error::other("folders are nested too deeply")));
        }
        for entry in fs::read_dir(&folder).map_err(file_error(&folder))? {
            let entry = entry.map_err(file_error(&folder))?;
            let name = entry.file_name().to_string_lossy().to_lowercase();
            match entry.path() {
                _ if name.starts_with('.') => {}
                path if path.is_dir() => folders.push((path, depth + 1)),
                path if name.ends_with(".yaml") || name.ends_with(".yml") => files.push(path),
                _ => {}
            }
        }
    }
    files.sort();
    Ok(files)
}

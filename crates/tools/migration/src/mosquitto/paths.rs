//! Finds the files that `mosquitto.conf` names. Their paths may be valid only in a container, or
//! relative to a working directory that is unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};

#[derive(Debug, Default)]
pub(super) struct PathFinder {
    /// The folder of `mosquitto.conf`.
    folder: PathBuf,
    /// The files that are not at their configured path, and that path.
    moved: BTreeMap<PathBuf, PathBuf>,
    /// The files outside `folder` that exist at their configured path.
    outside: BTreeSet<PathBuf>,
    /// Whether an absolute path has moved, which suggests a container.
    is_volume: bool,
}

impl PathFinder {
    pub(super) fn new(config_file: &Path) -> Self {
        let folder = config_file.with_file_name(".").canonicalize().unwrap_or_default();
        Self { folder, ..Self::default() }
    }

    /// Returns an absolute path, which does not exist if nothing was found. Fails instead of
    /// guessing, because the wrong file would give access to the wrong clients.
    pub(super) fn find(&mut self, configured: &str) -> Result<PathBuf, String> {
        let as_written = std::path::absolute(configured).unwrap_or_else(|_| configured.into());
        // A path that cannot be accessed may well exist.
        if !as_written.try_exists().unwrap_or(true) {
            let candidates = self.candidates(configured);
            return self.substitute(configured, as_written, &candidates);
        }
        if as_written.is_dir() || self.is_inside(&as_written) {
            return Ok(as_written);
        }
        let mut others = self.alternatives(configured, &as_written);
        others.retain(|path| path.is_file() && !has_same_content(path, &as_written));
        self.outside.insert(as_written.clone());
        unless_ambiguous(as_written, &others)
    }

    /// Like [`Self::find`], for a folder. Mosquitto's package creates unused folders at the same
    /// paths as many containers have theirs, so it is not enough that the folder exists.
    pub(super) fn find_folder(
        &mut self,
        configured: &str,
        is_used: impl Fn(&Path) -> bool,
    ) -> Result<PathBuf, String> {
        let found = self.find(configured)?;
        if self.is_inside(&found) {
            return Ok(found);
        }
        let mut others = self.alternatives(configured, &found);
        others.retain(|path| path.is_dir() && is_used(path));
        if is_used(&found) {
            unless_ambiguous(found, &others)
        } else {
            self.substitute(configured, found, &others)
        }
    }

    /// A path into the folder of the configuration was written for this machine.
    fn is_inside(&self, path: &Path) -> bool {
        path.starts_with(&self.folder)
            || path.canonicalize().is_ok_and(|real| real.starts_with(&self.folder))
    }

    fn alternatives(&self, configured: &str, found: &Path) -> Vec<PathBuf> {
        let mut others = self.candidates(configured);
        others.retain(|path| path.canonicalize().ok() != found.canonicalize().ok());
        others
    }

    fn substitute(
        &mut self,
        configured: &str,
        as_written: PathBuf,
        candidates: &[PathBuf],
    ) -> Result<PathBuf, String> {
        let problem = match candidates {
            [] => return Ok(as_written),
            [found] => {
                self.is_volume |= Path::new(configured).is_absolute();
                let first = self.moved.entry(found.clone()).or_insert_with(|| as_written.clone());
                if *first == as_written {
                    return Ok(found.clone());
                }
                format!("{} can stand for {} or {configured}", found.display(), first.display())
            }
            [one, other, ..] => {
                format!("{configured} can be {} or {}", one.display(), other.display())
            }
        };
        Err(format!("{problem}; write the real path in a copy of the file, and import the copy"))
    }

    /// The existing paths near the configuration that end like `configured`.
    fn candidates(&self, configured: &str) -> Vec<PathBuf> {
        let names = configured.split(['/', '\\']).filter(|name| !matches!(*name, "" | "."));
        let names: Vec<&str> = names.collect();
        // A volume can contain only the configuration, or `config` and `data`, or a whole tree. The
        // farther away a file is, the more of its path must match.
        let required_names = [1, 2, names.len().max(2)];
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        for (base, required) in self.folder.ancestors().zip(required_names) {
            for start in 0..names.len() {
                let path = base.join(names[start..].join("/"));
                let matching = names.len() - start + usize::from(path.is_dir());
                if matching >= required && path.canonicalize().is_ok_and(|real| seen.insert(real)) {
                    found.push(path);
                }
            }
        }
        found
    }

    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let moved = self.moved.iter().map(|(found, configured)| {
            let cause =
                if configured.exists() { "has nothing to import" } else { "does not exist" };
            format!("{} {cause}; using {}", configured.display(), found.display())
        });
        moved.chain(self.outside.iter().filter(|_| self.is_volume).map(|path| {
            format!(
                "using {} of this machine; check that Mosquitto's container has the same file",
                path.display()
            )
        }))
    }
}

fn unless_ambiguous(found: PathBuf, others: &[PathBuf]) -> Result<PathBuf, String> {
    let Some(other) = others.first() else { return Ok(found) };
    Err(format!(
        "{} exists on this machine, but in a container it can be {}; if Mosquitto uses the latter, \
         write that path in a copy of the file, and import the copy; if not, rename the latter",
        found.display(),
        other.display()
    ))
}

fn has_same_content(one: &Path, other: &Path) -> bool {
    let size = |path: &Path| path.metadata().ok().filter(Metadata::is_file).map(|it| it.len());
    size(one) == size(other)
        && matches!((fs::read(one), fs::read(other)), (Ok(one), Ok(other)) if one == other)
}

//! Finds the files that `mosquitto.conf` names. Their paths may be valid only in a container, or
//! relative to a working directory that is unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

#[derive(Debug, Default)]
pub(super) struct PathFinder {
    /// The folder of `mosquitto.conf`.
    folder: PathBuf,
    /// The files that are not at their configured path, and that path.
    moved: BTreeMap<PathBuf, PathBuf>,
    /// Files near the configuration that are not used, because their configured path exists too.
    passed_over: BTreeMap<PathBuf, PathBuf>,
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
        let candidates = self.candidates(configured);
        // A path that cannot be accessed may well exist.
        if as_written.try_exists().unwrap_or(true) {
            let is_other_file = |path: &PathBuf| {
                path.is_file() && path.canonicalize().ok() != as_written.canonicalize().ok()
            };
            let others = candidates.into_iter().filter(is_other_file);
            self.passed_over.extend(others.map(|path| (path, as_written.clone())));
            return Ok(as_written);
        }
        self.substitute(configured, as_written, &candidates)
    }

    /// Like [`Self::find`], for `include_dir`. Mosquitto's package creates an unused folder at the
    /// same path as many containers have theirs, so it is not enough that the folder exists.
    pub(super) fn find_included(
        &mut self,
        configured: &str,
        is_used: impl Fn(&Path) -> bool,
    ) -> Result<PathBuf, String> {
        let found = self.find(configured)?;
        let mut others = self.candidates(configured);
        if others.iter().any(|path| path.canonicalize().ok() == found.canonicalize().ok()) {
            return Ok(found);
        }
        others.retain(|path| is_used(path));
        if !is_used(&found) {
            return self.substitute(configured, found, &others);
        }
        self.passed_over.extend(others.into_iter().map(|path| (path, found.clone())));
        Ok(found)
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
            let cause = if configured.exists() { "has no .conf files" } else { "does not exist" };
            format!("{} {cause}; using {}", configured.display(), found.display())
        });
        moved.chain(self.passed_over.iter().map(|(other, used)| {
            format!(
                "using {}, not {}; check that this is right if Mosquitto runs in a container",
                used.display(),
                other.display()
            )
        }))
    }
}

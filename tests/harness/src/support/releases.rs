//! The folders in `tests/data/stored`, with the data that each release has written.
//!
//! To record the current build, set `SLUICE_TESTS_WRITE_DATA=1`. To record another one, also set
//! `SLUICE_TESTS_RELEASE` to its name, and `SLUICE_TESTS_PROGRAM` to its binary.

use std::fs;
use std::path::{Path, PathBuf};

use crate::programs::{repository, sluice};

pub fn folder() -> PathBuf {
    repository().join("tests/data/stored")
}

/// The file with this name of every release that has one.
pub fn release_files(name: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder()).unwrap().map(|entry| entry.unwrap().path().join(name));
    let files: Vec<PathBuf> = paths.filter(|path| path.exists()).collect();
    assert!(!files.is_empty(), "no release has {name}");
    files
}

/// Whether a file or folder belongs to a release before 0.2.0.
pub fn is_preview(path: &Path) -> bool {
    ["e96d0f33", "79f6490a", "bfd615f7"].iter().any(|name| path.starts_with(folder().join(name)))
}

/// Whether a file or folder belongs to a release after 0.2.0.
pub fn has_groups(path: &Path) -> bool {
    !is_preview(path) && !path.starts_with(folder().join("0.2.0"))
}

/// A build to record, and the folder for its files.
pub struct Recording {
    pub program: PathBuf,
    pub folder: PathBuf,
}

impl Recording {
    pub fn requested() -> Option<Self> {
        std::env::var_os("SLUICE_TESTS_WRITE_DATA")?;
        let program = std::env::var_os("SLUICE_TESTS_PROGRAM").map_or_else(sluice, PathBuf::from);
        let release = std::env::var("SLUICE_TESTS_RELEASE");
        let folder = folder().join(release.as_deref().unwrap_or(env!("CARGO_PKG_VERSION")));
        fs::create_dir_all(&folder).unwrap();
        Some(Self { program, folder })
    }
}

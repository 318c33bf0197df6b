//! The folders in `tests/data/stored`, with the data that each release has written.
//!
//! To record the current build, set `SLUICE_TESTS_WRITE_DATA=1`. To record another one, also set
//! `SLUICE_TESTS_RELEASE` to its name, and `SLUICE_TESTS_PROGRAM` to its binary.

use std::fs;
use std::path::{Path, PathBuf};

pub(crate) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/stored")
}

/// The file with this name of every release that has one.
pub(crate) fn release_files(name: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder()).unwrap().map(|entry| entry.unwrap().path().join(name));
    let files: Vec<PathBuf> = paths.filter(|path| path.exists()).collect();
    assert!(!files.is_empty(), "no release has {name}");
    files
}

/// A build to record, and the folder for its files.
pub(crate) struct Recording {
    pub(crate) program: PathBuf,
    pub(crate) folder: PathBuf,
}

impl Recording {
    pub(crate) fn requested() -> Option<Self> {
        std::env::var_os("SLUICE_TESTS_WRITE_DATA")?;
        let variable = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.into());
        let program = variable("SLUICE_TESTS_PROGRAM", env!("CARGO_BIN_EXE_sluice")).into();
        let folder = folder().join(variable("SLUICE_TESTS_RELEASE", env!("CARGO_PKG_VERSION")));
        fs::create_dir_all(&folder).unwrap();
        Some(Self { program, folder })
    }
}

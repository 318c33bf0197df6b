//! The secret from which [keyed hashes](super::keyed_hashes) are computed, and its file.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::sync::Arc;

use tempfile::NamedTempFile;

use crate::credentials::credential::random;

const MIN_BYTES: usize = 32;
const MAX_BYTES: usize = 4096;

#[derive(Clone, PartialEq, Eq)]
pub struct LoginKey(Arc<[u8]>);

impl LoginKey {
    /// Ignores surrounding whitespace, so that a file and a setting with the same text agree.
    pub fn new(text: &[u8]) -> Result<Self, String> {
        let key = text.trim_ascii();
        // A damaged file can consist of zeros, which anybody could guess.
        if key.len() < MIN_BYTES || text.len() > MAX_BYTES || key.iter().all(|byte| *byte == 0) {
            return Err(format!("expected {MIN_BYTES} to {MAX_BYTES} random characters"));
        }
        Ok(Self(key.into()))
    }

    /// Fails unless the file contains a key, or is missing from a folder that exists.
    pub fn check_file(path: &Path) -> Result<(), String> {
        match Self::read(path) {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound && folder_of(path).is_dir() => Ok(()),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                Err(format!("{}: {error}; delete the file to get a new key", path.display()))
            }
            Err(error) => Err(format!("{}: {error}", path.display())),
        }
    }

    /// Reads the file, and creates it first if necessary. If several nodes do so at once, all get
    /// the same key. Fails with [`ErrorKind::InvalidData`] if the file contains no key.
    pub fn read_or_create(path: &Path) -> io::Result<Self> {
        if !path.try_exists()? {
            // Only its owner can read a temporary file.
            let mut file = NamedTempFile::new_in(folder_of(path))?;
            writeln!(file, "{}", base16ct::lower::encode_string(&random::<32>()))?;
            file.as_file().sync_all()?;
            match file.persist_noclobber(path) {
                Ok(_) => File::open(folder_of(path))?.sync_all()?,
                Err(failed) if failed.error.kind() == ErrorKind::AlreadyExists => {}
                Err(failed) => return Err(failed.error),
            }
        }
        Self::read(path)
    }

    pub fn read(path: &Path) -> io::Result<Self> {
        let mut text = Vec::new();
        File::open(path)?.take(MAX_BYTES as u64 + 1).read_to_end(&mut text)?;
        Self::new(&text).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl std::fmt::Debug for LoginKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LoginKey")
    }
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_start_together_get_the_same_key() {
        let folder = tempfile::TempDir::new().unwrap();
        let create = || LoginKey::read_or_create(&folder.path().join("key")).unwrap();
        let keys = std::thread::scope(|scope| {
            [(); 8].map(|()| scope.spawn(create)).map(|node| node.join().unwrap())
        });
        assert!(keys.iter().all(|key| *key == keys[0]));
        assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 1);
    }
}

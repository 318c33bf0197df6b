//! A backup that can be read several times.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;

use sluice_encryption::Decryption;
use sluice_storage_embedded::BackupReader;

use crate::transfer::backup_file::{Result, STDIO, file_error, open, other_error};
use crate::transfer::backup_keys::decrypted;

pub(super) struct SeekableBackup {
    file: File,
    decryption: Option<Decryption>,
}

impl SeekableBackup {
    /// A pipe is copied to a temporary file, without decrypting it.
    pub(super) fn open(path: &Path, decryption: Option<Decryption>) -> Result<Self> {
        if path != Path::new(STDIO) && path.is_file() {
            return Ok(Self { file: File::open(path).map_err(file_error(path))?, decryption });
        }
        let mut source = open(path)?;
        let folder = std::env::temp_dir();
        let mut file = tempfile::tempfile_in(&folder).map_err(file_error(&folder))?;
        io::copy(&mut source, &mut file).map_err(file_error(&folder))?;
        Ok(Self { file, decryption })
    }

    pub(super) fn bytes(&self) -> Result<u64> {
        Ok(self.file.metadata().map_err(other_error)?.len())
    }

    /// Starts at the beginning. Earlier readers must not be used any more.
    pub(super) fn read(&self) -> Result<BackupReader<impl Read>> {
        (&self.file).rewind().map_err(other_error)?;
        BackupReader::open(decrypted(&self.file, self.decryption.as_ref())?).map_err(other_error)
    }
}

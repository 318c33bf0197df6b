//! The key with which a single node signs the tokens of administrators. It is a file, because a
//! backup contains the tables and the log.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use sluice_security::random;

use crate::config::{Config, EngineKind};

const FILE: &str = "token.key";
const KEY_BYTES: usize = 64;

/// The configured key, or else that of a single node. `None`: a cluster uses its shared key.
pub(super) fn load(config: &Config) -> Option<Arc<[u8]>> {
    config.accounts.signing_key.clone().or_else(|| {
        let is_embedded = config.storage.engine == EngineKind::Embedded;
        is_embedded.then(|| read_or_create(&config.storage.embedded.path.join(FILE)))
    })
}

/// This never fails, because administrators must be able to log in while the disk is full.
fn read_or_create(file: &Path) -> Arc<[u8]> {
    if let Some(key) = fs::read(file).ok().filter(|key| is_intact(key)) {
        return key.into();
    }
    let key = random::<KEY_BYTES>();
    if let Err(error) = replace(file, &key) {
        tracing::warn!(
            file = %file.display(),
            %error,
            "cannot store the key for tokens; administrators must log in again after a restart"
        );
    }
    key.into()
}

/// A power failure can leave a file short, or filled with zeros.
fn is_intact(key: &[u8]) -> bool {
    key.len() == KEY_BYTES && key.iter().any(|byte| *byte != 0)
}

fn replace(path: &Path, key: &[u8]) -> io::Result<()> {
    // If an old file stays, the next step reports it.
    drop(fs::remove_file(path));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(key)?;
    file.sync_all()
}

//! Finds the key for fast logins. A node without one is only slower, so this never fails.

use std::path::Path;
use std::{fs, io};

use sluice_security::{FastLogin, LoginKey, Security};

use crate::config::{Config, EngineKind};

/// The key's file in the data folder. Backups leave it out.
const DEFAULT_FILE: &str = "login.key";

pub(super) fn load(security: &Security, config: &Config) {
    let default_file = config.storage.embedded.path.join(DEFAULT_FILE);
    let (file, key) = match (&config.security.fast_login, config.storage.engine) {
        (FastLogin::Key(key), _) => return security.set_login_key(key),
        (FastLogin::KeyFile(file), _) => (file, LoginKey::read_or_create(file)),
        (FastLogin::DefaultKeyFile, EngineKind::Embedded) => {
            (&default_file, read_or_replace(&default_file))
        }
        (FastLogin::DefaultKeyFile, EngineKind::Cluster) => return warn_of_missing_key(security),
        (FastLogin::Off, EngineKind::Embedded) => return delete(&default_file),
        (FastLogin::Off, EngineKind::Cluster) => return,
    };
    match key {
        Ok(key) => security.set_login_key(&key),
        Err(error) => tracing::warn!(
            file = %file.display(),
            %error,
            "cannot read or create the login key; the first login of each client is slow"
        ),
    }
}

fn read_or_replace(file: &Path) -> io::Result<LoginKey> {
    match LoginKey::read_or_create(file) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!(
                file = %file.display(),
                "replacing the damaged login key; the first login of each client is slow"
            );
            fs::remove_file(file)?;
            LoginKey::read_or_create(file)
        }
        result => result,
    }
}

/// Deleted keyed hashes stay on the disk until their files are rewritten. Without the key, they
/// are useless.
fn delete(file: &Path) {
    if let Err(error) = fs::remove_file(file)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(file = %file.display(), %error, "cannot delete the login key");
    }
}

fn warn_of_missing_key(security: &Security) {
    if security.checks_passwords() {
        tracing::warn!(
            "the cluster has no login key, so clients with passwords reconnect slowly after a \
             restart; set SECURITY_FAST_LOGIN_SECRET to the same random text on all nodes"
        );
    }
}

//! Finds the key for fast logins. A node without one is only slower, so this never fails.

use std::path::Path;
use std::{fs, io};

use sluice_security::{FastLogin, LoginKey, Security};

use crate::config::{Config, EngineKind};

/// The key's file in the data folder. Backups leave it out.
const DEFAULT_FILE: &str = "login.key";

pub(crate) fn load(security: &Security, config: &Config) {
    let default_file = config.storage.embedded.path.join(DEFAULT_FILE);
    let is_embedded = config.storage.engine == EngineKind::Embedded;
    let key = match &config.security.fast_login {
        FastLogin::Off => None,
        FastLogin::Key(key) => Some(key.clone()),
        FastLogin::KeyFile(file) => read_or_warn(file, LoginKey::read_or_create),
        FastLogin::DefaultKeyFile if is_embedded => read_or_warn(&default_file, read_or_replace),
        FastLogin::DefaultKeyFile => return warn_of_missing_key(security),
    };
    if let Some(key) = &key {
        security.passwords.set_login_key(key);
    }
    // The keyed hashes of an unused key can stay on the disk for long. Without it, they are useless.
    if is_embedded
        && LoginKey::read(&default_file).is_ok_and(|old| Some(old) != key)
        && let Err(error) = fs::remove_file(&default_file)
    {
        tracing::warn!(file = %default_file.display(), %error, "cannot delete the unused login key");
    }
}

fn read_or_warn(file: &Path, read: fn(&Path) -> io::Result<LoginKey>) -> Option<LoginKey> {
    let warn = |error| {
        tracing::warn!(
            file = %file.display(),
            %error,
            "cannot read or create the login key; the first login of each client is slow"
        )
    };
    read(file).map_err(warn).ok()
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

fn warn_of_missing_key(security: &Security) {
    if security.checks_passwords() {
        tracing::warn!(
            "the cluster has no login key, so clients with passwords reconnect slowly after a \
             restart; set SECURITY_FAST_LOGIN_SECRET to the same random text on all nodes"
        );
    }
}

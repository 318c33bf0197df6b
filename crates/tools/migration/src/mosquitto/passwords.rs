//! Reads the password file of Mosquitto or go-auth. Sluice can verify the hashes of both.

use std::collections::BTreeMap;
use std::path::Path;

use sluice_security::{ImportedCredential, ImportedPassword};

use crate::Import;

/// A hash that consists of zeros, so that no password matches it.
pub(super) const NO_LOGIN: &str = "$6$AAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA==";

/// Returns the hash if Sluice can verify it.
pub(super) fn checked_hash(hash: &str) -> Option<String> {
    let password = Some(ImportedPassword::Hash(hash.into()));
    let user = ImportedCredential { password, ..ImportedCredential::default() };
    user.invalid_reason().is_none().then(|| hash.into())
}

/// Keeps a user whose hash is unusable, so that a new password is all that it needs.
pub(super) fn lock_out(location: &str, name: &str, import: &mut Import) -> String {
    import.stops.push(format!(
        "{location}: user {name:?} cannot log in until you set its password in Sluice, because \
         this is not a valid hash; `mosquitto_passwd -U` hashes a file of plain passwords"
    ));
    NO_LOGIN.into()
}

/// Returns each user name with its password hash.
pub(super) fn parse(
    path: &Path,
    text: &str,
    convert: impl Fn(&str) -> Option<String>,
    import: &mut Import,
) -> BTreeMap<String, String> {
    let mut users = BTreeMap::new();
    for (index, line) in text.lines().enumerate() {
        if line.trim().is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        let location = format!("{}:{}", path.display(), index + 1);
        let Some((name, hash)) = line.trim().split_once(':').filter(|(name, _)| !name.is_empty())
        else {
            import.notes.push(format!("{location}: ignored, as in Mosquitto; expected USER:HASH"));
            continue;
        };
        let name = name.trim();
        let hash = convert(hash.trim()).unwrap_or_else(|| lock_out(&location, name, import));
        if users.insert(name.to_owned(), hash).is_some() {
            import
                .notes
                .push(format!("{location}: replaces an earlier password of the user {name:?}"));
        }
    }
    users
}

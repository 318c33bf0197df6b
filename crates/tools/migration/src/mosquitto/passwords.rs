//! Reads Mosquitto's password file. The hashes are imported unchanged: Sluice can verify them.

use std::collections::BTreeMap;
use std::path::Path;

use crate::{ImportError, read_text};

/// Returns each user name with its password hash.
pub(super) fn read(
    path: &Path,
    notes: &mut Vec<String>,
) -> Result<BTreeMap<String, String>, ImportError> {
    let mut users = BTreeMap::new();
    for (index, line) in read_text(path)?.lines().enumerate() {
        if line.trim().is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        let mut note = |text: &str| notes.push(format!("{}:{}: {text}", path.display(), index + 1));
        let Some((name, hash)) = line.split_once(':') else {
            note("ignored, as in Mosquitto; expected USER:HASH");
            continue;
        };
        let name = name.trim();
        let hash = hash.trim();
        let error = |problem: &str| {
            let problem = format!("user {name:?}: {problem}");
            ImportError::Line { path: path.into(), line: index + 1, problem }
        };
        if !hash.starts_with('$') {
            return Err(error(
                "the password is not hashed; run `mosquitto_passwd -U` on this file",
            ));
        }
        if users.insert(name.to_owned(), hash.to_owned()).is_some() {
            note(&format!("replaces an earlier password of the user {name:?}"));
        }
    }
    Ok(users)
}

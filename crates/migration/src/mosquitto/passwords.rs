//! Reads Mosquitto's password file. The hashes are imported unchanged: Sluice can verify them.

use std::path::Path;

use crate::{ImportError, read_text};

/// Returns each user name with its password hash.
pub(super) fn read(path: &Path) -> Result<Vec<(String, String)>, ImportError> {
    let mut users: Vec<(String, String)> = Vec::new();
    for (index, line) in read_text(path)?.lines().enumerate() {
        if line.starts_with('#') {
            continue;
        }
        let Some((name, hash)) = line.split_once(':') else { continue };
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
        users.push((name.to_owned(), hash.to_owned()));
    }
    Ok(users)
}

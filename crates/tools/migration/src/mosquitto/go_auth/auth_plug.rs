//! Reads the backend `files` of mosquitto-auth-plug, from which go-auth descends.

use std::collections::{BTreeMap, HashSet};

use regex::Regex;

use super::super::acl::Acl;
use super::super::acl_entry::{AclEntry, Permission};

/// Returns the options under go-auth's names. Another backend could deny what the files allow.
pub(super) fn options(
    mut own: BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, &'static str> {
    if own.get("backends").is_none_or(|list| list != "files") {
        return Err("the import reads only auth-plug's backend files");
    }
    let names = [
        ("backends", "backends"),
        ("password_file", "files_password_path"),
        ("acl_file", "files_acl_path"),
        ("superusers", "superusers"),
    ];
    let renamed = names.into_iter().filter_map(|(old, new)| Some((new.into(), own.remove(old)?)));
    Ok(renamed.chain([("hasher_salt_encoding".into(), "utf-8".into())]).collect())
}

/// Empties the lines that repeat a user, because the plugin reads only the first.
pub(super) fn without_repeated_users(text: &str) -> String {
    let mut seen = HashSet::new();
    let is_new = |line| if seen.insert(user_of(line)) { line } else { "" };
    text.lines().map(is_new).collect::<Vec<_>>().join("\n")
}

fn user_of(line: &str) -> &str {
    line.split(':').next().unwrap_or_default().trim()
}

/// Gives all topics to the `users` who match the glob of the option `superusers`.
pub(super) fn add_superusers<'a>(
    glob: &str,
    users: impl Iterator<Item = &'a String>,
    acl: &mut Acl,
    stops: &mut Vec<String>,
) {
    let expression = regex::escape(glob).replace(r"\*", ".*").replace(r"\?", ".");
    let pattern = Regex::new(&format!("^{expression}$")).ok();
    let Some(pattern) = pattern.filter(|_| !glob.contains(['[', '\\'])) else {
        let stop = "auth_opt_superusers: only * and ? are translated, so these clients get only \
                    the topics of their rules";
        return stops.push(stop.into());
    };
    let permission = Permission::Allow(sluice_security::Operation::All);
    let all = ["#", "$SYS/#"].map(|filter| AclEntry { permission, filter: filter.into() });
    for name in users.filter(|name| pattern.is_match(name)) {
        acl.users.insert(name.clone(), all.to_vec());
    }
}

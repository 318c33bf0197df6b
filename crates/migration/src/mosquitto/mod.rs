//! Reads the configuration, the users, the topic rules and the database of Mosquitto.

mod acl;
mod config;
mod database;
mod listeners;
mod passwords;
mod settings;

use std::path::{Path, PathBuf};

use sluice_security::{AuthRules, ImportedCredential, ImportedPassword};

use super::{Import, ImportError, Session};
use acl::Acl;
use config::Config;
use settings::Access;

/// Reads everything that this configuration file refers to. Sessions and messages that have expired
/// at `now_s`, in seconds since the epoch, are left out.
pub fn read(path: &Path, now_s: u64) -> Result<Import, ImportError> {
    let config = Config::read(path)?;
    let mut import = Import::default();
    let access = settings::translate(&config, &mut import);
    let acl = access.acl_file.as_deref().map(Acl::read).transpose()?;
    match &access.password_file {
        Some(file) => {
            let users = passwords::read(file)?;
            note_unknown_users(&acl, &users, &mut import.notes);
            import.credentials =
                users.into_iter().map(|(name, hash)| credential(name, Some(hash), &acl)).collect();
        }
        // Without a password file, Mosquitto accepts any password.
        None if access.allows_anonymous => {
            let names = acl.iter().flat_map(Acl::users);
            import.credentials = names.map(|name| credential(name.into(), None, &acl)).collect();
        }
        None => {}
    }
    if let Some(database) = database_file(&config) {
        database::read(&database, now_s, &mut import)?;
    }
    settings::set_queue_limit(&config, &mut import);
    if let Some(acl) = &acl {
        note_differences(acl, &access, &mut import);
    }
    let restricts = |acl: &Acl| acl.restricts_anonymous_clients();
    let allows_anonymous = access.allows_anonymous && !acl.as_ref().is_some_and(restricts);
    import.settings.push(("security.allow-anonymous".into(), allows_anonymous.to_string()));
    let has_users = !import.credentials.is_empty();
    import.settings.push(("security.mqtt.basic.enabled".into(), has_users.to_string()));
    Ok(import)
}

fn credential(username: String, hash: Option<String>, acl: &Option<Acl>) -> ImportedCredential {
    let AuthRules { subscribe, rules, .. } =
        acl.as_ref().map(|acl| acl.rules_of(&username)).unwrap_or_default();
    let password = hash.map(ImportedPassword::Hash);
    ImportedCredential {
        username: Some(username),
        password,
        subscribe,
        rules,
        ..Default::default()
    }
}

/// Returns `None` if persistence is disabled.
fn database_file(config: &Config) -> Option<PathBuf> {
    let name = config.last("persistence_file").unwrap_or("mosquitto.db");
    let folder = config.last("persistence_location").unwrap_or_default();
    (config.last("persistence") == Some("true")).then(|| Path::new(folder).join(name))
}

fn note_unknown_users(acl: &Option<Acl>, users: &[(String, String)], notes: &mut Vec<String>) {
    let is_known = |name: &&str| users.iter().any(|(known, _)| known == name);
    let unknown: Vec<&str> =
        acl.iter().flat_map(Acl::users).filter(|name| !is_known(name)).collect();
    if !unknown.is_empty() {
        notes.push(format!(
            "rules for users who are not in the password file: {}",
            unknown.join(", ")
        ));
    }
}

fn note_differences(acl: &Acl, access: &Access, import: &mut Import) {
    if acl.restricts_anonymous_clients() && access.allows_anonymous {
        import.notes.push(
            "topic rules for clients without a user name: not supported, so the settings above \
             refuse these clients; create a credential for each client ID that needs one"
                .into(),
        );
    }
    // Sluice refuses clients whose id would change the meaning of a rule.
    let is_special = |session: &&Session| session.client_id.as_str().contains(['/', '+', '#']);
    let special: Vec<&str> = import
        .sessions
        .iter()
        .filter(is_special)
        .map(|session| session.client_id.as_str())
        .collect();
    if acl.contains_client_ids() && !special.is_empty() {
        import.notes.push(format!(
            "Sluice refuses client IDs with /, + or # if a rule contains the client ID (%c in \
             Mosquitto): {}",
            special.join(", ")
        ));
    }
}

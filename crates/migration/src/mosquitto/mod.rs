//! Reads the configuration, the users, the topic rules and the database of Mosquitto.

mod acl;
mod certificates;
mod config;
mod database;
mod listeners;
mod passwords;
mod settings;
#[cfg(test)]
mod tests;
mod users;

use std::path::{Path, PathBuf};

use super::{Import, ImportError};
use config::MosquittoConfig;
use users::Users;

/// Reads the configuration file at `path`, and the files that it refers to. Sessions and messages
/// that have expired at `now_s`, in seconds since the Unix epoch, are left out.
pub fn read(path: &Path, now_s: u64) -> Result<Import, ImportError> {
    let config = MosquittoConfig::read(path)?;
    let mut import = Import::default();
    let listeners = settings::translate(&config, &mut import);
    if !listeners.iter().any(|listener| listener.is_imported) {
        let problem = format!(
            "no listener can be imported; fix the problems below in a copy of the file, and import \
             the copy:\n  {}",
            import.notes.join("\n  ")
        );
        return Err(ImportError::File { path: path.to_owned(), problem });
    }
    let users = Users::read(&listeners, &mut import)?;
    if let Some(database) = database_file(&config) {
        database::read(&database, now_s, &users, &mut import)?;
    }
    settings::set_queue_limit(&config, &mut import);
    if users.has_client_id_rules {
        note_refused_client_ids(&mut import);
    }
    Ok(import)
}

/// Returns `None` if persistence is disabled.
fn database_file(config: &MosquittoConfig) -> Option<PathBuf> {
    let name = config.last("persistence_file").unwrap_or("mosquitto.db");
    let folder = config.last("persistence_location").unwrap_or_default();
    (config.last("persistence") == Some("true")).then(|| Path::new(folder).join(name))
}

/// Adds a note to the import report that lists the client IDs that Sluice will refuse. Substituting
/// such an ID for `%c` in an ACL rule would add levels or wildcards to the rule's topic filter.
fn note_refused_client_ids(import: &mut Import) {
    let ids = import.sessions.iter().map(|session| session.client_id.as_str());
    let refused: Vec<&str> = ids.filter(|id| id.contains(['/', '+', '#'])).collect();
    if !refused.is_empty() {
        import.notes.push(format!(
            "Sluice refuses client IDs with /, + or # if a rule contains the client ID (%c in \
             Mosquitto): {}",
            refused.join(", ")
        ));
    }
}

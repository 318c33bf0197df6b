//! Reads the configuration, the users, the topic rules, the bridges and the database of Mosquitto.

mod access;
mod acl;
mod acl_entry;
mod bridges;
#[cfg(test)]
mod bridges_tests;
mod certificates;
mod config;
mod database;
mod dynamic_security;
mod go_auth;
mod go_auth_rules;
mod limits;
mod listener;
mod listeners;
mod mount_point;
mod narrowing;
mod options;
mod passwords;
mod paths;
mod realm;
mod rights;
mod settings;
#[cfg(test)]
mod tests;
mod tls;
mod users;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::{Import, ImportError, Lacking, own_limits};
use bridges::Bridge;
use config::MosquittoConfig;
pub(crate) use database::STILL_RUNNING;
use paths::PathFinder;
use users::Users;

/// Reads the configuration file at `path`, and the files that it refers to. Sessions and messages
/// that have expired at `now_s`, in seconds since the Unix epoch, are left out.
pub fn read(path: &Path, now_s: u64) -> Result<Import, ImportError> {
    read_all(path, now_s).map_err(|error| match error {
        ImportError::Read { path: named, error }
            if named != path && error.kind() == ErrorKind::NotFound =>
        {
            let problem = format!(
                "cannot read {0}, because it does not exist; if it is in a container, copy it next \
                 to this file (`docker cp CONTAINER:{0} .`)",
                named.display()
            );
            ImportError::File { path: path.into(), problem }
        }
        error => error,
    })
}

fn read_all(path: &Path, now_s: u64) -> Result<Import, ImportError> {
    let mut paths = PathFinder::new(path);
    let config = MosquittoConfig::read(path, &mut paths)?;
    let mut import = Import::default();
    import.stops.extend(lacking(&config).summary());
    let listeners = settings::translate(&config, &mut import);
    tls::report(&config, now_s, &mut import);
    if !listeners.iter().any(|listener| listener.is_imported()) {
        let problem = format!(
            "no listener can be imported; fix the problems below in a copy of the file, and import \
             the copy:\n  {}",
            import.stops.join("\n  ")
        );
        return Err(ImportError::File { path: path.to_owned(), problem });
    }
    let users = Users::read(&listeners, &mut import)?;
    import.blocks.extend(users::block_other_prefixes(&config, now_s)?);
    let bridges = Bridge::all_of(&config)?;
    if config.last("persistence") == Some("true") {
        let database = database_file(&config, &mut paths);
        let database =
            database.map_err(|problem| ImportError::File { path: path.into(), problem })?;
        let is_bridge = |id: &str| bridges.iter().any(|bridge| bridge.has_local_id(id));
        database::read(&database, now_s, &users, &is_bridge, &mut import)?;
    }
    bridges.iter().for_each(|bridge| bridge.add_to(&mut import));
    limits::set_queue_limit(&config, &mut import);
    own_limits::report(&mut import);
    users::note_affected_client_ids(&mut import);
    import.notes.extend(paths.notes());
    // Several listeners can use the same file.
    import.remove_repeated_lines();
    Ok(import)
}

fn lacking(config: &MosquittoConfig) -> Lacking {
    let mut backends = config.settings.iter().filter(|line| line.key.ends_with("_opt_backends"));
    Lacking {
        mongodb: backends.any(|line| line.value.split(',').any(|name| name.trim() == "mongo")),
        rabbitmq: false,
        pre_shared_keys: config
            .settings
            .iter()
            .any(|it| it.key == "psk_hint" || it.key == "bridge_psk"),
    }
}

/// A missing file is normal. A missing folder means that the data is elsewhere.
fn database_file(config: &MosquittoConfig, paths: &mut PathFinder) -> Result<PathBuf, String> {
    let name = config.last("persistence_file").unwrap_or("mosquitto.db");
    let configured = Path::new(config.last("persistence_location").unwrap_or(".")).join(name);
    let file = paths.find(&configured.to_string_lossy())?;
    if file.exists() {
        return Ok(file);
    }
    let folder = paths.find(&configured.with_file_name("").to_string_lossy())?;
    if folder.try_exists().unwrap_or(true) {
        return Ok(folder.join(file.file_name().unwrap_or_default()));
    }
    Err(format!(
        "cannot read {0}, because its folder does not exist; copy the database next to this file \
         (`docker cp CONTAINER:{0} .`), or remove `persistence true` to import no sessions",
        configured.display()
    ))
}

//! Builds one [`Config`], which contains the configuration of each module, from the settings.
//!
//! `config/sluice.yml` documents each setting and contains its default. To find out where a setting
//! is used, search for its key in `src/config`. Each setting is read into a field of one module's
//! configuration. The crate `sluice_settings` looks up the value in the file and the environment.

mod auto;
mod kafka;
mod listeners;
mod message_history;
mod modules;
mod problems;
pub(crate) mod record_limit;
mod redis;
mod security;
mod storage;
mod volume;

#[cfg(test)]
mod documentation_tests;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use sluice_settings::{self as settings, Reader, Schema, Setting, redact};

pub use sluice_settings::{ConfigErrors, EffectiveSetting, Env, Origin};
pub use storage::{EmbeddedConfig, EngineKind, Retention, StorageConfig};

/// The configuration of each module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub service: ServiceConfig,
    pub listener: sluice_listener::ListenerConfig,
    pub security: sluice_security::Config,
    pub accounts: sluice_accounts::AccountsConfig,
    pub session: sluice_session::Config,
    pub routing: sluice_routing::Config,
    pub delivery: sluice_delivery::DeliveryConfig,
    pub storage: StorageConfig,
    pub admin: sluice_admin::Config,
    pub telemetry: sluice_telemetry::Config,
    pub history: sluice_events::history::Config,
    pub message_history: sluice_storage::HistoryConfig,
    pub problems: sluice_server::problems::Config,
    /// The resources that integrations are allowed to access.
    pub integrations: sluice_integrations::TargetRestrictions,
    /// How often the state of the broker is published below `$SYS`; `None`: never.
    pub system_topics_interval: Option<Duration>,
    /// The optional license file (see [`crate::plan`]).
    pub plan_file: Option<PathBuf>,
    /// The value and origin of every setting, with secrets redacted, for display to operators.
    pub settings: Arc<[EffectiveSetting]>,
}

/// Settings of the process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceConfig {
    /// This node's name, never empty.
    pub id: Arc<str>,
    /// Memory that the process may use, from which limits are derived; `None`: unknown.
    pub memory_bytes: Option<u64>,
    /// Threads of the runtime; `None`: one per processor.
    pub worker_threads: Option<usize>,
    /// How long a shutdown waits for connections to end. A cluster node then waits for its pending
    /// writes, first to APPLICATION queues and then to Kafka. Each of these two steps has the same
    /// timeout, raised to at least 15 s. The deadline for the whole shutdown is this timeout plus
    /// 20 s, and can cut these steps short.
    pub shutdown_timeout: Duration,
    /// How fast a cluster node disconnects its clients when it is drained or shuts down.
    pub disconnects_per_second: usize,
}

/// A valid configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedConfig {
    pub config: Config,
    pub warnings: Vec<String>,
}

impl LoadedConfig {
    /// The settings that differ from their defaults.
    pub fn changed(&self) -> Vec<&EffectiveSetting> {
        self.config.settings.iter().filter(|setting| !setting.is_default).collect()
    }
}

/// The schema of all settings, including those of the authentication providers.
pub fn schema() -> Schema {
    static SCHEMA: LazyLock<Schema> =
        LazyLock::new(|| Schema::with(sluice_security::provider_settings()));
    SCHEMA.clone()
}

/// Like [`load`], with the environment of this process.
pub fn load_for_process(file: Option<&Path>) -> Result<LoadedConfig, ConfigErrors> {
    load(file, &settings::process_env())
}

/// Loads the configuration from the defaults, `env` and the optional `file`. Returns all errors at
/// once.
pub fn load(file: Option<&Path>, env: &Env) -> Result<LoadedConfig, ConfigErrors> {
    from_settings(schema().load(file, env)?)
}

/// Like [`load`], as if `file` contained `text`.
pub fn load_text(file: &Path, text: &str, env: &Env) -> Result<LoadedConfig, ConfigErrors> {
    from_settings(schema().load_text(Some(file), text, env)?)
}

/// Returns the address of the HTTP server, and whether it uses TLS. Errors in other settings do not
/// count: a running broker keeps their last valid version.
pub fn http_endpoint(file: Option<&Path>) -> Result<(SocketAddr, bool), ConfigErrors> {
    let env = settings::process_env();
    let mut settings = schema().load(file, &env).or_else(|errors| {
        let text = file.and_then(|file| sluice_user_files::read_text(file).ok());
        let section = text.map(|text| server_section(&text));
        section.and_then(|text| schema().load_text(file, &text, &env).ok()).ok_or(errors)
    })?;
    let keys @ [address, port, tls] = ["server.address", "server.port", "server.ssl.enabled"];
    settings.errors.retain(|error| keys.iter().any(|key| error.starts_with(key)));
    let mut r = Reader::new(&settings.by_key);
    let endpoint = (r.socket(address, port), r.flag(tls));
    let errors = [settings.errors, r.errors].concat();
    if errors.is_empty() { Ok(endpoint) } else { Err(ConfigErrors(errors)) }
}

/// Leaves out the other top-level sections of a file, because one of them may not be valid YAML.
fn server_section(text: &str) -> String {
    let mut is_kept = true;
    let keep = |line: &&str| {
        if line.starts_with(char::is_alphabetic) {
            is_kept = line.starts_with("server");
        }
        is_kept
    };
    text.split_inclusive('\n').filter(keep).collect()
}

fn from_settings(settings: settings::Settings) -> Result<LoadedConfig, ConfigErrors> {
    let mut reader = Reader::new(&settings.by_key);
    let mut config = modules::read(&mut reader);
    let errors = [settings.errors, reader.errors].concat();
    if !errors.is_empty() {
        return Err(ConfigErrors(errors));
    }
    let warnings = [settings.warnings, reader.warnings].concat();
    let effective = settings.by_key.into_iter().map(|(key, Setting { text, origin, default })| {
        let value = redact(&key, &text).to_owned();
        let is_default = text == default;
        let digest = BuildHasherDefault::<DefaultHasher>::new().hash_one(&text);
        EffectiveSetting { key, value, origin, is_default, digest }
    });
    config.settings = effective.collect();
    Ok(LoadedConfig { config, warnings })
}

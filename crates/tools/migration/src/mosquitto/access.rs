//! Reads which files and plugins control the access to each listener.

use std::path::PathBuf;

use super::config::{ConfigLine, MosquittoConfig};

const KEYS: [&str; 5] =
    ["acl_file", "allow_anonymous", "listener_allow_anonymous", "password_file", "plugin_use"];
/// The settings that load a plugin. Its options follow.
const LOADERS: [&str; 4] = ["auth_plugin", "global_plugin", "plugin", "plugin_load"];

/// Who can connect to a listener, and what they may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Access {
    pub(super) allows_anonymous: bool,
    pub(super) password_file: Option<PathBuf>,
    pub(super) acl_file: Option<PathBuf>,
    pub(super) dynamic_security_file: Option<PathBuf>,
    /// Such a plugin can refuse any client and any topic.
    pub(super) has_unknown_plugin: bool,
}

enum Plugin {
    DynamicSecurity(PathBuf),
    PasswordFile(PathBuf),
    AclFile(PathBuf),
    SqlitePersistence,
    Unknown,
}

impl Access {
    /// Reads the settings that apply to the listener with this number.
    pub(super) fn of_listener(config: &MosquittoConfig, listener: usize) -> Self {
        let per_listener = config.last("per_listener_settings") == Some("true");
        let mut access = Self { allows_anonymous: config.is_local_only(), ..Self::default() };
        let mut anonymous_override = None;
        for (index, line) in config.settings.iter().enumerate() {
            let is_own = line.listener == listener;
            match line.key.as_str() {
                "global_plugin" => access.add(Plugin::loaded_at(config, index)),
                "plugin_use" if is_own => access.add(Plugin::named(config, &line.value)),
                "listener_allow_anonymous" if is_own => {
                    anonymous_override = Some(line.value == "true");
                }
                _ if per_listener && !is_own => {}
                "allow_anonymous" => access.allows_anonymous = line.value == "true",
                "password_file" => access.password_file = Some(PathBuf::from(&line.value)),
                "acl_file" => access.acl_file = Some(PathBuf::from(&line.value)),
                "plugin" | "auth_plugin" => access.add(Plugin::loaded_at(config, index)),
                _ => {}
            }
        }
        access.allows_anonymous =
            anonymous_override.unwrap_or(access.allows_anonymous) && !access.has_unknown_plugin;
        access
    }

    fn add(&mut self, plugin: Plugin) {
        // Two files of one kind cannot be combined.
        self.has_unknown_plugin |= match plugin {
            Plugin::DynamicSecurity(file) => self.dynamic_security_file.replace(file).is_some(),
            Plugin::PasswordFile(file) => self.password_file.replace(file).is_some(),
            Plugin::AclFile(file) => self.acl_file.replace(file).is_some(),
            Plugin::SqlitePersistence => false,
            Plugin::Unknown => true,
        };
    }

    pub(super) fn checks_passwords(&self) -> bool {
        self.password_file.is_some() || self.dynamic_security_file.is_some()
    }

    /// Without passwords, Mosquitto believes any user name, and applies that user's rules.
    pub(super) fn accepts_any_username(&self) -> bool {
        self.allows_anonymous && !self.checks_passwords()
    }
}

impl Plugin {
    /// Recognizes the plugins that come with Mosquitto by the name of their library.
    fn loaded_at(config: &MosquittoConfig, index: usize) -> Self {
        let file = |name| {
            let following = config.settings[index + 1..].iter();
            let mut options = following.take_while(|line| !LOADERS.contains(&line.key.as_str()));
            options
                .find(|line| option_name(&line.key) == Some(name))
                .map(|line| (&line.value).into())
        };
        let mut parts = config.settings[index].value.rsplit(['/', '\\', ' ', '.']);
        let known = parts.find_map(|part| match part {
            "mosquitto_dynamic_security" => file("config_file").map(Self::DynamicSecurity),
            "mosquitto_password_file" => file("password_file").map(Self::PasswordFile),
            "mosquitto_acl_file" => file("acl_file").map(Self::AclFile),
            "mosquitto_persist_sqlite" => Some(Self::SqlitePersistence),
            _ => None,
        });
        known.unwrap_or(Self::Unknown)
    }

    fn named(config: &MosquittoConfig, name: &str) -> Self {
        let loads_it = |line: &ConfigLine| {
            line.key == "plugin_load" && line.value.split_whitespace().next() == Some(name)
        };
        let index = config.settings.iter().position(loads_it);
        index.map_or(Self::Unknown, |index| Self::loaded_at(config, index))
    }
}

fn option_name(key: &str) -> Option<&str> {
    key.strip_prefix("plugin_opt_").or(key.strip_prefix("auth_opt_"))
}

pub(super) fn is_access_key(key: &str) -> bool {
    KEYS.contains(&key) || LOADERS.contains(&key) || option_name(key).is_some()
}

pub(super) fn plugin_notes(config: &MosquittoConfig) -> impl Iterator<Item = String> {
    let lines = config.settings.iter().enumerate();
    lines.filter(|(_, line)| LOADERS.contains(&line.key.as_str())).filter_map(|(index, line)| {
        let note = match Plugin::loaded_at(config, index) {
            Plugin::PasswordFile(_) | Plugin::AclFile(_) => return None,
            Plugin::DynamicSecurity(_) => {
                "each client gets a copy of the rules of its roles and groups; manage them with \
                 `sluice ctl` or the console, because Sluice has no $CONTROL topics"
            }
            Plugin::SqlitePersistence => "sessions and messages in SQLite are not imported",
            Plugin::Unknown => {
                "Sluice cannot run plugins, and refuses the clients that this plugin authenticated; \
                 create credentials for them (docs/security-credentials.md)"
            }
        };
        Some(format!("{}: {note}", line.location()))
    })
}

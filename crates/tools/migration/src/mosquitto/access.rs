//! Reads which files and plugins control the access to each listener.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::config::{ConfigLine, MosquittoConfig};
use super::go_auth::GoAuth;
use crate::Import;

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
    pub(super) go_auth: Option<GoAuth>,
    /// Such a plugin can refuse any client and any topic.
    pub(super) has_unknown_plugin: bool,
}

const UNKNOWN: Plugin = Plugin::Unknown("Sluice cannot run plugins");

enum Plugin {
    DynamicSecurity(PathBuf),
    PasswordFile(PathBuf),
    AclFile(PathBuf),
    GoAuth(GoAuth),
    SqlitePersistence,
    Sparkplug,
    /// One of Mosquitto's examples that neither authenticates nor authorizes.
    Example,
    /// Says why it cannot be imported.
    Unknown(&'static str),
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
        access.has_unknown_plugin |=
            access.go_auth.is_some() && access.dynamic_security_file.is_some();
        // go-auth refuses clients without a user name.
        access.allows_anonymous = anonymous_override.unwrap_or(access.allows_anonymous)
            && !access.has_unknown_plugin
            && access.go_auth.is_none();
        access
    }

    fn add(&mut self, plugin: Plugin) {
        // Two files of one kind cannot be combined.
        self.has_unknown_plugin |= match plugin {
            Plugin::DynamicSecurity(file) => self.dynamic_security_file.replace(file).is_some(),
            Plugin::PasswordFile(file) => self.password_file.replace(file).is_some(),
            Plugin::AclFile(file) => self.acl_file.replace(file).is_some(),
            Plugin::GoAuth(plugin) => self.go_auth.replace(plugin).is_some(),
            Plugin::SqlitePersistence | Plugin::Sparkplug | Plugin::Example => false,
            Plugin::Unknown(_) => true,
        };
    }

    pub(super) fn checks_passwords(&self) -> bool {
        self.password_file.is_some()
            || self.dynamic_security_file.is_some()
            || self.go_auth.is_some()
    }

    /// go-auth, if it checks the passwords. In Mosquitto 2.0, `password_file` decides before it.
    pub(super) fn go_auth_logins(&self) -> Option<&GoAuth> {
        self.go_auth.as_ref().filter(|_| self.password_file.is_none() && !self.has_unknown_plugin)
    }

    pub(super) fn has_rules(&self) -> bool {
        self.acl_file.is_some() || self.dynamic_security_file.is_some() || self.go_auth.is_some()
    }

    /// Without passwords, Mosquitto believes any user name, and applies that user's rules.
    pub(super) fn accepts_any_username(&self) -> bool {
        self.allows_anonymous && !self.checks_passwords()
    }
}

impl Plugin {
    /// Recognizes a plugin by the name of its library.
    fn loaded_at(config: &MosquittoConfig, index: usize) -> Self {
        let options = options_at(config, index);
        if is_go_auth(&config.settings[index]) {
            let first = config.settings.iter().position(is_go_auth).unwrap_or(index);
            return match GoAuth::new(options.clone()) {
                Ok(plugin)
                    if (plugin.database().is_some()
                        || ["user", "acl"].iter().any(|it| plugin.asks_service(it)))
                        && options != options_at(config, first) =>
                {
                    Self::Unknown(
                        "only the first instance of go-auth can use a database or a service",
                    )
                }
                result => result.map_or_else(Self::Unknown, Self::GoAuth),
            };
        }
        if library(&config.settings[index]).contains("authplug.") {
            return GoAuth::of_auth_plug(options).map_or_else(Self::Unknown, Self::GoAuth);
        }
        let file = |name: &str| options.get(name).map(PathBuf::from);
        let mut parts = config.settings[index].value.rsplit(['/', '\\', ' ', '.']);
        let known = parts.find_map(|part| match part {
            "mosquitto_dynamic_security" => file("config_file").map(Self::DynamicSecurity),
            "mosquitto_password_file" => file("password_file").map(Self::PasswordFile),
            "mosquitto_acl_file" => file("acl_file").map(Self::AclFile),
            "mosquitto_persist_sqlite" => Some(Self::SqlitePersistence),
            "mosquitto_sparkplug_aware" => Some(Self::Sparkplug),
            "mosquitto_add_properties"
            | "mosquitto_client_lifetime_stats"
            | "mosquitto_connection_state"
            | "mosquitto_message_timestamp"
            | "mosquitto_payload_size_stats" => Some(Self::Example),
            _ => None,
        });
        known.unwrap_or(UNKNOWN)
    }

    fn named(config: &MosquittoConfig, name: &str) -> Self {
        let loads_it = |line: &ConfigLine| {
            line.key == "plugin_load" && line.value.split_whitespace().next() == Some(name)
        };
        let index = config.settings.iter().position(loads_it);
        index.map_or(UNKNOWN, |index| Self::loaded_at(config, index))
    }
}

fn is_go_auth(line: &ConfigLine) -> bool {
    LOADERS.contains(&line.key.as_str()) && library(line).contains("goauth")
}

fn library(loader: &ConfigLine) -> String {
    loader.value.to_ascii_lowercase().replace(['-', '_'], "")
}

fn options_at(config: &MosquittoConfig, index: usize) -> BTreeMap<String, String> {
    let following = config.settings[index + 1..].iter();
    let own = following.take_while(|line| !LOADERS.contains(&line.key.as_str()));
    own.filter_map(|line| Some((line.plugin_option()?.to_owned(), line.value.clone()))).collect()
}

pub(super) fn is_access_line(line: &ConfigLine) -> bool {
    let key = line.key.as_str();
    KEYS.contains(&key) || LOADERS.contains(&key) || line.plugin_option().is_some()
}

pub(super) fn report_plugins(config: &MosquittoConfig, import: &mut Import) {
    let lines = config.settings.iter().enumerate();
    for (index, line) in lines.filter(|(_, line)| LOADERS.contains(&line.key.as_str())) {
        let mut note = |text: &str| import.notes.push(format!("{}: {text}", line.location()));
        let mut stop = |text: &str| import.stops.push(format!("{}: {text}", line.location()));
        match Plugin::loaded_at(config, index) {
            Plugin::GoAuth(plugin) if plugin.is_auth_plug() => note(
                "clients without a user name are refused; if the plugin was built with RAW_SALT, \
                 its users need new passwords",
            ),
            Plugin::PasswordFile(_) | Plugin::AclFile(_) | Plugin::GoAuth(_) => {}
            Plugin::DynamicSecurity(_) => {
                note("each client gets a copy of the rules of its roles and groups");
                stop(
                    "clients of $CONTROL/dynamic-security, such as mosquitto_ctrl, get no answers; \
                     use `sluice ctl`, the console or the REST API",
                );
            }
            Plugin::Sparkplug => note("Sluice is Sparkplug aware without a plugin"),
            Plugin::SqlitePersistence => stop(
                "sessions and messages in SQLite are not imported, so clients must subscribe again",
            ),
            Plugin::Example => {
                stop("clients lose the properties or messages that this plugin adds")
            }
            Plugin::Unknown(reason) => stop(&format!(
                "{reason}, so the clients that this plugin authenticated are refused; create \
                 credentials for them (docs/security-credentials.md)"
            )),
        }
    }
}

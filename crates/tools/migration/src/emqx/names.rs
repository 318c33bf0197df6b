//! Reads the settings with which EMQX replaces the client ID or the user name in CONNECT. Sluice
//! can only use the user name as the ID, so a client chooses what its credential does not specify.

use serde_json::Value;

use super::values::is_set;
use crate::Import;

const USERNAME_AS_CLIENT_ID: &str = "use_username_as_clientid";

/// The settings with which EMQX overrides the client IDs and user names of its clients.
pub(super) struct NameOverrides {
    /// Whether the user name replaces the client ID on all listeners.
    pub(super) client_id_is_username: bool,
    /// The keys of the settings that replace the client ID, and are not translated.
    client_id_settings: Vec<String>,
    /// The keys of the settings that replace the user name. They are not translated either.
    username_settings: Vec<String>,
}

impl NameOverrides {
    pub(super) fn read(config: &Value) -> Self {
        // A zone overrides the settings under `mqtt` for some listeners.
        let zones = config["zones"].as_object().into_iter().flatten();
        let mut sections = vec![("mqtt".to_owned(), &config["mqtt"])];
        sections.extend(zones.map(|(name, zone)| (format!("zones.{name}.mqtt"), &zone["mqtt"])));
        let enabled = |key: &str| -> Vec<String> {
            let matching = sections.iter().filter(|(_, section)| is_set(&section[key]));
            matching.map(|(path, _)| format!("{path}.{key}")).collect()
        };
        let mut client_id_settings = enabled("peer_cert_as_clientid");
        client_id_settings.extend(enabled("clientid_override"));
        let client_id_is_username = client_id_settings.is_empty()
            && is_set(&config["mqtt"][USERNAME_AS_CLIENT_ID])
            && sections.iter().all(|(_, section)| section[USERNAME_AS_CLIENT_ID] != "false");
        if !client_id_is_username {
            client_id_settings.extend(enabled(USERNAME_AS_CLIENT_ID));
        }
        let username_settings = enabled("peer_cert_as_username");
        Self { client_id_is_username, client_id_settings, username_settings }
    }

    /// Returns the topic rule placeholder that a client could forge after the import: EMQX replaced
    /// its value, but Sluice takes it from CONNECT. The password protects only the field that
    /// identifies the user: the client ID if `users_are_client_ids`, and otherwise the user name.
    pub(super) fn forgeable_placeholder(&self, users_are_client_ids: bool) -> Option<&'static str> {
        if users_are_client_ids {
            (!self.username_settings.is_empty()).then_some("${username}")
        } else {
            (!self.client_id_settings.is_empty()).then_some("${clientId}")
        }
    }

    /// The settings that replace the name under which the built-in database finds a user.
    pub(super) fn of_users(self, authenticator: &Value) -> Vec<String> {
        match self.users_are_client_ids(authenticator) {
            true => self.client_id_settings,
            false => self.username_settings,
        }
    }

    pub(super) fn users_are_client_ids(&self, authenticator: &Value) -> bool {
        authenticator["user_id_type"] == "clientid" && !self.client_id_is_username
    }

    /// The placeholders whose values EMQX replaces, but Sluice takes from CONNECT.
    pub(super) fn replaced(&self) -> Vec<&'static str> {
        [false, true].into_iter().filter_map(|by_id| self.forgeable_placeholder(by_id)).collect()
    }

    /// With a name that clients can now choose, an authenticator or a source would allow too much.
    pub(super) fn check_unused(&self, config: &Value) -> Result<(), String> {
        let all_text = config.to_string().replace("${.", "${");
        match self.replaced().into_iter().map(str::to_lowercase).find(|it| all_text.contains(it)) {
            Some(name) => {
                Err(format!("clients can choose {name} in Sluice, but could not in EMQX"))
            }
            None => Ok(()),
        }
    }

    pub(super) fn report(self, import: &mut Import) {
        if self.client_id_is_username {
            import.notes.push(
                "mqtt.use_username_as_clientid: users, rules and bans for client IDs now apply to \
                 user names, and clients without a user name cannot connect"
                    .into(),
            );
        }
        let keys = [self.client_id_settings, self.username_settings].concat();
        if !keys.is_empty() {
            import.stops.push(format!(
                "{}: Sluice takes these names from CONNECT, so clients without a password cannot \
                 connect, and denials for such a name apply to everybody (docs/migration-emqx.md)",
                keys.join(", ")
            ));
        }
    }
}

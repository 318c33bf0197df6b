//! Reads the settings with which EMQX replaces the client ID or the user name in CONNECT. Sluice
//! has no such settings, so a client chooses both freely unless its credential specifies them.

use serde_json::Value;

const USERNAME_AS_CLIENT_ID: &str = "use_username_as_clientid";

/// The settings with which EMQX overrides the client IDs and user names of its clients.
pub(super) struct NameOverrides {
    /// Whether the user name replaces the client ID on all listeners.
    pub(super) client_id_is_username: bool,
    /// The keys of the settings that replace the client ID, and are not translated.
    pub(super) client_id_settings: Vec<String>,
    /// The keys of the settings that replace the user name. They are not translated either.
    pub(super) username_settings: Vec<String>,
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
}

fn is_set(value: &Value) -> bool {
    value.as_str().is_some_and(|text| !matches!(text, "" | "false" | "disabled"))
}

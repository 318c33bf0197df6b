//! Finds the authenticator of the built-in database.

use serde_json::Value;

use super::archive::Archive;
use super::names::NameOverrides;
use super::values::{entries, is_enabled};

pub(super) fn enabled_authenticators(archive: &Archive) -> impl Iterator<Item = &Value> {
    entries(&archive.config["authentication"]).iter().filter(|config| is_enabled(config))
}

pub(super) fn authenticator(config: &Value) -> Option<&Value> {
    entries(&config["authentication"]).iter().find(|it| {
        is_enabled(it)
            && it["backend"] == "built_in_database"
            && it["mechanism"] == "password_based"
    })
}

/// Whether the built-in database identifies its users by client ID instead of by user name.
pub(super) fn are_client_ids(archive: &Archive) -> bool {
    let names = NameOverrides::read(&archive.config);
    authenticator(&archive.config).is_some_and(|it| names.users_are_client_ids(it))
}

//! Finds the authenticator of the built-in database.

use serde_json::Value;

use super::archive::Archive;
use super::names::NameOverrides;
use super::values::{entries, is_enabled};

pub(super) fn enabled_authenticators(archive: &Archive) -> impl Iterator<Item = &Value> {
    entries(&archive.config["authentication"]).iter().filter(|config| is_enabled(config))
}

pub(super) fn is_built_in(config: &Value) -> bool {
    config["backend"] == "built_in_database" && config["mechanism"] == "password_based"
}

/// Whether the built-in database identifies its users by client ID instead of by user name.
pub(super) fn are_client_ids(archive: &Archive) -> bool {
    let authenticator = enabled_authenticators(archive).find(|config| is_built_in(config));
    authenticator.is_some_and(|config| config["user_id_type"] == "clientid")
        && !NameOverrides::read(&archive.config).client_id_is_username
}

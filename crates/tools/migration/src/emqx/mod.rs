//! Reads the output of `emqx ctl data export`: users, topic rules, banned clients, retained
//! messages, rules and settings of EMQX 5 and later. EMQX does not export sessions.

mod archive;
mod denial;
mod hocon;
mod message_rules;
mod names;
mod retained;
mod rule_engine;
mod rule_fields;
mod rules;
mod settings;
mod sql;
mod term;
mod users;

use std::collections::HashSet;
use std::path::Path;

use super::{Import, ImportError};
use archive::Archive;
use names::NameOverrides;
use rules::Rules;

pub use rule_engine::translate as translate_rules;

/// Tables that are not imported, each with a description.
const SKIPPED_TABLES: [(&str, &str); 8] = [
    ("emqx_acl_ns", "namespaced topic rules"),
    ("emqx_admin", "dashboard users"),
    ("emqx_app", "API keys"),
    ("emqx_authn_mnesia_ns", "namespaced users"),
    ("emqx_authn_scram_mnesia", "users who authenticate with SCRAM"),
    ("emqx_authn_scram_mnesia_ns", "namespaced SCRAM users"),
    ("emqx_enhanced_authn_scram_mnesia", "users who authenticate with SCRAM"),
    ("emqx_psk", "pre-shared keys"),
];

/// Reads the archive. Messages and bans that have expired at `now_s`, in seconds since the epoch,
/// are left out.
pub fn read(path: &Path, now_s: u64) -> Result<Import, ImportError> {
    let archive = Archive::read(path)?;
    let file_error = |problem| ImportError::File { path: path.into(), problem };
    let mut import = Import::default();
    settings::translate(&archive.config, &mut import);
    message_rules::translate(&archive, &mut import);
    translate_rules(&archive.config, &mut import);
    let rules = Rules::read(&archive, &mut import.notes).map_err(file_error)?;
    users::read(&archive, &rules, &mut import);
    users::read_banned(&archive, now_s, &mut import);
    retained::read(&archive, now_s, &mut import).map_err(file_error)?;
    note_differences(&archive, &rules, &mut import);

    let names = NameOverrides::read(&archive.config);
    if names.client_id_is_username {
        import.notes.push(
            "mqtt.use_username_as_clientid: users, rules and bans for client IDs now apply to user \
             names; Sluice does not replace client IDs, so each client must send a unique one"
                .into(),
        );
    }
    let mut restrictions = settings::listener_restrictions(&archive.config);
    restrictions.extend(names.client_id_settings);
    restrictions.extend(names.username_settings);
    if !restrictions.is_empty() {
        import.notes.push(format!(
            "settings that restrict clients, not translated: {}; the settings above refuse \
             anonymous clients, but users have more access than before until you replace these \
             restrictions (docs/migration.md)",
            restrictions.join(", ")
        ));
    }
    // EMQX lets everybody connect until an authenticator is enabled. Their topic rules are not
    // translated, so Sluice must refuse them if a topic rule or a listener setting may have
    // restricted them in EMQX.
    let allows_anonymous = users::allows_anonymous(&archive)
        && !rules.restricts_anonymous_clients()
        && restrictions.is_empty();
    import.settings.push(("security.allow-anonymous".into(), allows_anonymous.to_string()));
    if allows_anonymous {
        import.notes.push(
            "the export contains no authentication, so the settings above let everybody connect; \
             check whether emqx.conf or a listener requires authentication"
                .into(),
        );
    }
    let has_users = !import.credentials.is_empty();
    import.settings.push(("security.mqtt.basic.enabled".into(), has_users.to_string()));
    Ok(import)
}

/// Adds notes for the rules, tables and sessions that are not imported.
fn note_differences(archive: &Archive, rules: &Rules, import: &mut Import) {
    let known: HashSet<_> = import
        .credentials
        .iter()
        .map(|credential| (credential.username.as_deref(), credential.client_id.as_deref()))
        .collect();
    let mut without_credential: Vec<&str> = rules
        .names()
        .filter(|names| !known.contains(names))
        .filter_map(|(username, client_id)| username.or(client_id))
        .collect();
    without_credential.sort_unstable();
    without_credential.dedup();
    if !without_credential.is_empty() {
        import.notes.push(format!(
            "topic rules for user names or client IDs without a password: {}; not imported",
            without_credential.join(", ")
        ));
    }
    if users::allows_anonymous(archive) && rules.restricts_anonymous_clients() {
        import.notes.push(
            "topic rules for clients without credentials: not supported, so the settings above \
             refuse these clients; see anonymous_credential in docs/security-credentials.md"
                .into(),
        );
    }
    for (table, description) in SKIPPED_TABLES {
        let count = archive.rows(table).len();
        if count > 0 {
            import.notes.push(format!("{description}: {count} not imported"));
        }
    }
    import.notes.push(
        "sessions and queued messages: EMQX does not export them; clients must subscribe again \
         when they connect"
            .into(),
    );
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_name_with_rules_as_user_and_as_client_is_listed_once() {
        let rules = r#"{allow, {user, "a"}, all, ["t"]}.
                       {allow, {user, "b"}, all, ["t"]}.
                       {allow, {client, "a"}, all, ["t"]}."#;
        let sources = json!([{ "type": "file", "rules": rules }]);
        let config = json!({ "authorization": { "sources": sources } });
        let archive = Archive { config, ..Archive::default() };
        let rules = Rules::read(&archive, &mut Vec::new()).expect("the rules are valid");
        let mut import = Import::default();
        note_differences(&archive, &rules, &mut import);
        let note = &import.notes[0];
        assert!(note.ends_with("without a password: a, b; not imported"), "{note}");
    }
}

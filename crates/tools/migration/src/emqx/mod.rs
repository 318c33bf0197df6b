//! Reads the output of `emqx ctl data export`: users, topic rules, banned clients, retained
//! messages, rules and settings of EMQX 5 and later. EMQX does not export sessions.

mod anonymous;
mod archive;
mod authentication;
mod built_in;
mod condition;
mod data_sources;
mod database;
mod defaults;
mod denial;
mod entry_keys;
mod hocon;
mod http_login;
mod insert;
mod lacking;
mod listeners;
mod message_rules;
mod names;
mod precondition;
mod retained;
mod rule_engine;
mod rule_fields;
mod rules;
mod sections;
mod settings;
mod sql;
mod targets;
mod term;
mod token_login;
mod topic_service;
mod users;
mod values;

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use sluice_security::ImportedCredential;

use super::{Import, ImportError, own_limits};
use archive::Archive;
use authentication::Chain;
use names::NameOverrides;
use rules::Rules;

pub use rule_engine::translate as translate_rules;

/// What the operator knows about the settings that EMQX does not export.
#[derive(Clone, Copy)]
pub struct Unexported {
    /// They contain no authenticator.
    pub allow_anonymous: bool,
    /// They deny no topic.
    pub allow_all_topics: bool,
}

/// Reads the archive. Messages and bans that have expired at `now_s`, in seconds since the epoch,
/// are left out.
pub fn read(path: &Path, now_s: u64, unexported: Unexported) -> Result<Import, ImportError> {
    let archive = Archive::read(path)?;
    translate(&archive, now_s, unexported)
        .map_err(|problem| ImportError::File { path: path.into(), problem })
}

/// Translates the text of `cluster.hocon`, as if the archive contained nothing else.
pub fn translate_config(text: &str) -> Result<Import, String> {
    let unexported = Unexported { allow_anonymous: true, allow_all_topics: true };
    translate(&Archive { config: hocon::parse(text)?, ..Archive::default() }, 0, unexported)
}

fn translate(archive: &Archive, now_s: u64, unexported: Unexported) -> Result<Import, String> {
    let Unexported { allow_anonymous, allow_all_topics } = unexported;
    let mut import = Import::default();
    import.stops.extend(lacking::find(archive).summary());
    settings::translate(&archive.config, &mut import);
    let listeners = listeners::translate(&archive.config, &mut import);
    let chain = Chain::read(archive, &listeners, &mut import);
    let rules = Rules::read(archive, chain.database_source, allow_all_topics, &mut import)?;
    chain.add_to(&rules, &listeners, &mut import);
    users::read(archive, &rules, &mut import);
    let has_users = !import.credentials.is_empty();
    let is_enabled = has_users && !chain.stays_off("basic");
    import.settings.push(("security.mqtt.basic.enabled".into(), is_enabled.to_string()));
    let has_anonymous =
        anonymous::translate(archive, &listeners, &rules, allow_anonymous, &mut import);
    if has_users || has_anonymous {
        report_unused_rules(&rules, has_anonymous, &mut import);
        report_widened_denials(&rules, has_anonymous, &mut import);
    }
    if chain.database_source.is_some()
        && (has_users || has_anonymous || chain.has("http") || chain.has("jwt"))
    {
        import.stops.push(
            "topic rules in the database apply only to clients that log in with it: all others \
             may use only the topics that an earlier source allows (docs/migration-emqx.md)"
                .into(),
        );
    }
    NameOverrides::read(&archive.config).report(&mut import);
    users::read_banned(archive, now_s, &mut import);
    retained::read(archive, now_s, &mut import);
    message_rules::translate(archive, has_anonymous, &mut import);
    translate_rules(&archive.config, &mut import);
    sections::report(archive, &mut import);
    own_limits::report(&mut import);
    defaults::report(&archive.config, &mut import);
    // Several listeners or rules can use the same setting.
    import.remove_repeated_lines();
    Ok(import)
}

/// A stored credential allows topics only for the name with which its clients log in.
fn report_unused_rules(rules: &Rules, has_anonymous: bool, import: &mut Import) {
    let known: HashSet<_> = import
        .credentials
        .iter()
        .map(|credential| (credential.username.as_deref(), credential.client_id.as_deref()))
        .collect();
    let unused: BTreeSet<&str> = rules
        .names()
        .filter(|names| has_anonymous || !known.contains(names))
        .filter_map(|(username, client_id)| username.or(client_id))
        .collect();
    if !unused.is_empty() {
        import.stops.push(format!(
            "topic rules for user names or client IDs without a password: {}; they allow nothing \
             to anonymous clients, or to built-in users with another login",
            Vec::from_iter(unused).join(", ")
        ));
    }
}

fn report_widened_denials(rules: &Rules, has_anonymous: bool, import: &mut Import) {
    let any = |test: fn(&ImportedCredential) -> bool| import.credentials.iter().any(test);
    let any_username = has_anonymous || any(|credential| credential.username.is_none());
    let any_client_id = has_anonymous || any(|credential| credential.client_id.is_none());
    let denials = rules.describe_named_denials(any_username, any_client_id);
    if !denials.is_empty() {
        import.stops.push(format!(
            "topic rules that now deny all built-in users and anonymous clients that can choose \
             this name: {}",
            denials.join("; ")
        ));
    }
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
        let rules = Rules::read(&archive, None, false, &mut Import::default())
            .expect("the rules are valid");
        let mut import = Import::default();
        report_unused_rules(&rules, false, &mut import);
        let note = &import.stops[0];
        assert!(note.contains("without a password: a, b; "), "{note}");
    }
}

//! Translates who may connect: users with a password or a certificate, and anonymous clients.

use std::collections::{BTreeSet, HashSet};

use sluice_security::{
    AuthRules, Block, BlockType, CredentialValue, MatchTarget, owner_of_certificate, owner_of_user,
};

use super::config::MosquittoConfig;
use super::listener::{Login, MosquittoListener};
use super::realm::Realm;
use crate::{Import, ImportError};

/// Such an ID would add levels or wildcards to the rule's topic filter.
const CLIENT_ID_NOTE: &str = "for a client ID with /, + or #, a rule with %c allows nothing, and a \
                              denial with %c applies to more topics";

/// The imported users and how they log in. Used to find the owner of each imported session: the
/// user or certificate that may resume the session.
#[derive(Default)]
pub(super) struct Users {
    /// The imported users who log in with the user name in CONNECT, as opposed to a certificate.
    names: HashSet<String>,
    /// How clients log in, if that is the same on all listeners of Mosquitto.
    login: Option<Login>,
    /// Whether any listener of Mosquitto accepts anonymous clients.
    allows_anonymous: bool,
    /// Whether there are more users, in a database or an HTTP service.
    has_database: bool,
}

impl Users {
    /// Adds the credentials to `import`, and the settings that enable them.
    pub(super) fn read(
        listeners: &[MosquittoListener],
        import: &mut Import,
    ) -> Result<Self, ImportError> {
        let login = listeners.first().map(MosquittoListener::login);
        let login = login.filter(|login| listeners.iter().all(|other| other.login() == *login));
        let allows_anonymous = listeners.iter().any(|listener| listener.access.allows_anonymous);
        let imported: Vec<_> = listeners.iter().filter(|listener| listener.is_imported()).collect();
        set_providers(&imported, import);
        set_anonymous_access(&imported, import);
        let mut names_with_rules = BTreeSet::new();
        for realm in Realm::all_of(&imported) {
            names_with_rules.extend(realm.add_to(import)?);
        }
        let names: HashSet<_> =
            import.credentials.iter().filter_map(|user| user.username.clone()).collect();
        // If certificate users were imported, assume that the remaining names belong to them.
        let unknown: Vec<_> =
            names_with_rules.into_iter().filter(|name| !names.contains(name)).collect();
        let has_database = imported.iter().any(|it| it.uses_database() || it.uses_http_login());
        if !unknown.is_empty() && !has_database && import.other_credentials.is_empty() {
            import.notes.push(format!(
                "these users have rules, but are not imported, because they have no password or \
                 are disabled: {}",
                unknown.join(", ")
            ));
        }
        adapt_to_rules(has_database, import);
        Ok(Self { names, login, allows_anonymous, has_database })
    }

    /// Returns the owner of a session whose client last connected as `username`. If it is unclear
    /// how the client logs in, the session gets no owner, because a wrong one would lock the client
    /// out. The port in the database does not identify the listener: Mosquitto up to 2.0.15 can
    /// store a stale port for an offline session.
    pub(super) fn session_owner(&self, username: &str) -> Option<String> {
        match self.login? {
            // The session may be anonymous despite its user name: Mosquitto 2.0.11 stores an
            // anonymous session with the user name of an earlier session.
            Login::Password if self.allows_anonymous => None,
            Login::Password => {
                let is_known =
                    self.names.contains(username) || (self.has_database && !username.is_empty());
                is_known.then(|| owner_of_user(username))
            }
            Login::CommonName => (!username.is_empty()).then(|| owner_of_certificate(username)),
            Login::Subject => None,
        }
    }
}

/// Enables the providers, and keeps the listeners from using those of other listeners.
fn set_providers(listeners: &[&MosquittoListener], import: &mut Import) {
    let providers: BTreeSet<_> = listeners.iter().map(|listener| listener.provider()).collect();
    import
        .settings
        .extend(providers.iter().flatten().map(|(_, key)| ((*key).into(), "true".into())));
    let has_database = listeners.iter().any(|listener| listener.uses_database());
    import
        .settings
        .extend(has_database.then(|| ("security.mqtt.database.enabled".into(), "true".into())));
    let served = listeners.iter().filter(|listener| listener.uses_topic_service());
    let served: Vec<_> = served.map(|listener| listener.name.as_str()).collect();
    if !served.is_empty() && served.len() < listeners.len() {
        import.settings.push(("security.mqtt.topic-service.listeners".into(), served.join(",")));
    }
    let has_http = listeners.iter().any(|listener| listener.uses_http_login());
    for listener in listeners {
        // A client with a certificate is anonymous only on a listener that does not use `x509`.
        if providers.len() > 1 || has_database || has_http || listener.requires_certificate() {
            let name = listener.provider().map_or("none", |(name, _)| name);
            let database = if listener.uses_database() { ",database" } else { "" };
            let http = if listener.uses_http_login() { ",http" } else { "" };
            import
                .settings
                .push(listener.setting("auth_providers", &format!("{name}{http}{database}")));
        }
    }
}

/// Translates `clientid_prefixes` to a block of all other client IDs.
pub(super) fn block_other_prefixes(
    config: &MosquittoConfig,
    now_s: u64,
) -> Result<Option<Block>, ImportError> {
    let Some(line) = config.settings.iter().rfind(|line| line.key == "clientid_prefixes") else {
        return Ok(None);
    };
    // Each alternative matches the IDs that end, or differ from the prefix, at one position.
    let alternatives = line.value.chars().enumerate().map(|(position, character)| {
        format!(".{{{position}}}([^{}].*)?", regex::escape(&character.to_string()))
    });
    let block = Block {
        kind: BlockType::Regex,
        value: alternatives.collect::<Vec<_>>().join("|"),
        target: Some(MatchTarget::ByClientId),
        description: Some(format!("client IDs that do not start with {}", line.value)),
        expires_at_ms: None,
        created_ms: now_s * 1000,
    };
    match block.invalid_reason() {
        Some(_) => Err(line.error("the prefix is empty or too long")),
        None => Ok(Some(block)),
    }
}

fn set_anonymous_access(listeners: &[&MosquittoListener], import: &mut Import) {
    let mut open = listeners.to_vec();
    open.retain(|listener| listener.access.allows_anonymous && listener.login() == Login::Password);
    // A listener that is enabled later has no rules for anonymous clients, so it must not be open.
    let all_are_open =
        !open.is_empty() && listeners.iter().all(|listener| listener.provider().is_none());
    import.settings.push(("security.allow-anonymous".into(), all_are_open.to_string()));
    if !all_are_open {
        import
            .settings
            .extend(open.iter().map(|listener| listener.setting("allow_anonymous", "true")));
    }
}

/// Adds the setting and the notes that only clients with topic rules need.
fn adapt_to_rules(has_database: bool, import: &mut Import) {
    let mut lists: Vec<_> =
        import.credentials.iter().filter_map(|user| user.rules.as_ref()).collect();
    for draft in &import.other_credentials {
        if let CredentialValue::Certificate(certificate) = &draft.value {
            lists.extend(
                certificate.rules.iter().filter_map(|(_, AuthRules { rules, .. })| rules.as_ref()),
            );
        }
    }
    if lists.is_empty() && !has_database {
        return;
    }
    import.settings.push(("security.mqtt.ignore-denied-will".into(), "true".into()));
    if lists.into_iter().flatten().any(|rule| rule.filter.contains("${clientId}")) {
        import.notes.push(CLIENT_ID_NOTE.into());
    }
}

/// Names the clients that are known to be affected by the note on client IDs.
pub(super) fn note_affected_client_ids(import: &mut Import) {
    let ids = import.sessions.iter().map(|session| session.client_id.as_str());
    let affected: Vec<&str> = ids.filter(|id| id.contains(['/', '+', '#'])).collect();
    if !affected.is_empty() && import.notes.iter().any(|note| note == CLIENT_ID_NOTE) {
        import.stops.push(format!("{CLIENT_ID_NOTE}: {}", affected.join(", ")));
    }
}

#[cfg(test)]
mod tests {
    use super::super::settings;
    use super::*;

    const TLS: &str = "certfile /c\nrequire_certificate true";

    fn read(lines: &str) -> (Users, Import) {
        let mut import = Import::default();
        let listeners = settings::translate(&MosquittoConfig::from_text(lines), &mut import);
        (Users::read(&listeners, &mut import).expect("no file is read"), import)
    }

    #[test]
    fn an_anonymous_listener_does_not_open_the_others() {
        let local = "listener 1884 127.0.0.1\nallow_anonymous true";
        let websocket = "listener 9001\nprotocol websockets";
        let certificates = format!("listener 8883\n{TLS}\nuse_identity_as_username true");
        let only_tcp = &["listener.tcp.allow_anonymous"][..];
        for (lines, expected) in [
            (format!("{local}\n{websocket}"), only_tcp),
            (format!("{websocket}\n{local}"), only_tcp),
            (format!("{local}\n{websocket}\nallow_anonymous true"), &["security.allow-anonymous"]),
            (format!("allow_anonymous true\nport 1883\n{websocket}"), only_tcp),
            (format!("{local}\n{certificates}\nallow_anonymous true"), only_tcp),
            (format!("listener 1883\n{local}"), &["listener.tcp-1884.allow_anonymous"]),
            (format!("{local}\nlistener 1883"), &["listener.tcp-1884.allow_anonymous"]),
        ] {
            let settings = read(&format!("per_listener_settings true\n{lines}")).1.settings;
            let enabled = settings.iter().filter(|(_, value)| value == "true");
            let keys = enabled.map(|(key, _)| key).filter(|key| key.ends_with("anonymous"));
            assert_eq!(keys.collect::<Vec<_>>(), expected, "{lines}");
        }
    }

    #[test]
    fn certificates_are_imported_only_if_they_keep_their_permissions() {
        let by_name = format!("listener 8883\n{TLS}\nuse_identity_as_username true");
        let by_subject = format!("listener 8883\n{TLS}\nuse_subject_as_username true");
        let websocket = format!("listener 443\nprotocol websockets\n{TLS}");
        let both_listeners = format!("{by_name}\n{websocket}\nuse_identity_as_username true");
        for (lines, skip_reason) in [
            (by_name.clone(), None),
            (by_subject.clone(), None),
            (both_listeners, None),
            (format!("{by_subject}\nacl_file /acl"), Some("not by the subject")),
            (format!("{by_name}\n{websocket}"), None),
            (format!("{by_name}\nrequire_certificate false"), Some("does not require")),
        ] {
            let (_, import) = read(&lines);
            assert_eq!(import.other_credentials.is_empty(), skip_reason.is_some(), "{lines}");
            assert!(import.stops.concat().contains(skip_reason.unwrap_or_default()), "{lines}");
        }
    }

    #[test]
    fn a_session_has_an_owner_only_if_its_login_method_is_known() {
        let certificates = format!("listener 8883\n{TLS}\nuse_identity_as_username true");
        let owner = |lines: &str| {
            Users { names: ["a".to_owned()].into(), ..read(lines).0 }.session_owner("a")
        };
        assert_eq!(owner("listener 1883").as_deref(), Some("user:a"));
        assert_eq!(owner(&certificates).as_deref(), Some("cn:a"));
        assert_eq!(owner(&format!("listener 1883\n{certificates}")), None);
        assert_eq!(owner(&format!("listener 0 /socket\n{certificates}")), None);
    }

    #[test]
    fn a_session_that_may_be_anonymous_has_no_owner() {
        let lines = "allow_anonymous true\nlistener 1883";
        let users = Users { names: ["a".to_owned()].into(), ..read(lines).0 };
        assert_eq!(users.session_owner("a"), None);
    }
}

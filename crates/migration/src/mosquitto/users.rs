//! Translates who may connect: users with a password or a certificate, and anonymous clients.

use std::collections::HashSet;

use sluice_security::{
    AuthRules, ImportedCredential, ImportedPassword, owner_of_certificate, owner_of_user,
};

use super::acl::Acl;
use super::listeners::{self, Login, MosquittoListener};
use super::{certificates, passwords};
use crate::{Import, ImportError};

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
    /// Whether an imported rule contains the client ID placeholder.
    pub(super) has_client_id_rules: bool,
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
        let mut users = Self { login, allows_anonymous, ..Self::default() };
        users.add_certificate_users(listeners, import)?;
        users.add_password_users(listeners, import)?;
        set_anonymous_access(listeners, import)?;
        Ok(users)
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
            Login::Password => self.names.contains(username).then(|| owner_of_user(username)),
            Login::CommonName => (!username.is_empty()).then(|| owner_of_certificate(username)),
            Login::Subject => None,
        }
    }

    fn add_certificate_users(
        &mut self,
        listeners: &[MosquittoListener],
        import: &mut Import,
    ) -> Result<(), ImportError> {
        let Some(listener) = listeners.iter().find(|listener| has_certificate_users(listener))
        else {
            return Ok(());
        };
        if let Some(reason) = certificates::unsupported_reason(listener, listeners) {
            import.notes.push(format!(
                "{}: users who log in with a certificate are not imported, because {reason}; \
                 create X.509 credentials for them, and set security.mqtt.ssl.enabled",
                listener.location
            ));
            return Ok(());
        }
        let acl = read_acl(listener)?;
        self.has_client_id_rules |= acl.as_ref().is_some_and(Acl::has_client_id_rules);
        import.other_credentials = certificates::credentials(acl.as_ref());
        import.settings.push(("security.mqtt.ssl.enabled".into(), "true".into()));
        // Check certificates first, because Mosquitto ignores the user name and the password in
        // CONNECT if it takes the name from the certificate.
        import.settings.push(("security.mqtt.auth-order".into(), "x509,basic,jwt,http".into()));
        Ok(())
    }

    fn add_password_users(
        &mut self,
        listeners: &[MosquittoListener],
        import: &mut Import,
    ) -> Result<(), ImportError> {
        let Some(listener) = listeners::source_of_users(listeners) else { return Ok(()) };
        let acl = read_acl(listener)?;
        let names_in_acl = || acl.iter().flat_map(Acl::users);
        // Without a password file, Mosquitto accepts any user name. In Sluice, a credential without
        // a password applies to all listeners, so it is safe only if all of them allowed clients
        // without a password.
        let is_open = |listener: &MosquittoListener| {
            listener.login() == Login::Password && listener.access.allows_anonymous
        };
        let names_and_hashes: Vec<(String, Option<String>)> = match &listener.access.password_file {
            Some(file) => {
                passwords::read(file)?.into_iter().map(|(name, hash)| (name, Some(hash))).collect()
            }
            None if listeners.iter().filter(|listener| listener.is_imported).all(is_open) => {
                names_in_acl().map(|name| (name.to_owned(), None)).collect()
            }
            None => Vec::new(),
        };
        for (name, hash) in names_and_hashes {
            self.names.insert(name.clone());
            import.credentials.push(credential(name, hash, acl.as_ref()));
        }
        if !self.names.is_empty() {
            self.has_client_id_rules |= acl.as_ref().is_some_and(Acl::has_client_id_rules);
        }
        // Enable password authentication even if there are no users. Otherwise, Sluice would treat
        // a client with an unknown user name as anonymous, and give it more access than Mosquitto.
        import.settings.push(("security.mqtt.basic.enabled".into(), "true".into()));
        // If certificate users were imported (into `other_credentials`), assume that the remaining
        // names in the ACL file belong to them.
        let unknown: Vec<_> = names_in_acl().filter(|name| !self.names.contains(*name)).collect();
        if !unknown.is_empty() && import.other_credentials.is_empty() {
            let names = unknown.join(", ");
            import.notes.push(format!(
                "the ACL rules of these users are not imported, because they are not in a \
                 password file: {names}"
            ));
        }
        Ok(())
    }
}

fn has_certificate_users(listener: &MosquittoListener) -> bool {
    listener.is_imported && listener.login() != Login::Password
}

fn read_acl(listener: &MosquittoListener) -> Result<Option<Acl>, ImportError> {
    listener.access.acl_file.as_deref().map(Acl::read).transpose()
}

fn credential(username: String, hash: Option<String>, acl: Option<&Acl>) -> ImportedCredential {
    let AuthRules { subscribe, rules, .. } =
        acl.map(|acl| acl.rules_of(&username)).unwrap_or_default();
    let password = hash.map(ImportedPassword::Hash);
    ImportedCredential {
        username: Some(username),
        password,
        subscribe,
        rules,
        ..Default::default()
    }
}

/// Allows anonymous clients only on the listeners where Mosquitto accepted them and did not
/// restrict their topics, because Sluice cannot apply topic rules to anonymous clients.
fn set_anonymous_access(
    listeners: &[MosquittoListener],
    import: &mut Import,
) -> Result<(), ImportError> {
    let imported: Vec<&MosquittoListener> =
        listeners.iter().filter(|listener| listener.is_imported).collect();
    let mut open_sections = Vec::new();
    for listener in &imported {
        if !listener.access.allows_anonymous || has_certificate_users(listener) {
            continue;
        }
        let acl = read_acl(listener)?;
        if acl.as_ref().is_some_and(Acl::restricts_anonymous_clients) {
            import.notes.push(format!(
                "{}: Sluice refuses anonymous clients on this listener, because it cannot apply \
                 the ACL file to them; create a credential for each of their client IDs",
                listener.location
            ));
            continue;
        }
        if listener.requires_certificate() && listeners::source_of_users(listeners).is_some() {
            import.notes.push(format!(
                "{}: Sluice refuses clients without a password on this listener, because a client \
                 with a certificate is not anonymous; create an X.509 credential for them, and set \
                 security.mqtt.ssl.enabled",
                listener.location
            ));
        } else if acl.is_some() {
            import.notes.push(format!(
                "{}: in Sluice, anonymous clients on this listener can also read $SYS, and unknown \
                 user names are refused",
                listener.location
            ));
        }
        open_sections.push(listener.section());
    }
    let all_are_open = !open_sections.is_empty() && open_sections.len() == imported.len();
    import.settings.push(("security.allow-anonymous".into(), all_are_open.to_string()));
    if !all_are_open {
        let allow = |section| (format!("listener.{section}.allow_anonymous"), "true".to_owned());
        import.settings.extend(open_sections.into_iter().map(allow));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::config::MosquittoConfig;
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
        let local = "listener 1884 localhost\nallow_anonymous true";
        let websocket = "listener 9001\nprotocol websockets";
        let certificates = format!("listener 8883\n{TLS}\nuse_identity_as_username true");
        let only_tcp = &["listener.tcp.allow_anonymous"][..];
        for (lines, expected) in [
            (format!("{local}\n{websocket}"), only_tcp),
            (format!("{websocket}\n{local}"), only_tcp),
            (format!("{local}\n{websocket}\nallow_anonymous true"), &["security.allow-anonymous"]),
            (format!("allow_anonymous true\nport 1883\n{websocket}"), only_tcp),
            (format!("{local}\n{certificates}\nallow_anonymous true"), only_tcp),
            // Sluice has only one TCP listener, and imports the one for remote clients.
            (format!("listener 1883\n{local}"), &[]),
            (format!("{local}\nlistener 1883"), &[]),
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
            (both_listeners.clone(), None),
            (format!("{by_subject}\nacl_file /acl"), Some("not by the subject")),
            (format!("{by_name}\n{websocket}"), Some("with passwords")),
            (
                format!("per_listener_settings true\n{both_listeners}\nacl_file /acl"),
                Some("other rules"),
            ),
            (format!("{by_name}\nrequire_certificate false"), Some("does not require")),
        ] {
            let (_, import) = read(&lines);
            assert_eq!(import.other_credentials.is_empty(), skip_reason.is_some(), "{lines}");
            assert!(import.notes.concat().contains(skip_reason.unwrap_or_default()), "{lines}");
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

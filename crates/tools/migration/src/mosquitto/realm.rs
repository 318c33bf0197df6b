//! Creates the credentials of a *realm*: the listeners that have the same users and rules.

use std::collections::BTreeMap;

use sluice_security::{
    AuthRules, ClientType, CredentialDraft, CredentialValue, ImportedCredential, ImportedPassword,
};

use super::access::Access;
use super::certificates;
use super::go_auth::GoAuth;
use super::listener::{Login, MosquittoListener};
use super::mount_point::remove_prefix;
use super::narrowing::fit;
use super::passwords::{self, NO_LOGIN, checked_hash, lock_out};
use super::rights::Rights;
use crate::{Import, ImportError, read_text};

/// The credentials that hold the rules of clients that are not authenticated.
const ANONYMOUS: &str = "(anonymous clients)";
const UNVERIFIED: &str = "(other user names)";

pub(super) struct Realm<'a> {
    /// Empty for the first realm of each provider, and otherwise the name of its first listener.
    name: &'a str,
    listeners: Vec<&'a MosquittoListener>,
}

impl<'a> Realm<'a> {
    /// Groups the listeners that need credentials.
    pub(super) fn all_of(listeners: &[&'a MosquittoListener]) -> Vec<Self> {
        let mut listeners = listeners.to_vec();
        listeners.retain(|listener| listener.provider().is_some());
        // New credentials have no realm by default, so prefer listeners with passwords for that.
        listeners
            .sort_by_key(|one| one.access.has_unknown_plugin || !one.access.checks_passwords());
        let mut realms: Vec<Self> = Vec::new();
        for listener in listeners {
            let is_first =
                realms.iter().all(|realm| realm.first().provider() != listener.provider());
            let name = if is_first { "" } else { listener.name.as_str() };
            match realms.iter_mut().find(|realm| users_of(realm.first()) == users_of(listener)) {
                Some(realm) => realm.listeners.push(listener),
                None => realms.push(Self { name, listeners: vec![listener] }),
            }
        }
        realms
    }

    fn first(&self) -> &MosquittoListener {
        self.listeners[0]
    }

    /// Adds the credentials, and the settings that tie them to the listeners. Returns the names of
    /// all users who have rules.
    pub(super) fn add_to(&self, import: &mut Import) -> Result<Vec<String>, ImportError> {
        if !self.name.is_empty() {
            let setting = |listener: &&MosquittoListener| listener.setting("realm", self.name);
            import.settings.extend(self.listeners.iter().map(setting));
        }
        if let Some(reason) = self.why_nobody_can_connect() {
            let note = |listener: &&MosquittoListener| {
                format!(
                    "{}: refuses all clients until you add credentials, because {reason}",
                    listener.location
                )
            };
            import.stops.extend(self.listeners.iter().map(note));
            return Ok(Vec::new());
        }
        let rights = Rights::read(&self.first().access, import)?;
        self.add_go_auth(&rights, import);
        if self.first().login() == Login::Password {
            self.add_users(&rights, import)?;
            self.add_anonymous_clients(&rights, import);
        } else {
            self.add_certificates(&rights, import);
        }
        Ok(rights.users().into_iter().map(str::to_owned).collect())
    }

    fn why_nobody_can_connect(&self) -> Option<&'static str> {
        let access = &self.first().access;
        match self.first().login() {
            _ if access.has_unknown_plugin => Some("a plugin may have restricted them"),
            Login::Subject if access.has_rules() => Some(
                "Sluice selects rules by the common name, not by the subject (use_subject_as_username)",
            ),
            Login::Password if !access.allows_anonymous && !access.checks_passwords() => Some(
                "it has neither passwords nor `allow_anonymous true` (the default of Mosquitto 1)",
            ),
            Login::Password | Login::CommonName | Login::Subject => None,
        }
    }

    fn add_go_auth(&self, rights: &Rights, import: &mut Import) {
        let listener = self.first();
        let Access { go_auth: Some(plugin), password_file, acl_file, .. } = &listener.access else {
            return;
        };
        let has_other_users = !listener.uses_database()
            || plugin.password_file().is_some()
            || listener.uses_http_login();
        let uses_service = listener.uses_http_login() || listener.uses_topic_service();
        plugin.report(has_other_users, uses_service, import);
        if listener.uses_http_login() {
            plugin.add_http_login(rights.acl(), import);
        }
        if listener.uses_topic_service() {
            plugin.add_topic_service(import);
        }
        if listener.uses_database() {
            plugin.add_database(rights.acl(), import);
        }
        let name = if plugin.is_auth_plug() { "auth-plug" } else { "go-auth" };
        for (key, file, lost) in [
            ("password_file", password_file, "logins"),
            ("acl_file", acl_file, "topics, and the logins from a database,"),
        ] {
            import.stops.extend(file.is_some().then(|| {
                format!(
                    "{key} overrides {name}, as in Mosquitto 2.0, so clients lose the {lost} that \
                     only {name} grants; to keep those instead, import a copy without {key}"
                )
            }));
        }
    }

    fn add_users(&self, rights: &Rights, import: &mut Import) -> Result<(), ImportError> {
        let access = &self.first().access;
        let go_auth = access.go_auth_logins();
        let hashes = if let Some(file) = &access.password_file {
            passwords::parse(file, &read_text(file)?, checked_hash, import)
        } else if let Some((plugin, file)) = go_auth.zip(go_auth.and_then(GoAuth::password_file)) {
            plugin.read_passwords(file, import)?
        } else {
            BTreeMap::new()
        };
        // The hash and the client ID of each user.
        let mut users: BTreeMap<_, _> =
            hashes.into_iter().map(|(name, hash)| (name, (Some(hash), None))).collect();
        if access.accepts_any_username() {
            users.extend(rights.users().into_iter().map(|name| (name.to_owned(), (None, None))));
        }
        // The plugin decides on the users that it knows, even if they are in the password file.
        for client in rights.plugin_clients() {
            let name = &client.username;
            users.remove(name);
            if let Some(hash) = client.password_hash() {
                let hash = checked_hash(&hash)
                    .unwrap_or_else(|| lock_out("dynamic security", name, import));
                users.insert(name.clone(), (Some(hash), client.clientid.clone()));
            }
        }
        for (name, (hash, client_id)) in users {
            let user = self.credential(&name, hash, rights.of_user(&name), &mut import.stops);
            import.credentials.push(ImportedCredential { client_id, ..user });
        }
        Ok(())
    }

    fn add_anonymous_clients(&self, rights: &Rights, import: &mut Import) {
        let open = self.listeners.iter().filter(|listener| listener.access.allows_anonymous);
        if !rights.are_restricted() || open.clone().next().is_none() {
            return;
        }
        let mut add = |key, name, rules| {
            import.credentials.push(self.credential(
                name,
                Some(NO_LOGIN.into()),
                rules,
                &mut import.stops,
            ));
            let name = self.credential_name(name);
            import.settings.extend(open.clone().map(|listener| listener.setting(key, &name)));
        };
        add("anonymous_credential", ANONYMOUS, rights.of_anonymous_clients());
        if self.first().access.accepts_any_username() {
            add("unverified_user_credential", UNVERIFIED, rights.of_other_users("${username}"));
        }
    }

    fn add_certificates(&self, rights: &Rights, import: &mut Import) {
        for (name, mut certificate) in certificates::credentials(rights) {
            certificate
                .rules
                .iter_mut()
                .for_each(|(_, rules)| self.adapt(rules, &name, &mut import.stops));
            import.other_credentials.push(CredentialDraft {
                id: None,
                name: self.credential_name(&name),
                client_type: ClientType::Device,
                realm: Some(self.name.into()),
                tenancy: None,
                value: CredentialValue::Certificate(certificate),
                password: None,
            });
        }
    }

    fn credential(
        &self,
        username: &str,
        hash: Option<String>,
        mut rules: AuthRules,
        stops: &mut Vec<String>,
    ) -> ImportedCredential {
        self.adapt(&mut rules, username, stops);
        ImportedCredential {
            name: Some(self.credential_name(username)),
            realm: Some(self.name.into()),
            username: Some(username.into()),
            password: hash.map(ImportedPassword::Hash),
            publish: rules.publish,
            subscribe: rules.subscribe,
            rules: rules.rules,
            ..ImportedCredential::default()
        }
    }

    fn adapt(&self, rules: &mut AuthRules, name: &str, stops: &mut Vec<String>) {
        remove_prefix(rules, self.first().prefix_in_rules(), stops);
        fit(rules, name, stops);
    }

    /// The name of a credential must be unique across all realms.
    fn credential_name(&self, name: &str) -> String {
        if self.name.is_empty() { name.into() } else { format!("{name} on {}", self.name) }
    }
}

/// The settings that determine the users of a listener, and their rules.
fn users_of(listener: &MosquittoListener) -> (Login, Access, &str) {
    let allows_anonymous = listener.access.accepts_any_username();
    let access = Access { allows_anonymous, ..listener.access.clone() };
    (listener.login(), access, listener.prefix_in_rules())
}

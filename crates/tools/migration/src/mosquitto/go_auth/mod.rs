//! Reads the options of the plugin mosquitto-go-auth.
//!
//! The plugin asks its *backends* in turn, and allows whatever one of them allows. So leaving out a
//! backend never widens access.

mod auth_plug;
mod database;
mod http;
mod salts;

use std::collections::BTreeMap;
use std::path::Path;

use sluice_security::go_auth_hash;

use super::acl::{Acl, Dialect};
use super::passwords;
use crate::{Import, ImportError, read_text};

const FILES: &str = "files";
const HTTP: &str = "http";
const DATABASES: [&str; 3] = ["postgres", "mysql", "redis"];

/// The options, without `auth_opt_`, and whether they are those of go-auth or of auth-plug.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct GoAuth(BTreeMap<String, String>, Dialect);

/// The options contain passwords.
impl std::fmt::Debug for GoAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl GoAuth {
    /// Fails with the reason if Sluice would look up other users than the plugin.
    pub(super) fn new(options: BTreeMap<String, String>) -> Result<Self, &'static str> {
        let plugin = Self(options, Dialect::GoAuth);
        let backends = plugin.backends().count();
        if backends == 0 {
            Err("auth_opt_backends is missing")
        } else if plugin.is_on("use_clientid_as_username") {
            Err("Sluice has no use_clientid_as_username")
        } else if plugin.is_on("check_prefix")
            && plugin.get("prefixes").is_some_and(|list| items(list).count() == backends)
            && (backends > 1 || plugin.is_on("strip_prefix"))
        {
            Err("Sluice cannot select a backend by the prefix of a user name (check_prefix)")
        } else {
            Ok(plugin)
        }
    }

    pub(super) fn of_auth_plug(options: BTreeMap<String, String>) -> Result<Self, &'static str> {
        Ok(Self(auth_plug::options(options)?, Dialect::AuthPlug))
    }

    pub(super) fn is_auth_plug(&self) -> bool {
        self.1 == Dialect::AuthPlug
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn is_on(&self, name: &str) -> bool {
        self.get(name) == Some("true")
    }

    fn of_backend(&self, backend: &str, name: &str) -> Option<&str> {
        let prefix = if backend == "postgres" { "pg" } else { backend };
        self.get(&format!("{prefix}_{name}"))
    }

    fn backends(&self) -> impl Iterator<Item = &str> {
        items(self.get("backends").unwrap_or_default())
    }

    /// Whether the backend takes part in a check: `user`, `superuser` or `acl`.
    fn checks(&self, backend: &str, check: &str) -> bool {
        let registered = self.of_backend(backend, "register");
        self.backends().any(|name| name == backend)
            && registered.is_none_or(|list| items(list).any(|name| name == check))
    }

    /// In early releases, these options had no prefix.
    fn file(&self, name: &str) -> Option<&Path> {
        self.of_backend(FILES, name).or(self.get(name)).map(Path::new)
    }

    pub(super) fn password_file(&self) -> Option<&Path> {
        self.file("password_path").filter(|_| self.checks(FILES, "user"))
    }

    /// The backend that becomes Sluice's database provider.
    pub(super) fn database(&self) -> Option<&str> {
        self.backends().find(|name| DATABASES.contains(name) && self.can_log_in_with(name))
    }

    fn can_log_in_with(&self, database: &str) -> bool {
        // The provider always applies the rules in Redis.
        let has_unused_rules = database == "redis" && !self.checks(database, "acl");
        self.checks(database, "user")
            && !has_unused_rules
            && self.of_backend(database, "mode") != Some("cluster")
    }

    /// A backend has its own options for hashes only if it has its own `hasher`.
    fn hash_option(&self, backend: &str, name: &str) -> Option<&str> {
        let has_own = self.of_backend(backend, "hasher").is_some();
        if has_own { self.of_backend(backend, name) } else { self.get(name) }
    }

    fn has_utf8_salts(&self, backend: &str) -> bool {
        self.hash_option(backend, "hasher_salt_encoding") == Some("utf-8")
    }

    pub(super) fn read_passwords(
        &self,
        path: &Path,
        import: &mut Import,
    ) -> Result<BTreeMap<String, String>, ImportError> {
        let failed = |error| ImportError::Read { path: path.into(), error };
        let text = match self.has_utf8_salts(FILES) {
            true => salts::read_as_base64(path).map_err(failed)?,
            false => read_text(path)?,
        };
        let text =
            if self.is_auth_plug() { auth_plug::without_repeated_users(&text) } else { text };
        Ok(passwords::parse(path, &text, |hash| self.hash(hash), import))
    }

    /// Converts a hash in the password file. The plugin accepts only those of its hasher.
    fn hash(&self, text: &str) -> Option<String> {
        let prefixes: &[&str] = match self.hash_option(FILES, "hasher") {
            Some("bcrypt") => &["$2"],
            Some("argon2id") => &["$argon2id$"],
            _ if self.is_auth_plug() => &["PBKDF2$", "$pbkdf2-sha512$", "pbkdf2_"],
            _ => &["PBKDF2$", "$pbkdf2-sha512$"],
        };
        passwords::checked_hash(&go_auth_hash(text, false)?)
            .filter(|_| prefixes.iter().any(|prefix| text.starts_with(prefix)))
    }

    fn allows_all_topics(&self) -> bool {
        self.backends().filter(|name| self.checks(name, "acl")).any(|name| match name {
            FILES => self.file("acl_path").is_none() && self.backends().count() == 1,
            "postgres" | "mysql" | "sqlite" => self.of_backend(name, "aclquery").is_none(),
            _ => false,
        })
    }

    /// The rules that are not in a database. `None`: all topics are allowed.
    pub(super) fn acl(&self, import: &mut Import) -> Result<Option<Acl>, ImportError> {
        if self.allows_all_topics() {
            return Ok(None);
        }
        let Some(file) = self.file("acl_path").filter(|_| self.checks(FILES, "acl")) else {
            return Ok(Some(Acl::new(self.1)));
        };
        let mut acl = Acl::read(file, self.1, import)?;
        if let Some(file) = self.file("password_path") {
            let users = self.read_passwords(file, &mut Import::default())?;
            if !self.is_auth_plug() {
                // go-auth skips the sections of other users, even if another backend knows them.
                acl.users.retain(|name, _| users.contains_key(name));
            } else if let Some(glob) = self.get("superusers") {
                auth_plug::add_superusers(glob, users.keys(), &mut acl, &mut import.stops);
            }
        }
        Ok(Some(acl))
    }

    /// Reports the backends that are left out. `has_other_users`: some clients log in without the
    /// database. `uses_service`: whether the listener asks the HTTP service at all.
    pub(super) fn report(&self, has_other_users: bool, uses_service: bool, import: &mut Import) {
        for name in self.backends().filter(|name| *name != FILES) {
            let effect = if name == HTTP && uses_service {
                if self.superuser_path().is_none() || self.checks(name, "acl") {
                    continue;
                }
                "its superusers get only the topics of their rules; add acl to http_register".into()
            } else if Some(name) == self.database() {
                let grants_topics = self.checks(name, "acl") || self.checks(name, "superuser");
                if !has_other_users || !grants_topics || self.allows_all_topics() {
                    continue;
                }
                "clients that log in without the database get neither rules nor \
                 superuser rights from it; add these to their credentials"
                    .to_owned()
            } else {
                let remedy = match name {
                    "http" | "jwt" => {
                        "configure Sluice's own provider (docs/security-credentials.md)"
                    }
                    _ if DATABASES.contains(&name) => {
                        "Sluice reads both users and rules from one database, and from no Redis \
                         Cluster (docs/database-logins.md)"
                    }
                    _ => "create credentials for them (docs/security-credentials.md)",
                };
                format!(
                    "not imported, so clients lose the logins and topics that it grants; {remedy}"
                )
            };
            import.stops.push(format!("go-auth's backend {name}: {effect}"));
        }
    }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

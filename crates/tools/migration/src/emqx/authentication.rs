//! Turns EMQX's chain of authenticators into providers. In both brokers, the first one that knows
//! the client decides.

use std::collections::HashMap;

use serde_json::Value;
use sluice_security::MAX_RULES;

use super::archive::Archive;
use super::listeners::Listener;
use super::names::NameOverrides;
use super::rules::Rules;
use super::sections::report_section;
use super::values::{Settings, entries, is_enabled, is_set, local_file, text};
use super::{database, entry_keys, http_login, precondition, token_login};
use crate::Import;

const PROVIDERS: [&str; 5] = ["basic", "x509", "jwt", "http", "database"];
/// These mechanisms pass every client with an ordinary password on to the next authenticator.
const WITHOUT_PASSWORDS: [&str; 3] = ["gssapi", "jwt", "scram"];

struct Provider<'a> {
    name: &'static str,
    authenticator: &'a Value,
    settings: Settings,
    /// The ID of the listener in whose own chain it is.
    owner: Option<String>,
    /// Names the clients that an earlier authenticator refuses in EMQX, but that would now reach this
    /// one. It then stays off.
    would_admit: Option<String>,
}

/// The authenticators that can be imported, in order.
pub(super) struct Chain<'a> {
    providers: Vec<Provider<'a>>,
    /// The position of the source of topic rules that the database provider reads.
    pub(super) database_source: Option<usize>,
}

impl<'a> Chain<'a> {
    pub(super) fn read(
        archive: &'a Archive,
        listeners: &[Listener<'a>],
        import: &mut Import,
    ) -> Self {
        let names = NameOverrides::read(&archive.config);
        let mut chain = Self { providers: Vec::new(), database_source: None };
        let global = entries(&archive.config["authentication"]).iter().filter(|it| is_enabled(it));
        let own = listeners.iter().flat_map(|listener| {
            listener.own_authenticators().into_iter().map(|config| (config, Some(listener.id())))
        });
        let is_hardened = archive.security_profile.as_deref() == Some("hardened");
        let mut unrefused = HashMap::new();
        for (config, owner) in global.map(|config| (config, None)).chain(own) {
            let kind = kind(config);
            match chain.provider(config, owner.clone(), &names, import) {
                Ok(provider) => {
                    let would_admit = unrefused.get(&owner).cloned();
                    if is_hardened && provider.name == "http" {
                        let clients = "clients while the HTTP service is away".to_owned();
                        unrefused.entry(owner).or_insert(clients);
                    }
                    chain.providers.push(Provider { would_admit, ..provider });
                }
                Err(reason) => {
                    let place = owner.as_ref().map(|id| format!(" on {id}")).unwrap_or_default();
                    import.stops.push(format!(
                        "authentication with {kind}{place}: its clients cannot connect: {reason}"
                    ));
                    if !WITHOUT_PASSWORDS.contains(&text(&config["mechanism"])) {
                        unrefused.entry(owner).or_insert(format!("clients that {kind} refuses"));
                    }
                }
            }
        }
        if let Some(provider) = chain.providers.iter().find(|it| it.name == "database") {
            let sources = entries(&archive.config["authorization"]["sources"]);
            chain.database_source = sources.iter().position(|source| {
                database::can_read_rules(provider.authenticator, source)
                    && text(&source["precondition"]).is_empty()
                    && names.check_unused(source).is_ok()
            });
        }
        let sources = entries(&archive.config["authorization"]["sources"]).iter().enumerate();
        for (index, source) in sources.filter(|(_, source)| is_enabled(source)) {
            let kind = text(&source["type"]);
            if chain.database_source == Some(index) || ["built_in_database", "file"].contains(&kind)
            {
                let prefix = format!("authorization.sources.{kind}.");
                report_section(&prefix, source, entry_keys::SOURCE, import);
            }
        }
        chain
    }

    /// The reasons that the operator cannot remove come first.
    fn provider(
        &self,
        config: &'a Value,
        owner: Option<String>,
        names: &NameOverrides,
        import: &mut Import,
    ) -> Result<Provider<'a>, String> {
        let name = match (text(&config["mechanism"]), text(&config["backend"])) {
            ("password_based", "built_in_database") if owner.is_some() => {
                return Err("the users of a single listener are not imported".into());
            }
            ("password_based", "built_in_database") => "basic",
            ("password_based", "http") => "http",
            ("password_based", "postgresql" | "mysql" | "redis") => "database",
            ("jwt", _) => "jwt",
            ("scram", "built_in_database") => {
                return Err("configure scram in Sluice (docs/security-credentials.md)".into());
            }
            _ => return Err("Sluice has no such provider".into()),
        };
        if self.has(name) {
            return Err(format!("Sluice has only one {name} provider"));
        }
        let settings = match name {
            "database" => database::settings(config, import)?,
            "http" => http_login::settings(config, import)?,
            "jwt" => token_login::settings(config, import)?,
            _ => Vec::new(),
        };
        if !precondition::is_supported(config) {
            return Err(
                "its precondition is not str_eq(listener, …) or str_neq(listener, …)".into()
            );
        }
        if name != "basic" {
            names.check_unused(config)?;
        }
        let prefix = format!("authentication.{}.", kind(config));
        report_section(&prefix, config, entry_keys::AUTHENTICATOR, import);
        Ok(Provider { name, authenticator: config, settings, owner, would_admit: None })
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.providers.iter().any(|provider| provider.name == name)
    }

    /// Whether the provider would admit clients that EMQX refuses.
    pub(super) fn stays_off(&self, name: &str) -> bool {
        self.providers.iter().any(|it| it.name == name && it.would_admit.is_some())
    }

    pub(super) fn add_to(&self, rules: &Rules, listeners: &[Listener<'_>], import: &mut Import) {
        import.stops.extend(self.providers.iter().filter_map(|provider| {
            Some(format!(
                "authentication with {}: its clients cannot connect until you set \
                 security.mqtt.{}.enabled; unlike EMQX, it would also admit {}",
                kind(provider.authenticator),
                provider.name,
                provider.would_admit.as_ref()?
            ))
        }));
        for listener in listeners {
            let used = self.providers.iter().filter(|provider| provider.serves(listener));
            let names: Vec<_> = used.map(|provider| provider.name).collect();
            if names.len() < self.providers.len() || !listener.own_authenticators().is_empty() {
                let list = if names.is_empty() { "none".into() } else { names.join(",") };
                listener.set("auth_providers", list, import);
            }
        }
        for provider in self.providers.iter().filter(|provider| provider.name != "basic") {
            if rules.count() >= MAX_RULES {
                import.stops.push(format!(
                    "authentication with {}: its clients cannot connect, because a provider takes \
                     fewer than {MAX_RULES} rules from acl.conf and the built-in database",
                    provider.name
                ));
                continue;
            }
            let mut settings = provider.settings.clone();
            settings.extend(provider.files(import));
            let lacks_key = provider.public_key().is_some_and(|file| file.is_err());
            settings.push(("enabled", (!lacks_key && !self.stays_off(provider.name)).to_string()));
            let is_last = self.providers.last().is_some_and(|last| last.name == provider.name);
            settings.extend(match provider.name {
                "database" => rules.database_settings(),
                _ => rules.http_settings(),
            });
            if provider.name == "jwt" {
                token_login::report(is_last, import);
            }
            let key = |key| format!("security.mqtt.{}.{key}", provider.name);
            import.settings.extend(settings.into_iter().map(|(name, value)| (key(name), value)));
        }
        if self.providers.len() > 1 {
            import.defaults.push(
                "authentication: while a service or a database is away, Sluice asks the next \
                 provider, as EMQX does without the security profile hardened"
                    .into(),
            );
            let mut order: Vec<&str> = self.providers.iter().map(|it| it.name).collect();
            order.extend(PROVIDERS.into_iter().filter(|name| !self.has(name)));
            import.settings.push(("security.mqtt.auth-order".into(), order.join(",")));
        }
    }
}

fn kind(config: &Value) -> &str {
    config["backend"].as_str().unwrap_or(text(&config["mechanism"]))
}

impl Provider<'_> {
    fn serves(&self, listener: &Listener<'_>) -> bool {
        let owner = (!listener.own_authenticators().is_empty()).then(|| listener.id());
        self.owner == owner
            && precondition::holds_on(self.authenticator, &listener.id()) == Some(true)
    }

    fn public_key(&self) -> Option<Result<&str, &'static str>> {
        self.authenticator.get("public_key").filter(|_| self.name == "jwt").map(local_file)
    }

    /// Returns the settings for the files that this machine has, and reports the others.
    fn files(&self, import: &mut Import) -> Settings {
        let (name, tls) = (self.name, &self.authenticator["ssl"]);
        let mut stop = |option: &str, remedy: &str, key: &str| {
            import.stops.push(format!(
                "{option} of the {name} authenticator: its clients cannot connect until you \
                 {remedy}, and set security.mqtt.{name}.{key}"
            ));
        };
        if text(&self.authenticator["password"]).starts_with("file://") {
            stop("password", "look it up in its file", "password");
        }
        let mut settings = Vec::new();
        match self.public_key() {
            Some(Ok(path)) => settings.push(("public-key-file", path.into())),
            Some(Err(remedy)) => stop("public_key", remedy, "public-key-file and enabled"),
            None => {}
        }
        let [ca_file, cert_file, key_file] = match name {
            "jwt" => ["jwks-ca-file", "jwks-cert-file", "jwks-key-file"],
            _ => ["ca-file", "cert-file", "key-file"],
        };
        if tls["enable"] != "true" && !text(&self.authenticator["endpoint"]).starts_with("https:") {
            return settings;
        }
        let verifies = tls["verify"] == "verify_peer";
        match local_file(&tls["cacertfile"]) {
            Ok(path) if verifies => settings.push((ca_file, path.into())),
            Err(remedy) if verifies && is_set(&tls["cacertfile"]) => {
                stop("ssl.cacertfile", remedy, ca_file);
            }
            Ok(_) | Err(_) => {}
        }
        match (local_file(&tls["certfile"]), local_file(&tls["keyfile"])) {
            (Ok(cert), Ok(key)) => {
                settings.extend([(cert_file, cert.into()), (key_file, key.into())])
            }
            _ if !is_set(&tls["certfile"]) => {}
            (Err(remedy), _) | (_, Err(remedy)) => {
                stop("ssl.certfile", remedy, &format!("{cert_file} and {key_file}"));
            }
        }
        if name != "database" && !verifies {
            import.stops.push(format!(
                "ssl.verify of the {name} authenticator: Sluice always verifies the service's \
                 certificate; unless a public CA has issued it, clients cannot connect until you \
                 set security.mqtt.{name}.{ca_file}"
            ));
        }
        settings
    }
}

//! Turns EMQX's chain of authenticators into providers. In both brokers, the first one that knows
//! the client decides.

use serde_json::Value;
use sluice_security::MAX_RULES;

use super::archive::Archive;
use super::names::NameOverrides;
use super::rules::Rules;
use super::values::{Settings, entries, is_enabled, is_set, local_file, text};
use super::{database, http_login};
use crate::Import;

const PROVIDERS: [&str; 5] = ["basic", "x509", "jwt", "http", "database"];

struct Provider<'a> {
    name: &'static str,
    authenticator: &'a Value,
    settings: Settings,
}

/// The authenticators that can be imported, in order.
pub(super) struct Chain<'a> {
    providers: Vec<Provider<'a>>,
    /// The position of the source of topic rules that the database provider reads.
    pub(super) database_source: Option<usize>,
}

impl<'a> Chain<'a> {
    pub(super) fn read(archive: &'a Archive, import: &mut Import) -> Self {
        let names = NameOverrides::read(&archive.config);
        let mut chain = Self { providers: Vec::new(), database_source: None };
        for config in entries(&archive.config["authentication"]).iter().filter(|it| is_enabled(it))
        {
            match chain.provider(config, &names) {
                Ok(provider) => chain.providers.push(provider),
                Err(reason) => import.stops.push(format!(
                    "authentication with {}: its clients cannot connect, and those that it \
                     refuses reach the next authenticator: {reason}",
                    config["backend"].as_str().unwrap_or(text(&config["mechanism"]))
                )),
            }
        }
        if let Some(provider) = chain.providers.iter().find(|it| it.name == "database") {
            let sources = entries(&archive.config["authorization"]["sources"]);
            chain.database_source = sources.iter().position(|source| {
                database::can_read_rules(provider.authenticator, source)
                    && check_condition_and_names(source, &names).is_ok()
            });
        }
        chain
    }

    fn provider(&self, config: &'a Value, names: &NameOverrides) -> Result<Provider<'a>, String> {
        check_condition_and_names(config, names)?;
        let (name, settings) = match (text(&config["mechanism"]), text(&config["backend"])) {
            ("password_based", "built_in_database") => ("basic", Vec::new()),
            ("password_based", "http") => ("http", http_login::settings(config)?),
            ("password_based", "postgresql" | "mysql" | "redis") => {
                ("database", database::settings(config)?)
            }
            (mechanism @ ("jwt" | "scram"), _) => {
                return Err(format!(
                    "configure {mechanism} in Sluice (docs/security-credentials.md)"
                ));
            }
            _ => return Err("Sluice has no such provider".into()),
        };
        if self.has(name) {
            return Err(format!("Sluice has only one {name} provider"));
        }
        Ok(Provider { name, authenticator: config, settings })
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.providers.iter().any(|provider| provider.name == name)
    }

    pub(super) fn add_to(&self, rules: &Rules, import: &mut Import) {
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
            settings.push(("enabled", "true".into()));
            settings.extend(provider.files(import));
            settings.extend(match provider.name {
                "http" => rules.http_settings(),
                _ => rules.database_settings(),
            });
            let key = |key| format!("security.mqtt.{}.{key}", provider.name);
            import.settings.extend(settings.into_iter().map(|(name, value)| (key(name), value)));
        }
        if self.providers.len() > 1 {
            let mut order: Vec<&str> = self.providers.iter().map(|it| it.name).collect();
            order.extend(PROVIDERS.into_iter().filter(|name| !self.has(name)));
            import.settings.push(("security.mqtt.auth-order".into(), order.join(",")));
        }
    }
}

/// Without its condition, or with a name that clients can now choose, an authenticator or a source
/// would allow more than it did.
fn check_condition_and_names(config: &Value, names: &NameOverrides) -> Result<(), String> {
    if !text(&config["precondition"]).is_empty() {
        return Err("it has a precondition; remove that, and export again".into());
    }
    let all_text = config.to_string().replace("${.", "${");
    match names.replaced().into_iter().map(str::to_lowercase).find(|it| all_text.contains(it)) {
        Some(name) => Err(format!("clients can choose {name} in Sluice, but could not in EMQX")),
        None => Ok(()),
    }
}

impl Provider<'_> {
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
        if tls["enable"] != "true" {
            return settings;
        }
        let verifies = tls["verify"] == "verify_peer";
        match local_file(&tls["cacertfile"]) {
            Ok(path) if verifies => settings.push(("ca-file", path.into())),
            Err(remedy) if verifies && is_set(&tls["cacertfile"]) => {
                stop("ssl.cacertfile", remedy, "ca-file");
            }
            Ok(_) | Err(_) => {}
        }
        match (local_file(&tls["certfile"]), local_file(&tls["keyfile"])) {
            (Ok(cert), Ok(key)) => {
                settings.extend([("cert-file", cert.into()), ("key-file", key.into())])
            }
            _ if !is_set(&tls["certfile"]) => {}
            (Err(remedy), _) | (_, Err(remedy)) => {
                stop("ssl.certfile", remedy, "cert-file and key-file");
            }
        }
        if name == "http" && !verifies {
            import.stops.push(
                "ssl.verify of the http authenticator: Sluice always verifies the service's \
                 certificate; unless a public CA has issued it, clients cannot connect until you \
                 set security.mqtt.http.ca-file"
                    .into(),
            );
        }
        settings
    }
}

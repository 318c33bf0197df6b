//! Translates go-auth's PostgreSQL, MySQL or Redis backend to the settings of the database provider.

use serde_json::{Value, json};
use sluice_security::Operation;

use super::GoAuth;
use crate::Import;
use crate::mosquitto::acl::Acl;
use crate::mosquitto::acl_entry::{AclEntry, Permission};

impl GoAuth {
    /// `acl` is the result of [`Self::acl`].
    pub(in crate::mosquitto) fn add_database(&self, acl: Option<&Acl>, import: &mut Import) {
        let Some(backend) = self.database() else { return };
        let option = |name| self.of_backend(backend, name);
        let has_superusers = self.checks(backend, "superuser")
            && !self.is_on("disable_superuser")
            && option("disable_superuser") != Some("true");
        // Without a query, the provider allows all topics.
        let rules_query = if self.checks(backend, "acl") {
            option("aclquery")
        } else {
            Some("SELECT '' LIMIT 0")
        };
        let url = self.url(backend, import);
        let tls = self.tls(backend, import);
        let tls_file = |name| option(name).filter(|_| tls != "off");
        let fixed = acl.map(|acl| fixed_rules(acl, import)).unwrap_or_default();
        let fixed = (!fixed.is_empty()).then(|| Value::from(fixed).to_string());
        let settings = [
            ("convention", Some("go-auth")),
            ("url", Some(&*url)),
            ("username", option("user")),
            ("password", option("password")),
            ("tls", Some(tls)),
            ("ca-file", tls_file("sslrootcert")),
            ("cert-file", tls_file("sslkey").and(option("sslcert"))),
            ("key-file", tls_file("sslcert").and(option("sslkey"))),
            ("login-query", option("userquery")),
            ("superuser-query", option("superquery").filter(|_| has_superusers)),
            ("superusers", (!has_superusers).then_some("false")),
            ("rules-query", acl.and(rules_query)),
            ("no-match", acl.is_none().then_some("allow")),
            ("salt-encoding", self.has_utf8_salts(backend).then_some("utf-8")),
            // A denial in the file does not override what the database allows.
            ("rules-after", fixed.as_deref()),
        ];
        import.settings.extend(settings.into_iter().filter_map(|(key, value)| {
            Some((format!("security.mqtt.database.{key}"), value?.to_owned()))
        }));
        import.notes.push(format!(
            "go-auth's backend {backend}: changes in the database reach connected clients when \
             Sluice checks them again, by default every five minutes"
        ));
    }

    fn url(&self, backend: &str, import: &mut Import) -> String {
        let option = |name| self.of_backend(backend, name);
        let (port, name) = match backend {
            "postgres" => ("5432", option("dbname")),
            "mysql" => ("3306", option("dbname")),
            _ => ("6379", option("db").filter(|db| db.parse::<u32>().is_ok()).or(Some("1"))),
        };
        let mut host = option("host").unwrap_or("localhost").to_owned();
        if host.starts_with('/') || option("protocol") == Some("unix") {
            host = "localhost".into();
            import.stops.push(format!(
                "go-auth's backend {backend}: Sluice cannot use its UNIX socket, so clients cannot \
                 log in unless the database also accepts TCP connections on localhost"
            ));
        } else if host.parse::<std::net::Ipv6Addr>().is_ok() {
            host = format!("[{host}]");
        }
        format!(
            "{backend}://{host}:{}/{}",
            option("port").unwrap_or(port),
            name.unwrap_or_default()
        )
    }

    fn tls(&self, backend: &str, import: &mut Import) -> &'static str {
        let mut warn = |cause: &str| {
            import.stops.push(format!(
                "go-auth's backend {backend}: {cause}; if the database has no TLS, clients cannot \
                 log in until you set security.mqtt.database.tls to off"
            ));
        };
        let has_ca = self.of_backend(backend, "sslrootcert").is_some();
        match (backend, self.of_backend(backend, "sslmode")) {
            ("postgres", None) => {
                warn("without pg_sslmode, Sluice requires TLS, as go-auth has since 2022");
                "verify"
            }
            (_, Some("preferred")) => {
                warn("Sluice does not fall back to an unencrypted connection");
                "unverified"
            }
            ("redis", _) | ("mysql", None | Some("false")) | (_, Some("disable")) => "off",
            (_, Some("require")) if has_ca => "verify-ca",
            (_, Some("verify-ca")) => "verify-ca",
            (_, Some("require" | "skip-verify")) => "unverified",
            _ => "verify",
        }
    }
}

/// The rules of the ACL file, for the users of the database or the HTTP service.
pub(super) fn fixed_rules(acl: &Acl, import: &mut Import) -> Vec<Value> {
    let own = acl
        .users
        .iter()
        .flat_map(|(name, entries)| entries.iter().map(move |entry| (Some(name), entry.clone())));
    let shared = acl.patterns.iter().map(|entry| (None, entry.filled("${username}")));
    let mut entries: Vec<_> = own.chain(shared).collect();
    entries.sort_by_key(|(_, entry)| entry.permission != Permission::Deny);
    let mut rules = Vec::new();
    for (username, AclEntry { permission, filter }) in entries {
        let topic = filter.replace("${clientId}", "${clientid}");
        let mut rule = match permission {
            Permission::Deny => rule("deny", "all", &topic),
            Permission::Allow(Operation::Publish) => rule("allow", "publish", &topic),
            Permission::Allow(Operation::Subscribe) => rule("allow", "subscribe", &topic),
            Permission::Allow(_) => rule("allow", "all", &topic),
            Permission::OnlySubscribe => {
                import.stops.push(format!(
                    "go-auth's rule `subscribe {filter}`: the users of other backends lose it; \
                     add it to those"
                ));
                continue;
            }
        };
        if let Some(name) = username {
            rule["username"] = name.as_str().into();
        }
        rules.push(rule);
    }
    rules
}

fn rule(permission: &str, action: &str, topic: &str) -> Value {
    json!({ "permission": permission, "action": action, "topic": topic })
}

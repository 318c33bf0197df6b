//! Translates go-auth's HTTP backend to the settings of the HTTP provider and the topic service.

use serde_json::Value;

use super::database::fixed_rules;
use super::{GoAuth, HTTP};
use crate::Import;
use crate::mosquitto::acl::Acl;
use crate::own_limits::nearest;

/// The body as JSON, and as a form. Go sorts the fields of both.
const LOGIN: [&str; 2] = [
    r#"{"clientid":"${clientId}","password":"${password}","username":"${username}"}"#,
    "clientid=${clientId}&password=${password}&username=${username}",
];
const ACL: [&str; 2] = [
    r#"{"acc":${access},"clientid":"${clientId}","topic":"${topic}","username":"${username}"}"#,
    "acc=${access}&clientid=${clientId}&topic=${topic}&username=${username}",
];

impl GoAuth {
    fn http(&self, name: &str) -> Option<&str> {
        self.of_backend(HTTP, name)
    }

    /// Whether the service takes part in a check. Without these options, the plugin does not start.
    pub(in crate::mosquitto) fn asks_service(&self, check: &str) -> bool {
        let is_path = |name: &&str| self.http(name).is_some_and(|it| it.starts_with('/'));
        self.checks(HTTP, check)
            && self.http("host").is_some()
            && ["getuser_uri", "aclcheck_uri"].iter().all(is_path)
            && !(check == "acl" && self.allows_all_topics())
    }

    pub(super) fn superuser_path(&self) -> Option<&str> {
        let has_superusers = self.checks(HTTP, "superuser") && !self.is_on("disable_superuser");
        self.http("superuser_uri").filter(|path| has_superusers && path.starts_with('/'))
    }

    /// `acl` is the result of [`Self::acl`].
    pub(in crate::mosquitto) fn add_http_login(&self, acl: Option<&Acl>, import: &mut Import) {
        let section = "security.mqtt.http";
        let mut settings =
            self.request(section, "getuser_uri", LOGIN, "auth_cache_seconds", import);
        let fixed = acl.map(|acl| fixed_rules(acl, import)).filter(|rules| !rules.is_empty());
        settings.extend(fixed.map(|rules| ("rules-after", Value::from(rules).to_string())));
        settings.extend(acl.is_none().then(|| ("no-match", "allow".into())));
        settings.push(("enabled", "true".into()));
        add(section, settings, import);
    }

    pub(in crate::mosquitto) fn add_topic_service(&self, import: &mut Import) {
        let section = "security.mqtt.topic-service";
        let mut settings = self.request(section, "aclcheck_uri", ACL, "acl_cache_seconds", import);
        settings.extend(self.superuser_path().map(|path| ("superuser-path", path.to_owned())));
        add(section, settings, import);
        import.notes.push(
            "go-auth's backend http: the service cannot allow what another backend's rule denies, \
             nor client events under $SYS"
                .into(),
        );
    }

    fn request(
        &self,
        section: &str,
        uri: &str,
        [json, form]: [&str; 2],
        cache: &str,
        import: &mut Import,
    ) -> Vec<(&'static str, String)> {
        let has_tls = self.is_on("http_with_tls");
        if has_tls && !self.is_on("http_verify_peer") {
            import.stops.push(format!(
                "go-auth's backend http: Sluice always verifies the service's certificate; unless \
                 a public CA has issued it, requests fail until you set {section}.ca-file"
            ));
        }
        let scheme = if has_tls { "https" } else { "http" };
        let port = self.http("port").filter(|it| !it.is_empty()).map(|it| format!(":{it}"));
        let [host, port, path] =
            [self.http("host"), port.as_deref(), self.http(uri)].map(Option::unwrap_or_default);
        let mode = self.http("response_mode").filter(|mode| ["text", "json"].contains(mode));
        let mut millis = |name: &str, default: u64, range| {
            let seconds = self.get(name).and_then(|it| it.parse().ok()).unwrap_or(default);
            (nearest(&format!("auth_opt_{name}"), seconds, range, "seconds", import) * 1000)
                .to_string()
        };
        let ttl = if self.is_on("cache") { millis(cache, 30, 0..=86_400) } else { "0".into() };
        let mut settings = vec![
            ("url", format!("{scheme}://{host}{port}{path}")),
            ("dialect", format!("go-auth-{}", mode.unwrap_or("status"))),
            ("read-timeout-ms", millis("http_timeout", 5, 1..=60)),
            ("cache-ttl-ms", ttl),
        ];
        if self.http("params_mode") == Some("form") {
            // The plugin posts a form whatever the method, and without its own user agent.
            let content_type = "application/x-www-form-urlencoded";
            settings.extend([("content-type", content_type.into()), ("body", form.into())]);
        } else {
            let method = self.http("method").filter(|method| ["GET", "PUT"].contains(method));
            let agent = self.http("user_agent").map(|agent| agent.replace(';', "\\;"));
            settings.push(("body", json.into()));
            settings.extend(method.map(|method| ("method", method.into())));
            settings.extend(agent.map(|agent| ("headers", format!("User-Agent:{agent}"))));
        }
        settings
    }
}

fn add(section: &str, settings: Vec<(&'static str, String)>, import: &mut Import) {
    let full = |(key, value)| (format!("{section}.{key}"), value);
    import.settings.extend(settings.into_iter().map(full));
}

//! Translates each `connection` to the configuration of an MQTT integration.

use std::collections::BTreeSet;
use std::path::Path;

use rustix::system::uname;
use serde_json::{Value, json};
use sluice_mqtt::{TopicFilter, check_topic_name, has_reserved_prefix, is_reserved};
use sluice_user_files::read_pem;

use super::config::{ConfigLine, MosquittoConfig};
use crate::{Import, ImportError, ImportedBridge, ImportedSession};

const DEFAULT_PORT: u16 = 1883;
/// The limit of the setting `topics`.
const MAX_TOPICS: usize = 1000;
/// The settings of a bridge, except those with one of [`PREFIXES`]. A bridge's section has no end
/// marker, so any other setting after `connection` is a global or listener setting.
const KEYS: [&str; 15] = [
    "address",
    "addresses",
    "cleansession",
    "connection",
    "idle_timeout",
    "keepalive_interval",
    "notification_topic",
    "notifications",
    "notifications_local_only",
    "restart_timeout",
    "round_robin",
    "start_type",
    "threshold",
    "topic",
    "try_private",
];
const PREFIXES: [&str; 3] = ["bridge_", "local_", "remote_"];
/// Without these settings, the other broker would refuse the bridge, or it would be unencrypted.
const UNSUPPORTED: [&str; 2] = ["bridge_identity", "bridge_psk"];
/// Settings that only tune the connection. Mosquitto applies no topic rules to a bridge's local user.
const WITHOUT_EFFECT: [&str; 12] = [
    "bridge_attempt_unsubscribe",
    "bridge_max_topic_alias",
    "bridge_receive_maximum",
    "bridge_reload_type",
    "bridge_tcp_keepalive",
    "bridge_tcp_user_timeout",
    "idle_timeout",
    "local_password",
    "local_username",
    "restart_timeout",
    "round_robin",
    "threshold",
];
/// Mosquitto ignores these unless the bridge trusts a CA.
const TLS_KEYS: [&str; 11] = [
    "bridge_alpn",
    "bridge_cafile",
    "bridge_capath",
    "bridge_certfile",
    "bridge_ciphers",
    "bridge_ciphers_tls1.3",
    "bridge_insecure",
    "bridge_keyfile",
    "bridge_require_ocsp",
    "bridge_tls_use_os_certs",
    "bridge_tls_version",
];
/// Where operating systems keep the CAs that an integration trusts by default.
const SYSTEM_CAS: [&str; 4] = [
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
    "/etc/ssl/certs/ca-certificates.crt",
];

pub(super) fn is_bridge_key(key: &str) -> bool {
    KEYS.contains(&key) || PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// How the imported bridge compares with Mosquitto's, as far as one line is concerned.
enum Effect {
    Same,
    Differs(&'static str),
    Stops(String),
}

fn stops(text: &str) -> Effect {
    Effect::Stops(text.to_owned())
}

/// A `connection` line, and the settings that belong to it.
pub(super) struct Bridge<'a> {
    config: &'a MosquittoConfig,
    lines: Vec<&'a ConfigLine>,
}

impl<'a> Bridge<'a> {
    pub(super) fn all_of(config: &'a MosquittoConfig) -> Result<Vec<Self>, ImportError> {
        let mut bridges: Vec<Self> = Vec::new();
        for line in config.settings.iter().filter(|line| is_bridge_key(&line.key)) {
            if line.key == "connection" {
                if bridges.iter().any(|bridge| bridge.name() == line.value) {
                    return Err(line.error("another bridge has the same name"));
                }
                bridges.push(Self { config, lines: Vec::new() });
            }
            let bridge = bridges.last_mut();
            bridge.ok_or_else(|| line.error("expected `connection` before it"))?.lines.push(line);
        }
        Ok(bridges)
    }

    /// By default, the ID is `local.HOST.NAME`. A container can have had several host names.
    pub(super) fn has_local_id(&self, id: &str) -> bool {
        let remote_id = id.strip_prefix("local.");
        match (self.value("local_clientid"), self.value("remote_clientid")) {
            (Some(local), _) => id == local,
            (None, Some(remote)) => remote_id == Some(remote),
            (None, None) => remote_id.is_some_and(|id| id.ends_with(&format!(".{}", self.name()))),
        }
    }

    fn name(&self) -> &str {
        &self.lines[0].value
    }

    fn value(&self, key: &str) -> Option<&str> {
        self.lines.iter().rfind(|line| line.key == key).map(|line| line.value.as_str())
    }

    /// Call this after the database was read: a bridge takes over the messages of its local session.
    pub(super) fn add_to(&self, import: &mut Import) {
        let is_own = |session: &mut ImportedSession| self.has_local_id(session.client_id.as_str());
        let mut sessions: Vec<_> = import.sessions.extract_if(.., is_own).collect();
        // Mosquitto stores the newest session last.
        let session = sessions.pop();
        let client_id = self.client_id(session.as_ref());
        let (queue, unreleased) =
            session.map(|own| (own.queue, own.unreleased)).unwrap_or_default();
        let location = format!("{} {}", self.lines[0].location(), self.name());
        for ImportedSession { client_id, queue, .. } in sessions {
            let count = queue.len();
            import.notes.push(format!(
                "{location}: its old session {client_id} is not imported ({count} queued messages)"
            ));
        }
        let skipped = |reason| {
            format!(
                "{location}: not imported ({} queued messages), because {reason}; clients no \
                 longer exchange messages with that broker",
                queue.len()
            )
        };
        if let Some(key) = UNSUPPORTED.into_iter().rfind(|key| self.value(key).is_some()) {
            import.stops.push(skipped(format!("Sluice does not support pre-shared keys ({key})")));
            return;
        }
        let settings = match self.settings(&client_id, import) {
            Ok(Some(settings)) => settings,
            Ok(None) => return import.stops.push(skipped("no topic is left".to_owned())),
            Err(error) => return import.stops.push(skipped(format!("of a TLS file ({error})"))),
        };
        if queues_messages(&settings) && self.config.last("max_queued_messages") != Some("0") {
            import.notes.push(format!(
                "{location}: during an outage, it queues up to 1 GiB for up to 7 days, instead of \
                 max_queued_messages; to limit that, set the integration's retention"
            ));
        }
        import.bridges.push(ImportedBridge {
            name: self.name().into(),
            configuration: json!({ "topicFilters": [], "clientConfiguration": settings }),
            queue,
            unreleased,
        });
    }

    /// Returns the `clientConfiguration`, unless it has no topics. Adds the differences to `import`.
    fn settings(&self, client_id: &str, import: &mut Import) -> Result<Option<Value>, ImportError> {
        let mut settings = json!({
            "clientId": client_id, "mqttVersion": 4, "singleConnection": true,
            "keepWhileDisconnected": self.kept_while_disconnected(),
        });
        let mut topics = Vec::new();
        let mut report = |line: &ConfigLine, effect| match effect {
            Effect::Same => {}
            Effect::Differs(text) => import.notes.push(format!("{}: {text}", line.location())),
            Effect::Stops(text) => import.stops.push(format!("{}: {text}", line.location())),
        };
        for line in &self.lines[1..] {
            let effect = match line.key.as_str() {
                "topic" => add_topic(&line.value, &mut topics),
                key if TLS_KEYS.contains(&key) => self.apply_tls(line, &mut settings)?,
                _ => apply(line, &mut settings),
            };
            report(line, effect);
        }
        let state_line = self.lines.iter().rfind(|line| line.key == "notification_topic");
        report(state_line.unwrap_or(&self.lines[0]), self.add_state(client_id, &mut settings));
        if settings["otherAddresses"].is_array() && self.value("round_robin") != Some("true") {
            let text = "the bridge stays with an address until it fails, even if the first is back";
            report(self.lines[0], Effect::Differs(text));
        }
        // With MQTT 5, Mosquitto's session on the other broker ends with its connection by default.
        if settings["mqttVersion"] == 5 && settings["sessionExpirySec"].is_null() {
            settings["cleanSession"] = true.into();
        }
        if self.config.last("upgrade_outgoing_qos") == Some("true") {
            // Each topic lowers this to its own QoS.
            settings["qos"] = 2.into();
        }
        let kind = match (self.value("remote_username"), settings["credentials"].get("cert")) {
            (Some(_), _) => "basic",
            (None, Some(_)) => "cert.PEM",
            (None, None) => "anonymous",
        };
        settings["credentials"]["type"] = kind.into();
        let has_topics = !topics.is_empty();
        settings["topics"] = topics.into();
        Ok(has_topics.then_some(settings))
    }

    fn kept_while_disconnected(&self) -> &'static str {
        if self.value("local_cleansession").or(self.value("cleansession")) == Some("true") {
            "NONE"
        } else if self.config.last("queue_qos0_messages") == Some("true") {
            "ALL"
        } else {
            "QOS_1_AND_2"
        }
    }

    fn add_state(&self, client_id: &str, settings: &mut Value) -> Effect {
        if self.value("notifications") == Some("false") {
            return Effect::Same;
        }
        let default = format!("$SYS/broker/connection/{client_id}/state");
        let topic = self.value("notification_topic").unwrap_or(&default);
        if check_topic_name(topic).is_err() || is_reserved(topic) {
            return Effect::Stops(format!(
                "subscribers of {topic} no longer get the bridge's state, because Sluice cannot \
                 publish there; set another stateTopic"
            ));
        }
        settings["stateTopic"] = topic.into();
        settings["stateLocalOnly"] =
            (self.value("notifications_local_only") == Some("true")).into();
        Effect::Same
    }

    /// Translates one of the [`TLS_KEYS`]. Fails if a file cannot be read.
    fn apply_tls(&self, line: &ConfigLine, settings: &mut Value) -> Result<Effect, ImportError> {
        let has_own_ca = self.lines.iter().any(|line| trust(line) == Some(Trust::Own));
        if self.lines.iter().all(|line| trust(line).is_none()) {
            return Ok(Effect::Same);
        }
        settings["ssl"] = true.into();
        match (line.key.as_str(), line.value.as_str()) {
            (_, path) if trust(line) == Some(Trust::Own) => {
                let trusted = &mut settings["credentials"]["caCert"];
                let earlier = trusted.as_str().unwrap_or_default();
                *trusted = [earlier, &cas(path.as_ref())?].concat().into();
            }
            _ if trust(line) == Some(Trust::System) && has_own_ca => {
                return Ok(stops(
                    "the bridge trusts only its own CAs; if the other broker has a public \
                     certificate, it cannot connect until you remove credentials.caCert",
                ));
            }
            ("bridge_certfile", path) => {
                settings["credentials"]["cert"] = pem(path.as_ref())?.into()
            }
            ("bridge_keyfile", path) => {
                settings["credentials"]["privateKey"] = pem(path.as_ref())?.into()
            }
            ("bridge_alpn", name) => settings["alpn"] = name.into(),
            ("bridge_insecure", "true") if has_own_ca => settings["verifyHostName"] = false.into(),
            ("bridge_insecure", "true") => {
                return Ok(stops(
                    "if the other broker's certificate has another name, the bridge cannot \
                     connect; set host to that name, or set credentials.caCert and verifyHostName",
                ));
            }
            ("bridge_ciphers" | "bridge_ciphers_tls1.3", _)
            | ("bridge_tls_version", "tlsv1" | "tlsv1.1") => {
                return Ok(stops(
                    "the bridge cannot connect unless the other broker supports TLS 1.2 or 1.3, \
                     with ECDHE and with AES-GCM or ChaCha20",
                ));
            }
            ("bridge_require_ocsp", "true") => {
                return Ok(Effect::Differs("the bridge does not check for revocation"));
            }
            _ => {}
        }
        Ok(Effect::Same)
    }

    /// By default, the ID is `HOST.NAME`. The database knows the host name of a container.
    fn client_id(&self, session: Option<&ImportedSession>) -> String {
        let session = session.filter(|_| self.value("local_clientid").is_none());
        let stored = session.and_then(|session| session.client_id.as_str().strip_prefix("local."));
        match self.value("remote_clientid").or(stored) {
            Some(id) => id.to_owned(),
            None => format!("{}.{}", uname().nodename().to_string_lossy(), self.name()),
        }
    }
}

/// Whose CAs a line makes the bridge trust.
#[derive(PartialEq)]
enum Trust {
    Own,
    System,
}

fn trust(line: &ConfigLine) -> Option<Trust> {
    match (line.key.as_str(), line.value.trim_end_matches('/')) {
        ("bridge_cafile" | "bridge_capath", path) if !SYSTEM_CAS.contains(&path) => {
            Some(Trust::Own)
        }
        ("bridge_cafile" | "bridge_capath", _) | ("bridge_tls_use_os_certs", "true") => {
            Some(Trust::System)
        }
        _ => None,
    }
}

/// Whether the bridge keeps any messages while it is disconnected.
fn queues_messages(settings: &Value) -> bool {
    let kept = &settings["keepWhileDisconnected"];
    let mut topics = settings["topics"].as_array().into_iter().flatten();
    kept != "NONE" && topics.any(|it| it["direction"] != "in" && (kept == "ALL" || it["qos"] != 0))
}

/// Translates a line that concerns neither a topic nor TLS.
fn apply(line: &ConfigLine, settings: &mut Value) -> Effect {
    let number = words(&line.value).next().and_then(|word| word.parse::<u32>().ok());
    match (line.key.as_str(), line.value.as_str()) {
        ("address" | "addresses", text) => return set_addresses(text, settings),
        ("bridge_protocol_version", "mqttv31") => settings["mqttVersion"] = 3.into(),
        ("bridge_protocol_version", "mqttv311") => settings["mqttVersion"] = 4.into(),
        ("bridge_protocol_version", "mqttv50") => settings["mqttVersion"] = 5.into(),
        ("cleansession", value) => settings["cleanSession"] = (value == "true").into(),
        ("try_private", "false") => settings["tryPrivate"] = false.into(),
        ("bridge_outgoing_retain", "false") => settings["retained"] = false.into(),
        ("bridge_session_expiry_interval", text) => {
            let never = text.eq_ignore_ascii_case("0xFFFFFFFF").then_some(u32::MAX);
            settings["sessionExpirySec"] = number.filter(|seconds| *seconds > 0).or(never).into();
        }
        // Mosquitto has the same limits.
        ("keepalive_interval", _) => {
            settings["keepAliveSec"] = number.unwrap_or(0).clamp(5, 65_535).into()
        }
        ("remote_username", value) => settings["credentials"]["username"] = value.into(),
        ("remote_password", value) => settings["credentials"]["password"] = value.into(),
        ("start_type", "lazy" | "once") => {
            return Effect::Differs("the bridge always stays connected");
        }
        ("bridge_max_packet_size", _) if number != Some(0) => {
            return Effect::Differs(
                "the bridge also sends larger messages; to skip them, give it a condition such as \
                 size(payloadBytes) < 1000",
            );
        }
        ("bridge_bind_address", _) => {
            return stops(
                "the bridge cannot connect if the other broker is reachable only from this \
                 address; add a route to it",
            );
        }
        // `Bridge` reads these.
        ("local_cleansession" | "local_clientid" | "remote_clientid", _)
        | ("notification_topic" | "notifications" | "notifications_local_only", _) => {}
        // Their other values are Sluice's defaults.
        ("bridge_max_packet_size" | "bridge_outgoing_retain" | "start_type" | "try_private", _) => {
        }
        (key, _) if WITHOUT_EFFECT.contains(&key) => {}
        _ => return Effect::Differs("Sluice has no such setting"),
    }
    Effect::Same
}

fn set_addresses(text: &str, settings: &mut Value) -> Effect {
    let addresses = words(text).map(|address| match address.rsplit_once(':') {
        Some((host, port)) => Some((host.trim_matches(['[', ']']), port.parse().ok()?)),
        None => Some((address, DEFAULT_PORT)),
    });
    let addresses: Vec<_> = addresses.collect::<Option<_>>().unwrap_or_default();
    let [(host, port), others @ ..] = &addresses[..] else {
        return stops("expected HOST or HOST:PORT");
    };
    settings["host"] = (*host).into();
    settings["port"] = (*port).into();
    if !others.is_empty() {
        let join = |(host, port): &(&str, u16)| match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        };
        settings["otherAddresses"] = others.iter().map(join).collect();
    }
    Effect::Same
}

/// Reads `topic PATTERN [DIRECTION [QOS [LOCAL_PREFIX [REMOTE_PREFIX]]]]`.
fn add_topic(text: &str, topics: &mut Vec<Value>) -> Effect {
    let quoted = text.strip_prefix('"').and_then(|text| text.split_once('"'));
    let (pattern, rest) = quoted.or(text.split_once(char::is_whitespace)).unwrap_or((text, ""));
    let mut words = words(rest).map(|word| if word == "\"\"" { "" } else { word });
    let direction = words.next().unwrap_or("out").to_ascii_lowercase();
    // Mosquitto reads any other word in this place as 0.
    let qos: u8 = words.next().and_then(|word| word.parse().ok()).unwrap_or(0);
    let [local, remote] = [words.next(), words.next()].map(Option::unwrap_or_default);
    let filters = [local, remote].map(|prefix| {
        TopicFilter::new(&[prefix, pattern].concat()).ok().filter(|_| !prefix.contains(['+', '#']))
    });
    let reason = match filters {
        _ if !["in", "out", "both"].contains(&direction.as_str()) || qos > 2 => {
            "the pattern must be followed by in, out or both, and a QoS of 0, 1 or 2"
        }
        [None, _] | [_, None] => "a prefix and the pattern do not form a topic filter",
        [Some(here), _] if has_reserved_prefix(here.plain()) || has_reserved_prefix(local) => {
            "Sluice reserves this topic (to receive it, add a local prefix)"
        }
        [Some(here), Some(there)]
            if direction != "in" && (here.is_shared() || there.is_shared()) =>
        {
            "a shared subscription needs the direction in"
        }
        _ if topics.len() == MAX_TOPICS => "the bridge has too many topics",
        _ => {
            topics.push(json!({ "pattern": pattern, "direction": direction, "qos": qos,
                "localPrefix": local, "remotePrefix": remote }));
            return Effect::Same;
        }
    };
    Effect::Stops(format!(
        "not imported, because {reason}; subscribers no longer get {pattern:?} through the bridge"
    ))
}

/// The words before a comment.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split_whitespace().take_while(|word| !word.starts_with('#'))
}

fn pem(path: &Path) -> Result<String, ImportError> {
    read_pem(path).map_err(|error| ImportError::Read { path: path.into(), error })
}

/// Reads a file, or the files of a folder that OpenSSL would use, which have names like `1a2b3c4d.0`.
fn cas(path: &Path) -> Result<String, ImportError> {
    let Ok(entries) = path.read_dir() else { return pem(path) };
    let is_indexed = |file: &Path| {
        file.extension().is_some_and(|end| end.as_encoded_bytes().iter().all(u8::is_ascii_digit))
    };
    let files: BTreeSet<_> =
        entries.flatten().map(|entry| entry.path()).filter(|file| is_indexed(file)).collect();
    if files.is_empty() {
        let problem = "no CA certificates; run `openssl rehash` on this folder".into();
        return Err(ImportError::File { path: path.into(), problem });
    }
    files.iter().map(|file| pem(file)).collect()
}

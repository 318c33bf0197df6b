//! Translates each `connection` to the configuration of an MQTT integration.

use std::collections::BTreeSet;
use std::path::Path;

use rustix::system::uname;
use serde_json::{Value, json};
use sluice_user_files::read_pem;

use super::config::{ConfigLine, MosquittoConfig};
use crate::{Import, ImportError, ImportedBridge, ImportedSession};

const DEFAULT_PORT: u16 = 1883;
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

/// A `connection` line, and the settings that belong to it.
pub(super) struct Bridge<'a> {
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
                bridges.push(Self { lines: Vec::new() });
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
    pub(super) fn add_to(&self, import: &mut Import) -> Result<(), ImportError> {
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
            format!("{location}: not imported ({} queued messages), because {reason}", queue.len())
        };
        if UNSUPPORTED.into_iter().any(|key| self.value(key).is_some()) {
            import.notes.push(skipped("Sluice does not support pre-shared keys"));
            return Ok(());
        }
        let mut settings =
            json!({ "clientId": client_id, "mqttVersion": 4, "singleConnection": true });
        let mut topics = Vec::new();
        for line in &self.lines[1..] {
            let note = match line.key.as_str() {
                "topic" => add_topic(line, &mut topics)?,
                _ => apply(line, &mut settings)?,
            };
            import.notes.extend(note.map(|note| format!("{}: {note}", line.location())));
        }
        if topics.is_empty() {
            import.notes.push(skipped("no topic is left"));
            return Ok(());
        }
        settings["topics"] = topics.into();
        if self.value("notifications") != Some("false") {
            let default = format!("$SYS/broker/connection/{client_id}/state");
            settings["stateTopic"] = self.value("notification_topic").unwrap_or(&default).into();
            settings["stateLocalOnly"] =
                (self.value("notifications_local_only") == Some("true")).into();
        }
        let kind = match (self.value("remote_username"), self.value("bridge_certfile")) {
            (Some(_), _) => "basic",
            (None, Some(_)) => "cert.PEM",
            (None, None) => "anonymous",
        };
        settings["credentials"]["type"] = kind.into();
        import.bridges.push(ImportedBridge {
            name: self.name().into(),
            configuration: json!({ "topicFilters": [], "clientConfiguration": settings }),
            queue,
            unreleased,
        });
        Ok(())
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

/// Translates a line other than `topic`. Returns a note if the bridge will behave differently.
fn apply(line: &ConfigLine, settings: &mut Value) -> Result<Option<&'static str>, ImportError> {
    match (line.key.as_str(), line.value.as_str()) {
        ("address" | "addresses", _) => return set_address(line, settings),
        ("bridge_protocol_version", "mqttv31") => settings["mqttVersion"] = 3.into(),
        ("bridge_protocol_version", "mqttv311") => settings["mqttVersion"] = 4.into(),
        ("bridge_protocol_version", "mqttv50") => settings["mqttVersion"] = 5.into(),
        ("cleansession", value) => settings["cleanSession"] = (value == "true").into(),
        ("try_private", "false") => settings["tryPrivate"] = false.into(),
        ("bridge_outgoing_retain", "false") => settings["retained"] = false.into(),
        ("keepalive_interval", value) => {
            let seconds: u16 = value.parse().map_err(|_| line.error("expected seconds"))?;
            // Mosquitto has the same minimum.
            settings["keepAliveSec"] = seconds.max(5).into();
        }
        ("remote_username", value) => settings["credentials"]["username"] = value.into(),
        ("remote_password", value) => settings["credentials"]["password"] = value.into(),
        ("bridge_certfile", path) => settings["credentials"]["cert"] = pem(path.as_ref())?.into(),
        ("bridge_keyfile", path) => settings["credentials"]["privateKey"] = pem(path.as_ref())?.into(),
        ("bridge_tls_use_os_certs", "true") => settings["ssl"] = true.into(),
        ("bridge_cafile" | "bridge_capath", path) => {
            settings["ssl"] = true.into();
            if !SYSTEM_CAS.contains(&path.trim_end_matches('/')) {
                let trusted = &mut settings["credentials"]["caCert"];
                *trusted = [trusted.as_str().unwrap_or_default(), &cas(path.as_ref())?].concat().into();
            }
        }
        ("bridge_insecure", "true") => {
            return Ok(Some("Sluice always checks that the certificate names the other broker"));
        }
        ("start_type", "lazy" | "once") => return Ok(Some("the bridge always stays connected")),
        // `Bridge::add_to` reads these.
        ("local_clientid" | "notification_topic" | "notifications" | "notifications_local_only" | "remote_clientid", _)
        // Sluice needs no setting for these.
        | ("bridge_attempt_unsubscribe" | "bridge_insecure" | "bridge_outgoing_retain" | "bridge_tls_use_os_certs" | "bridge_tls_version"
            | "idle_timeout" | "local_password" | "local_username" | "restart_timeout" | "round_robin" | "start_type" | "threshold" | "try_private", _) => {}
        _ => return Ok(Some("Sluice has no such setting")),
    }
    Ok(None)
}

fn set_address(
    line: &ConfigLine,
    settings: &mut Value,
) -> Result<Option<&'static str>, ImportError> {
    let invalid = || line.error("expected HOST or HOST:PORT");
    let mut addresses = words(&line.value);
    let address = addresses.next().ok_or_else(invalid)?;
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) => (host, port.parse().map_err(|_| invalid())?),
        None => (address, DEFAULT_PORT),
    };
    settings["host"] = host.trim_matches(['[', ']']).into();
    settings["port"] = port.into();
    Ok(addresses.next().map(|_| "the bridge uses only the first address"))
}

/// Reads `topic PATTERN [DIRECTION [QOS [LOCAL_PREFIX [REMOTE_PREFIX]]]]`.
fn add_topic(
    line: &ConfigLine,
    topics: &mut Vec<Value>,
) -> Result<Option<&'static str>, ImportError> {
    let text = line.value.as_str();
    let quoted = text.strip_prefix('"').and_then(|text| text.split_once('"'));
    let (pattern, rest) = quoted.or(text.split_once(char::is_whitespace)).unwrap_or((text, ""));
    let mut words = words(rest).map(|word| if word == "\"\"" { "" } else { word });
    let direction = words.next().unwrap_or("out").to_ascii_lowercase();
    // Mosquitto reads any other word in this place as 0.
    let qos: u8 = words.next().and_then(|word| word.parse().ok()).unwrap_or(0);
    let [local, remote] = [words.next(), words.next()].map(Option::unwrap_or_default);
    if !["in", "out", "both"].contains(&direction.as_str()) || qos > 2 {
        return Err(line.error("expected a pattern, then in, out or both, and a QoS of 0, 1 or 2"));
    }
    if [local, pattern].concat().starts_with('$') {
        return Ok(Some(
            "not imported, because Sluice reserves topics that start with $; add a local prefix",
        ));
    }
    topics.push(json!({ "pattern": pattern, "direction": direction, "qos": qos,
        "localPrefix": local, "remotePrefix": remote }));
    Ok(None)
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

//! Translates a source of topic rules of the type `http` to the settings of the topic service.

use serde_json::Value;

use super::entry_keys;
use super::http_login::{client_placeholder, request};
use super::names::NameOverrides;
use super::sections::report_section;
use super::values::{Settings, fields, is_enabled, is_set, local_file, millis, text};
use crate::Import;
use crate::own_limits::nearest;

pub(super) const SECTION: &str = "security.mqtt.topic-service";
const SOURCE: &str = "authorization.sources.http";

/// Returns all settings except the rules that follow the service.
pub(super) fn settings(
    source: &Value,
    config: &Value,
    import: &mut Import,
) -> Result<Settings, String> {
    if !text(&source["precondition"]).is_empty() {
        return Err("it has a precondition".into());
    }
    NameOverrides::read(config).check_unused(source)?;
    let mut listeners = fields(&config["listeners"]).flat_map(|(_, of_kind)| fields(of_kind));
    let has_mount_point = listeners.any(|(_, listener)| is_set(&listener["mountpoint"]));
    let names = |name: &str| {
        Ok(Some(match name {
            "access" => "${access}",
            "action" => "${action}",
            "qos" => "${qos}",
            "retain" => "${retain}",
            "topic" => "${topic}",
            "proto_name" => "MQTT",
            "mountpoint" if has_mount_point => {
                return Err("Sluice cannot send ${mountpoint}; remove it, and export again".into());
            }
            "mountpoint" => "",
            _ => return client_placeholder(name),
        }))
    };
    let mut settings = request(SOURCE, source, &names, import)?;
    let cache = &config["authorization"]["cache"];
    let is_cached = is_enabled(cache) && !is_set(&cache["excludes"]);
    let ttl = if is_cached { millis(&cache["ttl"]).unwrap_or(60_000) } else { 0 };
    let ttl = nearest("authorization.cache.ttl", ttl, 0..=86_400_000, "ms", import);
    settings.push(("cache-ttl-ms", ttl.to_string()));
    if text(&source["url"]).starts_with("https:") {
        add_files(&source["ssl"], &mut settings, import);
    }
    report_section(&format!("{SOURCE}."), source, entry_keys::HTTP_SOURCE, import);
    import.notes.push(format!(
        "{SOURCE}: while the service is away, clients get errors and later sources are not asked; \
         its cached answers outlast a reconnect; client events under $SYS need a rule before it"
    ));
    Ok(settings)
}

fn add_files(tls: &Value, settings: &mut Settings, import: &mut Import) {
    let verifies = tls["verify"] == "verify_peer";
    let mut stop = |option: &str, remedy: &str, keys: &str| {
        import.stops.push(format!(
            "{SOURCE}.ssl.{option}: the service allows no topic until you {remedy}, and set \
             {SECTION}.{keys}"
        ));
    };
    match local_file(&tls["cacertfile"]) {
        _ if !verifies => {
            stop("verify", "save its CA's certificate (unless that is public)", "ca-file")
        }
        Ok(path) => settings.push(("ca-file", path.into())),
        Err(remedy) if is_set(&tls["cacertfile"]) => stop("cacertfile", remedy, "ca-file"),
        Err(_) => {}
    }
    match (local_file(&tls["certfile"]), local_file(&tls["keyfile"])) {
        (Ok(cert), Ok(key)) => {
            settings.extend([("cert-file", cert.into()), ("key-file", key.into())]);
        }
        _ if !is_set(&tls["certfile"]) => {}
        (Err(remedy), _) | (_, Err(remedy)) => stop("certfile", remedy, "cert-file and key-file"),
    }
}

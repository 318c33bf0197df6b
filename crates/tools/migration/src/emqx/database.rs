//! Translates an authenticator and a source of topic rules in PostgreSQL, MySQL or Redis.

use serde_json::{Value, json};
use sluice_security::check_database_configuration;

use super::values::{Settings, is_enabled, is_set, millis, number, text};
use crate::Import;
use crate::own_limits::nearest;

pub(super) fn settings(authenticator: &Value, import: &mut Import) -> Result<Settings, String> {
    let (algorithm, tls) = (&authenticator["password_hash_algorithm"], &authenticator["ssl"]);
    let tls_mode = match (text(&tls["enable"]), text(&tls["verify"])) {
        ("true", "verify_peer") if tls["server_name_indication"] == "disable" => "verify-ca",
        ("true", "verify_peer") => "verify",
        ("true", _) => "unverified",
        _ => "off",
    };
    let server_name = tls["server_name_indication"].as_str().filter(|_| tls_mode == "verify");
    let default_user = (authenticator["backend"] == "mysql").then_some("root");
    let mut within = |key: &str, read: fn(&Value) -> Option<u64>, range, unit| {
        let option = format!("authentication.{}.{key}", text(&authenticator["backend"]));
        read(&authenticator[key]).map(|value| nearest(&option, value, range, unit, import))
    };
    let pool_size = within("pool_size", number, 1..=256, "connections");
    let timeout = within("query_timeout", millis, 10..=60_000, "ms");
    let mut fields = vec![
        ("url", "url", json!(url(text(&authenticator["backend"]), authenticator)?)),
        ("username", "username", json!(authenticator["username"].as_str().or(default_user))),
        ("password", "password", authenticator["password"].clone()),
        ("tls", "tls", json!(tls_mode)),
        ("tls-server-name", "tlsServerName", json!(server_name)),
        ("convention", "convention", json!("emqx")),
        ("login-query", "loginQuery", json!(query(authenticator))),
        ("hash", "hash", json!(algorithm["name"].as_str().unwrap_or("sha256"))),
        ("salt-position", "saltPosition", algorithm["salt_position"].clone()),
        ("pbkdf2-mac", "pbkdf2Mac", algorithm["mac_fun"].clone()),
        ("pbkdf2-iterations", "pbkdf2Iterations", json!(number(&algorithm["iterations"]))),
        ("pool-size", "poolSize", json!(pool_size)),
        ("timeout-ms", "timeoutMs", json!(timeout)),
    ];
    fields.retain(|(_, _, value)| !value.is_null() && value != "");
    check_database_configuration(
        &fields.iter().map(|(_, name, it)| (*name, it.clone())).collect(),
    )?;
    let as_text = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Ok(fields.into_iter().map(|(key, _, value)| (key, as_text(value))).collect())
}

/// Whether the provider can run the query of this source on its own connections.
pub(super) fn can_read_rules(authenticator: &Value, source: &Value) -> bool {
    let Ok(address) = url(text(&source["type"]), source) else { return false };
    let queries =
        json!({ "url": address, "loginQuery": query(authenticator), "rulesQuery": query(source) });
    is_enabled(source)
        && !query(source).is_empty()
        && !is_set(&source["compatibility_mode"])
        && url(text(&authenticator["backend"]), authenticator) == Ok(address)
        && text(&source["username"]) == text(&authenticator["username"])
        && check_database_configuration(&queries).is_ok()
}

pub(super) fn query(config: &Value) -> &str {
    config["query"].as_str().unwrap_or(text(&config["cmd"])).trim()
}

fn url(kind: &str, config: &Value) -> Result<String, String> {
    let (scheme, default_port, default_database) = match (kind, text(&config["redis_type"])) {
        ("postgresql", _) => ("postgres", 5432, ""),
        ("mysql", _) => ("mysql", 3306, ""),
        ("redis", "" | "single") => ("redis", 6379, "0"),
        _ => return Err("Sluice reads a single server, without Sentinel or Redis Cluster".into()),
    };
    let server = text(&config["server"]);
    let has_port = server.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let port = if has_port { String::new() } else { format!(":{default_port}") };
    let database = config["database"].as_str().unwrap_or(default_database);
    Ok(format!("{scheme}://{server}{port}/{database}"))
}

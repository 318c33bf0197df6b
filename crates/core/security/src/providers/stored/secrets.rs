//! Hides the secrets in a provider's configuration, and keeps them when the rest is changed.

use serde_json::Value;
use sluice_settings::refuse_reference;

/// JSON pointers to the objects that describe a service, and to their URLs.
const SERVICES: [&str; 2] = ["", "/jwtVerifierConfiguration"];
const URLS: [&str; 3] = ["/restEndpointUrl", "/jwtVerifierConfiguration/endpoint", "/url"];
/// These decide which server counts as the database.
const DATABASE_TRUST: [&str; 3] = ["/tls", "/tlsServerName", "/caCert"];
const SECRETS: [&str; 5] = [
    "credentials/password",
    "credentials/privateKey",
    "jwtSignAlgorithmConfiguration/secret",
    "password",
    "privateKey",
];
/// Any other header may contain a key.
const PUBLIC_HEADERS: [&str; 3] = ["accept", "content-type", "host"];

fn headers<'a>(configuration: &'a Value, service: &str) -> Vec<(&'a String, &'a Value)> {
    let headers = configuration.pointer(&format!("{service}/headers"));
    headers.and_then(Value::as_object).into_iter().flatten().collect()
}

/// The URL, and the `Host` header, which can select another site on the same server.
fn destination(configuration: &Value) -> Vec<&str> {
    let urls = URLS.iter().filter_map(|url| configuration.pointer(url));
    let all = SERVICES.iter().flat_map(|service| headers(configuration, service));
    let hosts = all.filter(|(name, _)| name.eq_ignore_ascii_case("host")).map(|(_, host)| host);
    let trust = DATABASE_TRUST.map(|field| {
        let value = configuration.pointer(field).and_then(Value::as_str);
        value.filter(|value| *value != "off").unwrap_or_default()
    });
    urls.chain(hosts).filter_map(Value::as_str).chain(trust).collect()
}

/// The places at which `configuration` can have a secret.
fn pointers(configuration: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for service in SERVICES {
        found.extend(SECRETS.map(|secret| format!("{service}/{secret}")));
        for (name, _) in headers(configuration, service) {
            if !PUBLIC_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
                let escaped = name.replace('~', "~0").replace('/', "~1");
                found.push(format!("{service}/headers/{escaped}"));
            }
        }
    }
    found
}

pub(super) fn hide(mut configuration: Value) -> Value {
    for pointer in pointers(&configuration) {
        if let Some(secret) = configuration.pointer_mut(&pointer) {
            *secret = Value::Null;
        }
    }
    configuration
}

/// Headers are exempt, because they can contain placeholders for the client's values.
pub(super) fn refuse_references(configuration: &Value) -> Result<(), String> {
    for pointer in pointers(configuration).iter().filter(|it| !it.contains("/headers/")) {
        let secret = configuration.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        refuse_reference(secret).map_err(|why| format!("{} {why}", field(pointer)))?;
    }
    Ok(())
}

fn field(pointer: &str) -> String {
    pointer[1..].replace('/', ".")
}

/// Replaces null with the old secret. Fails if that would send the secret to another URL, where it
/// could be read.
pub(super) fn keep(new: &mut Value, old: &Value) -> Result<(), String> {
    let has_moved = destination(new) != destination(old);
    for pointer in pointers(new) {
        if let Some(place) = new.pointer_mut(&pointer).filter(|place| place.is_null())
            && let Some(secret) = old.pointer(&pointer).filter(|secret| !secret.is_null())
        {
            if has_moved {
                let field = field(&pointer);
                return Err(format!(
                    "{field} must be given again, because the address has changed"
                ));
            }
            place.clone_from(secret);
        }
    }
    Ok(())
}

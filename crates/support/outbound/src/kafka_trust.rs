//! Makes librdkafka trust the system's certificate authorities (CAs).
//!
//! The OpenSSL that is built into Sluice looks only in its own folder, which few systems have.

use std::path::Path;

/// The folder that the `openssl-src` crate configures.
const OPENSSL_FOLDER: &str = "/usr/local/ssl";

/// The property to add to a client with these properties, if it uses TLS and has no CA.
pub fn kafka_trust_default<'a>(
    property: impl Fn(&str) -> Option<&'a str>,
) -> Option<(&'static str, &'static str)> {
    (lacks_ca(property) && !openssl_has_own_cas()).then_some(("ssl.ca.location", "probe"))
}

fn lacks_ca<'a>(property: impl Fn(&str) -> Option<&'a str>) -> bool {
    property("security.protocol").is_some_and(|name| name.to_ascii_lowercase().ends_with("ssl"))
        && property("ssl.ca.location").or(property("ssl.ca.pem")).is_none()
}

/// With `probe`, OpenSSL would ignore these.
fn openssl_has_own_cas() -> bool {
    let folder = Path::new(OPENSSL_FOLDER);
    let is_set = |name| std::env::var_os(name).is_some_and(|path| !path.is_empty());
    ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().any(is_set)
        || folder.join("cert.pem").exists()
        || folder.join("certs").read_dir().is_ok_and(|mut files| files.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tls_client_without_a_ca_needs_those_of_the_system() {
        for (protocol, other, expected) in [
            ("SASL_SSL", "ssl.key.pem", true),
            ("ssl", "ssl.ca.location", false),
            ("ssl", "ssl.ca.pem", false),
            ("sasl_plaintext", "", false),
        ] {
            let property = |name: &str| match name {
                "security.protocol" => Some(protocol),
                name => (name == other).then_some("value"),
            };
            assert_eq!(lacks_ca(property), expected, "{protocol} {other}");
        }
    }
}

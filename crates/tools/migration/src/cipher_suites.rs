//! Sluice's cipher suites, under the names of OpenSSL that Mosquitto and EMQX use.

pub(crate) const TLS_1_2: [&str; 6] = [
    "ECDHE-ECDSA-AES128-GCM-SHA256",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
    "ECDHE-ECDSA-CHACHA20-POLY1305",
    "ECDHE-RSA-AES128-GCM-SHA256",
    "ECDHE-RSA-AES256-GCM-SHA384",
    "ECDHE-RSA-CHACHA20-POLY1305",
];
pub(crate) const TLS_1_3: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// The effect of a default list, which has more suites in both brokers.
pub(crate) const WITHOUT_OLD_SUITES: &str = "ciphers: TLS clients need ECDHE and either AES-GCM or \
    ChaCha20, because Sluice has no CBC, CCM, DHE or plain RSA suites";

pub(crate) fn is_supported(name: &str) -> bool {
    TLS_1_2.contains(&name) || TLS_1_3.contains(&name)
}

/// Returns supported suites as the value of a listener's `enabled_cipher_suites`.
pub(crate) fn setting(names: &[&str]) -> String {
    let standard_name = |name: &&str| match name.strip_prefix("ECDHE-") {
        None => (*name).to_owned(),
        Some(rest) => {
            let rest = rest.replacen('-', "_WITH_", 1).replace("AES", "AES_").replace('-', "_");
            format!("TLS_ECDHE_{}", rest.replace("POLY1305", "POLY1305_SHA256"))
        }
    };
    names.iter().map(standard_name).collect::<Vec<_>>().join(",")
}

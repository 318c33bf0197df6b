//! Finds the certificates, cipher suites and pre-shared keys that will not work with Sluice.

use std::path::Path;

use sluice_tls::{Certificate, Pem};

use super::config::{ConfigLine, MosquittoConfig};
use crate::{Import, cipher_suites, read_text};

const NAMES_SHOWN: usize = 20;

pub(super) fn report(config: &MosquittoConfig, now_s: u64, import: &mut Import) {
    for line in &config.settings {
        let verifies_clients = || config.on_listener(line, "require_certificate") == Some("true");
        let stops = match line.key.as_str() {
            "ciphers" | "ciphers_tls1.3" => Vec::from_iter(missing_suites(&line.value)),
            "psk_hint" => vec![pre_shared_keys(config, line)],
            "certfile" => defects(&line.value, "clients can refuse Sluice", |own| {
                let has_expired = own.validity().is_some_and(|period| now_s > *period.end());
                has_expired.then(|| "has expired".into()).or_else(|| signature_defect(own))
            }),
            "capath" if verifies_clients() && config.on_listener(line, "cafile").is_some() => {
                vec!["clients of these CAs cannot connect until you append them to cafile".into()]
            }
            "cafile" | "capath" if verifies_clients() => {
                let mut stops = defects(&line.value, "its clients cannot connect", key_defect);
                // The signature of a trusted CA does not matter, but suggests how the CA signs.
                let effect = "clients whose certificates are signed in the same way cannot connect";
                stops.extend(defects(&line.value, effect, signature_defect));
                stops
            }
            "bridge_cafile" | "bridge_capath" | "bridge_certfile" => {
                defects(&line.value, "the bridge cannot connect with it", key_defect)
            }
            _ => continue,
        };
        import.stops.extend(stops.iter().map(|text| format!("{}: {text}", line.location())));
    }
}

/// Returns why Sluice cannot present the first certificate of a file.
pub(super) fn unusable_identity(file: &str) -> Option<String> {
    let chain = Pem::File(file.into()).certificates().ok()?;
    let own = Certificate::parse(chain.first()?)?;
    Some(describe(&own, &key_defect(&own)?))
}

/// A file that cannot be read is reported when the settings are checked.
fn defects(
    file: &str,
    effect: &str,
    defect: impl Fn(&Certificate<'_>) -> Option<String>,
) -> Vec<String> {
    let all = Pem::File(file.into()).certificates().unwrap_or_default();
    let parsed = all.iter().filter_map(|der| Certificate::parse(der));
    let described = parsed.filter_map(|one| Some(describe(&one, &defect(&one)?)));
    described.map(|text| format!("{effect}, because {text}")).collect()
}

fn describe(certificate: &Certificate<'_>, defect: &str) -> String {
    format!("the certificate {:?} {defect}", certificate.common_names().join(", "))
}

fn key_defect(certificate: &Certificate<'_>) -> Option<String> {
    certificate.check_key().err().map(|error| error.to_string())
}

fn signature_defect(certificate: &Certificate<'_>) -> Option<String> {
    certificate.check_key().ok()?;
    let checked = certificate.check_algorithms().and(certificate.check_signature_type());
    checked.err().map(|error| error.to_string())
}

/// Returns the supported entries, the others, and whether none of them is a group such as `HIGH`.
fn read_suites(list: &str) -> (Vec<&str>, Vec<&str>, bool) {
    let names = list.split([':', ',', ' ']).take_while(|name| !name.starts_with('#'));
    let enabled = names.filter(|name| name.starts_with(char::is_alphanumeric));
    let (known, missing): (Vec<_>, Vec<_>) =
        enabled.partition(|name| cipher_suites::is_supported(name));
    let are_all_named = missing.iter().all(|name| name.contains(['-', '_']));
    (known, missing, are_all_named)
}

/// Translates `ciphers` and `ciphers_tls1.3`. `None`: they exclude none of Sluice's suites.
pub(super) fn enabled_suites(lists: &[String; 2]) -> Option<String> {
    let all = [&cipher_suites::TLS_1_2[..], &cipher_suites::TLS_1_3];
    let mut enabled = Vec::new();
    for (list, own) in lists.iter().zip(all) {
        let (known, _, are_all_named) = read_suites(list);
        let is_open = !are_all_named || !own.iter().any(|name| known.contains(name));
        enabled.extend(own.iter().copied().filter(|name| is_open || known.contains(name)));
    }
    (enabled.len() < all.concat().len()).then(|| cipher_suites::setting(&enabled))
}

/// A group includes suites that Sluice lacks.
fn missing_suites(list: &str) -> Option<String> {
    let (known, missing, are_all_named) = read_suites(list);
    let extent = if known.is_empty() && are_all_named { "This can be all of them. " } else { "" };
    (!missing.is_empty()).then(|| {
        format!(
            "Sluice has no CBC, CCM, DHE or plain RSA suites ({}), so clients without ECDHE and \
             either AES-GCM or ChaCha20 cannot connect. {extent}End their TLS at a proxy",
            missing.join(", ")
        )
    })
}

fn pre_shared_keys(config: &MosquittoConfig, hint: &ConfigLine) -> String {
    let file = config.on_listener(hint, "psk_file").or(config.last("psk_file"));
    let text = file.and_then(|file| read_text(Path::new(file)).ok()).unwrap_or_default();
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let names: Vec<_> = lines.filter_map(|line| Some(line.split_once(':')?.0)).collect();
    let clients = match names.len() {
        0 => "the clients that use them".to_owned(),
        1..=NAMES_SHOWN => format!("the clients {}", names.join(", ")),
        count => format!("{count} clients ({}, …)", names[..NAMES_SHOWN].join(", ")),
    };
    format!(
        "Sluice has no pre-shared keys, so {clients} cannot connect; give them certificates or \
         passwords, or end their TLS at a proxy"
    )
}

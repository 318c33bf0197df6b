//! Loads certificates and private keys, and selects the certificate for each client.

use std::path::Path;
use std::sync::Arc;

use pkcs8::der::{Decode, Encode};
use pkcs8::spki::SubjectPublicKeyInfoRef;
use pkcs8::{EncryptedPrivateKeyInfoRef, PrivateKeyInfoRef, SecretDocument};
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::files::{TlsConfigError, read_certificates, read_text, setting};
use crate::{Secret, TlsIdentity};

/// The PEM label of an encrypted PKCS #8 key.
const ENCRYPTED_LABEL: &str = "ENCRYPTED PRIVATE KEY";
/// Appears in the header of encrypted PKCS #1 and SEC 1 keys.
const LEGACY_ENCRYPTION: &str = "Proc-Type: 4,ENCRYPTED";

/// DER tags.
mod tag {
    pub(super) const INTEGER: u8 = 0x02;
    pub(super) const BIT_STRING: u8 = 0x03;
    pub(super) const OCTET_STRING: u8 = 0x04;
    pub(super) const SEQUENCE: u8 = 0x30;
    /// The field `[1]` of an ECPrivateKey.
    pub(super) const PUBLIC_KEY: u8 = 0xA1;
}

/// Selects a certificate by the host name that the client requests (SNI).
#[derive(Debug)]
pub(super) struct CertificateResolver {
    /// Only certificates whose key type the client supports are considered. If the client requests
    /// no host name, or a name that none of them matches, it gets the first of them.
    pub(super) identities: Vec<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().and_then(|name| ServerName::try_from(name).ok());
        let is_supported = |identity: &&Arc<CertifiedKey>| {
            identity.key.choose_scheme(hello.signature_schemes()).is_some()
        };
        let matches_name = |identity: &&Arc<CertifiedKey>| {
            name.as_ref().is_some_and(|name| is_valid_for(identity, name))
        };
        let mut supported = self.identities.iter().filter(is_supported);
        let selected = supported.clone().find(matches_name).or_else(|| supported.next());
        selected.cloned()
    }
}

fn is_valid_for(identity: &CertifiedKey, name: &ServerName<'_>) -> bool {
    let parsed = identity.end_entity_cert().and_then(ParsedCertificate::try_from);
    parsed.is_ok_and(|certificate| verify_server_name(&certificate, name).is_ok())
}

/// Reads a certificate chain and its key. Adds all errors to `errors`. `is_first` decides which
/// setting an error refers to: all certificates but the first are configured in `more_certs`.
pub(super) fn load(
    identity: &TlsIdentity,
    is_first: bool,
    provider: &CryptoProvider,
    errors: &mut Vec<TlsConfigError>,
) -> Option<Arc<CertifiedKey>> {
    let (cert_setting, key_setting) = if is_first {
        (setting::CERT, setting::KEY)
    } else {
        (setting::MORE_CERTS, setting::MORE_CERTS)
    };
    let chain = read_certificates(&identity.cert_file)
        .map_err(|text| errors.push(TlsConfigError { setting: cert_setting, text }));
    let key = read_private_key(&identity.key_file, identity.key_password.as_ref())
        .map_err(|text| errors.push(TlsConfigError { setting: key_setting, text }));
    match certified_key(chain.ok()?, key.ok()?, provider) {
        Ok(certified) => Some(Arc::new(certified)),
        Err(text) => {
            let key = identity.key_file.display();
            let cert = identity.cert_file.display();
            let text = format!("{key} for {cert}: {text}");
            errors.push(TlsConfigError { setting: key_setting, text });
            None
        }
    }
}

fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    let full_key = chain.first().and_then(|certificate| add_public_key(&key, certificate));
    let key = provider.key_provider.load_private_key(full_key.unwrap_or(key));
    let key = key.map_err(|error| format!("unsupported private key: {error}"))?;
    let certified = CertifiedKey::new(chain, key);
    certified.keys_match().map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            "the private key does not belong to the certificate".to_owned()
        }
        error => format!("unsupported certificate: {error}"),
    })?;
    Ok(certified)
}

/// Keys exported from Java key stores lack the public key, which the `ring` crate requires for
/// elliptic curves. This function adds the public key from the certificate. Returns `None` unless
/// `key` is an elliptic curve key in PKCS #8 format that lacks its public key.
fn add_public_key(
    key: &PrivateKeyDer<'_>,
    certificate: &CertificateDer<'_>,
) -> Option<PrivateKeyDer<'static>> {
    let PrivateKeyDer::Pkcs8(key) = key else { return None };
    let info = PrivateKeyInfoRef::try_from(key.secret_pkcs8_der()).ok()?;
    // An ECPrivateKey (RFC 5915) that contains only the version (1) and the private key. Each
    // value consists of its tag, its length and its content.
    let [tag::SEQUENCE, _, tag::INTEGER, 1, 1, tag::OCTET_STRING, length, secret @ ..] =
        info.private_key.as_bytes()
    else {
        return None;
    };
    if secret.len() != usize::from(*length) {
        return None;
    }
    let spki_der = ParsedCertificate::try_from(certificate).ok()?.subject_public_key_info();
    let spki = SubjectPublicKeyInfoRef::from_der(&spki_der).ok()?;
    if spki.algorithm != info.algorithm {
        return None;
    }
    let version = |number: u8| der_value(tag::INTEGER, &[&[number]]);
    // A bit string starts with the number of unused bits in its last byte.
    let public_key = der_value(tag::BIT_STRING, &[&[0], spki.subject_public_key.raw_bytes()]);
    let public_key = der_value(tag::PUBLIC_KEY, &[&public_key]);
    let secret = der_value(tag::OCTET_STRING, &[secret]);
    let ec_private_key = der_value(tag::SEQUENCE, &[&version(1), &secret, &public_key]);
    let private_key = der_value(tag::OCTET_STRING, &[&ec_private_key]);
    let algorithm = info.algorithm.to_der().ok()?;
    let pkcs8 = der_value(tag::SEQUENCE, &[&version(0), &algorithm, &private_key]);
    Some(PrivatePkcs8KeyDer::from(pkcs8).into())
}

/// Encodes a DER value whose content is the concatenation of `parts`.
fn der_value(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = content.len() as u16;
    let [high, low] = length.to_be_bytes();
    let head = match length {
        0..0x80 => vec![tag, low],
        0x80..0x100 => vec![tag, 0x81, low],
        0x100.. => vec![tag, 0x82, high, low],
    };
    [head, content].concat()
}

/// Reads the file's first encrypted PKCS #8 key or, if there is none, its first plain key in
/// PKCS #8, PKCS #1 or SEC 1 format.
fn read_private_key(
    path: &Path,
    password: Option<&Secret>,
) -> Result<PrivateKeyDer<'static>, String> {
    let text = read_text(path)?;
    let error = |text: &str| format!("{}: {text}", path.display());
    if text.contains(LEGACY_ENCRYPTION) {
        return Err(error(
            "this key encryption is not supported; convert the key with \
             `openssl pkcs8 -topk8 -v2 aes256 -in OLD -out NEW`",
        ));
    }
    if let Some(block) = encrypted_block(&text) {
        let Some(Secret(password)) = password else {
            return Err(error("the key is encrypted, but there is no key_password"));
        };
        return decrypt(block, password).map_err(|text| error(&text));
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| error("no private key in PEM format"))
}

/// The PEM block of the encrypted key.
fn encrypted_block(text: &str) -> Option<&str> {
    let start = text.find(&format!("-----BEGIN {ENCRYPTED_LABEL}-----"))?;
    let end_line = format!("-----END {ENCRYPTED_LABEL}-----");
    let end = start + text[start..].find(&end_line)? + end_line.len();
    Some(&text[start..end])
}

fn decrypt(block: &str, password: &str) -> Result<PrivateKeyDer<'static>, String> {
    let invalid = |error| format!("invalid encrypted key: {error}");
    let (_, document) = SecretDocument::from_pem(block).map_err(invalid)?;
    let info: EncryptedPrivateKeyInfoRef<'_> = document.decode_msg().map_err(invalid)?;
    let key = info
        .decrypt(password)
        .map_err(|error| format!("cannot decrypt the key; is key_password correct? ({error})"))?;
    Ok(PrivatePkcs8KeyDer::from(key.as_bytes().to_vec()).into())
}

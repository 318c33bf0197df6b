//! Reads certificates and private keys in PEM format. Errors never quote the text, which may be a
//! secret.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use pkcs8::EncryptedPrivateKeyInfoRef;
use pkcs8::der::Decode;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sluice_user_files::{parse_pem, read_pem_sections};

use crate::certificate::Certificate;
use crate::der;

/// Certificates or a key. The methods block while they read files.
#[derive(Clone)]
pub enum Pem {
    File(PathBuf),
    Text(String),
}

impl Pem {
    /// Returns at least one certificate. The path may be a folder (see [`certificate_files`]).
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let sources = match self {
            Pem::File(path) if path.is_dir() => {
                let files = certificate_files(path).map_err(|error| self.error(error))?;
                files.into_iter().map(Pem::File).collect()
            }
            Pem::File(_) | Pem::Text(_) => vec![self.clone()],
        };
        let mut found = Vec::new();
        for source in sources {
            for section in source.sections()? {
                if section.tag().ends_with("CERTIFICATE") && !is_distrusted(section.contents()) {
                    let invalid = || source.error("a certificate is damaged");
                    found.push(certificate(section.contents()).ok_or_else(invalid)?);
                }
            }
        }
        if found.is_empty() { Err(self.error("no certificate in PEM format")) } else { Ok(found) }
    }

    /// Reads the first encrypted PKCS #8 key or, if there is none, the first plain key in PKCS #8,
    /// PKCS #1 or SEC 1 format.
    pub fn private_key(&self, password: Option<&str>) -> Result<PrivateKeyDer<'static>, String> {
        let sections = self.sections()?;
        if sections.iter().any(|section| section.headers().get("DEK-Info").is_some()) {
            return Err(self.error(
                "this key encryption is not supported; convert the key with \
                 `openssl pkcs8 -topk8 -v2 aes256 -in OLD -out NEW`",
            ));
        }
        if let Some(key) = sections.iter().find(|key| key.tag() == "ENCRYPTED PRIVATE KEY") {
            return decrypt(key.contents(), password).map_err(|error| self.error(error));
        }
        let key = sections.into_iter().find_map(|section| match section.tag() {
            "PRIVATE KEY" => Some(PrivateKeyDer::Pkcs8(section.into_contents().into())),
            "RSA PRIVATE KEY" => Some(PrivateKeyDer::Pkcs1(section.into_contents().into())),
            "EC PRIVATE KEY" => Some(PrivateKeyDer::Sec1(section.into_contents().into())),
            _ => None,
        });
        key.ok_or_else(|| self.error("no private key in PEM format"))
    }

    pub(crate) fn sections(&self) -> Result<Vec<pem::Pem>, String> {
        let sections = match self {
            Pem::File(path) => read_pem_sections(path),
            // Stored integrations and providers can have escaped or doubled line breaks.
            Pem::Text(text) => {
                let text = text.replace("\\r", "\n").replace("\\n", "\n");
                let lines = text.lines().filter(|line| !line.trim().is_empty());
                parse_pem(&Vec::from_iter(lines).join("\n"))
            }
        };
        sections.map_err(|error| self.error(error))
    }

    /// Prefixes an error with the path, if this is a file.
    pub(crate) fn error(&self, error: impl Display) -> String {
        match self {
            Pem::File(path) => format!("{}: {error}", path.display()),
            Pem::Text(_) => error.to_string(),
        }
    }
}

/// In a `TRUSTED CERTIFICATE`, OpenSSL's own settings follow the certificate.
fn certificate(section: &[u8]) -> Option<CertificateDer<'static>> {
    let der = der::split(section)?.first()?.encoded;
    Certificate::parse(der).map(|_| der.to_vec().into())
}

/// Whether OpenSSL's settings in a `TRUSTED CERTIFICATE` list rejected purposes.
fn is_distrusted(section: &[u8]) -> bool {
    let settings = der::split(section).and_then(|values| values.get(1)?.children());
    settings.unwrap_or_default().iter().any(|setting| setting.tag == der::tag::explicit(0))
}

fn decrypt(der: &[u8], password: Option<&str>) -> Result<PrivateKeyDer<'static>, String> {
    let password = password.ok_or(
        "the key is encrypted, but there is no key_password; to decrypt it, run \
         `openssl pkey -in OLD -out NEW`",
    )?;
    let key = EncryptedPrivateKeyInfoRef::from_der(der)
        .map_err(|error| format!("invalid encrypted key: {error}"))?
        .decrypt(password)
        .map_err(|error| format!("cannot decrypt the key; is key_password correct? ({error})"))?;
    Ok(PrivateKeyDer::Pkcs8(key.as_bytes().to_vec().into()))
}

/// The files to read in a folder of certificates. If `openssl rehash` has prepared the folder, these
/// are its links (`1a2b3c4d.0`), as for OpenSSL. Otherwise, they are the `.pem` and `.crt` files.
pub fn certificate_files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = folder.read_dir()?.map(|entry| Ok(entry?.path()));
    let mut files = entries.collect::<io::Result<Vec<PathBuf>>>()?;
    let is_hashed = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()?.split_once('.'));
        name.is_some_and(|(hash, index)| {
            hash.len() == 8 && u32::from_str_radix(hash, 16).is_ok() && index.parse::<u8>().is_ok()
        })
    };
    if files.iter().any(is_hashed) {
        files.retain(is_hashed);
    } else {
        files.retain(|path| path.extension().is_some_and(|end| end == "pem" || end == "crt"));
    }
    // Deleting a certificate leaves its link behind.
    files.retain(|path| path.is_file());
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_text_can_have_escaped_or_doubled_line_breaks() {
        for line_end in ["\\n", "\\r\\n", "\n\n", "\r\n\r\n"] {
            let text = "-----BEGIN K-----\nQUJD\nRA==\n-----END K-----\n".replace('\n', line_end);
            assert_eq!(Pem::Text(text).sections(), Ok(vec![pem::Pem::new("K", b"ABCD".to_vec())]));
        }
    }
}

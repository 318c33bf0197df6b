//! Reloads certificates, keys and revocation lists while the broker runs. New handshakes use the
//! new files, and open connections continue while their certificates are trusted. If any file of a listener is invalid, that listener
//! keeps its previous configuration. So it does if clients would refuse a new certificate, for
//! example an expired one, while they still accept the previous one.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use sluice_telemetry::problems::{self, Finding, ProblemKind};
use sluice_tls::{Standing, certificate_files};

use super::certificate_info::CertificateInfo;
use super::files::TlsConfigError;
use super::server_config::{LoadedTls, load};
use crate::TlsConfig;

/// Changes when a file is modified or replaced.
#[derive(Debug, PartialEq, Eq)]
struct FileVersion {
    device: u64,
    inode: u64,
    size: u64,
    modified_seconds: i64,
    modified_nanos: i64,
}

/// The TLS configuration of one listener, which can be replaced while it is in use.
#[derive(Debug)]
pub(crate) struct ReloadableTls {
    /// The configuration section, for log and error messages.
    section: String,
    config: TlsConfig,
    current: RwLock<LoadedTls>,
    /// Locked during a reload, so that an older reload cannot overwrite a newer one.
    last_attempt: Mutex<LoadAttempt>,
    observer: OnceLock<TrustObserver>,
}

#[derive(Debug)]
struct LoadAttempt {
    /// The version of each configured file, or `None` if the file is missing.
    versions: Vec<Option<FileVersion>>,
    has_failed: bool,
}

/// Learns which client certificates a listener trusts.
struct TrustObserver(Box<dyn Fn(Standing) + Send + Sync>);

impl TrustObserver {
    fn notify(&self, tls: &LoadedTls) {
        if let Some(trust) = &tls.trust {
            self.0(trust.standing());
        }
    }
}

impl std::fmt::Debug for TrustObserver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TrustObserver")
    }
}

impl ReloadableTls {
    /// Reads the files. Performs blocking I/O.
    pub(crate) fn load(section: &str, config: &TlsConfig) -> Result<Self, Vec<TlsConfigError>> {
        // Record the versions before reading the files, so that a later check notices files that
        // change meanwhile.
        let last_attempt =
            Mutex::new(LoadAttempt { versions: file_versions(config), has_failed: false });
        let current = RwLock::new(load(config)?);
        let (section, observer) = (section.to_owned(), OnceLock::new());
        Ok(Self { section, config: config.clone(), current, last_attempt, observer })
    }

    /// Calls `observe` now and at each reload, if clients are asked for certificates.
    pub(crate) fn observe_trust(&self, observe: impl Fn(Standing) + Send + Sync + 'static) {
        let _no_reload = self.last_attempt.lock();
        self.observer.get_or_init(|| TrustObserver(Box::new(observe))).notify(&self.current());
    }

    pub(crate) fn current(&self) -> LoadedTls {
        self.current.read().clone()
    }

    fn list(&self) -> Vec<CertificateInfo> {
        let resolver = self.current().resolver;
        let identities = self.config.identities.iter().zip(&resolver.identities);
        let found = identities.filter_map(|(identity, loaded)| {
            CertificateInfo::new(&self.section, &identity.cert_file, loaded.cert.first()?)
        });
        found.collect()
    }

    /// Reads the files again if they have changed, if the last attempt has failed, or if `force` is
    /// set. If there are errors, the current configuration stays in use. Performs blocking I/O.
    fn reload(&self, force: bool) -> Result<(), Vec<TlsConfigError>> {
        let mut last_attempt = self.last_attempt.lock();
        let versions = file_versions(&self.config);
        let repeats_last_attempt = last_attempt.versions == versions && !force;
        if repeats_last_attempt && !last_attempt.has_failed {
            return Ok(());
        }
        let result = self.load_replacement();
        *last_attempt = LoadAttempt { versions, has_failed: result.is_err() };
        let section = &self.section;
        match result {
            Ok(loaded) => {
                // This comes first, or a client of a new CA could be refused after its handshake.
                self.observer.get().inspect(|observer| observer.notify(&loaded));
                *self.current.write() = loaded;
                tracing::info!(section, "reloaded certificates");
                problems::clear(ProblemKind::ReloadFailed, section);
                Ok(())
            }
            // An earlier attempt has already logged the errors in these files.
            Err(errors) if repeats_last_attempt => Err(errors),
            Err(errors) => {
                for TlsConfigError { setting, text } in &errors {
                    tracing::warn!(
                        setting = %format_args!("{section}.{setting}"),
                        error = text,
                        "cannot reload certificates, keeping the previous ones"
                    );
                }
                let finding = Finding::new(
                    ProblemKind::ReloadFailed,
                    format!("cannot reload the certificates of {section}: {}", join(&errors)),
                    "new connections, which still use the previous certificates, CAs and revocations",
                    "Correct the files. Sluice then loads them automatically.",
                );
                problems::raise(finding.about(section));
                Err(errors)
            }
        }
    }

    fn load_replacement(&self) -> Result<LoadedTls, Vec<TlsConfigError>> {
        let loaded = load(&self.config)?;
        // A defect that the listener already has must not hold up a new revocation list.
        let before = self.current().defects(&self.config);
        let defects = loaded.defects(&self.config).into_iter().zip(before);
        let new: Vec<_> = defects.filter_map(|(new, old)| new.filter(|_| old.is_none())).collect();
        if new.is_empty() { Ok(loaded) } else { Err(new) }
    }
}

fn join(errors: &[TlsConfigError]) -> String {
    let texts = errors.iter().map(|TlsConfigError { setting, text }| format!("{setting}: {text}"));
    texts.collect::<Vec<String>>().join("; ")
}

fn file_versions(config: &TlsConfig) -> Vec<Option<FileVersion>> {
    let identities = config.identities.iter();
    let files = identities.flat_map(|identity| [&identity.cert_file, &identity.key_file]);
    let files = files.chain(&config.ca_file).chain(&config.crl_file);
    let in_folder = config.ca_file.as_deref().and_then(|path| certificate_files(path).ok());
    files.chain(in_folder.iter().flatten()).map(|path| file_version(path)).collect()
}

/// Follows symbolic links, because some tools replace certificates by changing a link to a folder.
fn file_version(path: &Path) -> Option<FileVersion> {
    let metadata = std::fs::metadata(path).ok()?;
    Some(FileVersion {
        device: metadata.dev(),
        inode: metadata.ino(),
        size: metadata.size(),
        modified_seconds: metadata.mtime(),
        modified_nanos: metadata.mtime_nsec(),
    })
}

/// The certificates of all listeners and of the HTTP server.
#[derive(Clone, Debug, Default)]
pub struct Certificates(Arc<Mutex<Vec<Arc<ReloadableTls>>>>);

impl Certificates {
    /// Reads all files again, and returns all errors. A listener with an error keeps its previous
    /// certificates. Performs blocking I/O.
    pub fn reload(&self) -> Result<(), Vec<String>> {
        let mut texts = Vec::new();
        for tls in self.all() {
            for TlsConfigError { setting, text } in tls.reload(true).err().unwrap_or_default() {
                texts.push(format!("{}.{setting}: {text}", tls.section));
            }
        }
        if texts.is_empty() { Ok(()) } else { Err(texts) }
    }

    /// Reads the files configured under `section`, and watches them. Performs blocking I/O.
    pub(crate) fn load(
        &self,
        section: &str,
        config: &TlsConfig,
    ) -> Result<Arc<ReloadableTls>, String> {
        let tls = Arc::new(ReloadableTls::load(section, config).map_err(|errors| join(&errors))?);
        self.add(&tls);
        Ok(tls)
    }

    pub(super) fn add(&self, tls: &Arc<ReloadableTls>) {
        self.0.lock().push(Arc::clone(tls));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Describes the certificates in use. After a failed reload, they differ from the files.
    pub fn list(&self) -> Vec<CertificateInfo> {
        self.all().iter().flat_map(|tls| tls.list()).collect()
    }

    fn all(&self) -> Vec<Arc<ReloadableTls>> {
        self.0.lock().clone()
    }

    fn reload_changed(&self) {
        for tls in self.all() {
            // Errors have been logged. The next check tries again.
            let _logged = tls.reload(false);
        }
    }
}

/// Checks the files for changes until the task is aborted.
pub(crate) async fn reload_periodically(certificates: Certificates, period: Duration) {
    loop {
        tokio::time::sleep(period).await;
        let certificates = certificates.clone();
        // Joining fails only if the task panics, which is logged.
        drop(tokio::task::spawn_blocking(move || certificates.reload_changed()).await);
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;
    use crate::{ClientAuth, TlsIdentity, TlsVersion};

    /// A renewed key can be unreadable until a script changes its permissions, which does not
    /// change its `FileVersion`. The test may run as root, which ignores permissions, so it damages
    /// the key instead, and repairs it without changing its size or modification time.
    #[test]
    fn a_failed_reload_is_retried() {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/data/tls");
        let folder = tempfile::TempDir::new().unwrap();
        let key_file = folder.path().join("key.pem");
        let write_key = |bytes: &[u8]| {
            fs::write(&key_file, bytes).unwrap();
            File::open(&key_file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        };
        let key = fs::read(data.join("ec_pkcs8.key")).unwrap();
        fs::write(&key_file, &key).unwrap();
        let config = TlsConfig {
            identities: vec![TlsIdentity {
                cert_file: data.join("ec.pem"),
                key_file: key_file.clone(),
                key_password: None,
            }],
            min_version: TlsVersion::V12,
            cipher_suites: Vec::new(),
            client_auth: ClientAuth::Off,
            ca_file: None,
            crl_file: None,
        };
        let tls = ReloadableTls::load("test", &config).unwrap();
        let before = tls.current();
        write_key(&key.to_ascii_lowercase());
        assert!(tls.reload(false).is_err());
        write_key(&key);
        tls.reload(false).unwrap();
        assert!(!Arc::ptr_eq(&before.config, &tls.current().config));
    }
}

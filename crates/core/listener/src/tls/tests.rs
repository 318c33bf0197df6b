//! TLS handshakes over TCP connections, with certificates that the tests create.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, HandshakeKind, RootCertStore, version};
use sluice_telemetry::{RejectReason, task};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;

use super::*;
use crate::{ClientAuth, Secret, TlsConfig, TlsIdentity, TlsVersion};

type Issuer = CertifiedIssuer<'static, KeyPair>;

/// A certificate authority, and a temporary folder for PEM files.
struct TestAuthority {
    folder: TempDir,
    authority: Issuer,
}

/// A signed certificate and its key.
struct SignedCertificate {
    cert: String,
    key: KeyPair,
    serial: SerialNumber,
}

impl TestAuthority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap());
        Self { folder: TempDir::new().unwrap(), authority: authority.unwrap() }
    }

    fn sign(&self, name: &str, serial: u64) -> SignedCertificate {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.serial_number = Some(serial.into());
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.authority).unwrap().pem();
        SignedCertificate { cert, key, serial: serial.into() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        std::fs::write(self.path(name), text).unwrap();
        self.path(name)
    }

    /// Writes the certificate and its key to files.
    fn identity(&self, stem: &str, signed: &SignedCertificate) -> TlsIdentity {
        TlsIdentity {
            cert_file: self.write(&format!("{stem}.pem"), &signed.cert),
            key_file: self.write(&format!("{stem}_key.pem"), &signed.key.serialize_pem()),
            key_password: None,
        }
    }

    fn config(&self, identities: Vec<TlsIdentity>) -> TlsConfig {
        TlsConfig {
            min_version: TlsVersion::V12,
            cipher_suites: Vec::new(),
            identities,
            client_auth: ClientAuth::Off,
            ca_file: None,
            crl_file: None,
        }
    }

    /// A server that verifies client certificates.
    fn verifying_config(
        &self,
        client_auth: ClientAuth,
        revoked: &[&SignedCertificate],
    ) -> TlsConfig {
        let server = self.identity("server", &self.sign("localhost", 1));
        TlsConfig {
            client_auth,
            ca_file: Some(self.write("ca.pem", &self.authority.pem())),
            crl_file: Some(self.write("crl.pem", &self.crl(revoked))),
            ..self.config(vec![server])
        }
    }

    fn crl(&self, revoked: &[&SignedCertificate]) -> String {
        let now = rcgen::date_time_ymd(2020, 1, 1);
        let revoke = |signed: &&SignedCertificate| RevokedCertParams {
            serial_number: signed.serial.clone(),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: now,
            next_update: rcgen::date_time_ymd(2099, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(revoke).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.authority).unwrap().pem().unwrap()
    }

    fn client(&self, certificate: Option<&SignedCertificate>) -> Arc<ClientConfig> {
        self.client_with_versions(certificate, &[&version::TLS13, &version::TLS12])
    }

    fn client_with_versions(
        &self,
        certificate: Option<&SignedCertificate>,
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.authority.der().clone()).unwrap();
        let provider = Arc::new(sluice_tls::provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .unwrap()
            .with_root_certificates(roots);
        Arc::new(match certificate {
            None => builder.with_no_client_auth(),
            Some(signed) => {
                use rustls::pki_types::pem::PemObject;
                let chain = CertificateDer::pem_slice_iter(signed.cert.as_bytes());
                let key = PrivateKeyDer::try_from(signed.key.serialize_der()).unwrap();
                builder.with_client_auth_cert(chain.map(Result::unwrap).collect(), key).unwrap()
            }
        })
    }
}

/// The server's result, and the kind of handshake that the client reports.
type HandshakeResult = (io::Result<TlsPeer>, Option<HandshakeKind>);

/// Performs a handshake. Afterwards, the server echoes one byte, so that both sides have completed
/// the handshake and the client has received a session ticket.
async fn handshake(server: LoadedTls, client: &Arc<ClientConfig>, name: &str) -> HandshakeResult {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let address = listener.local_addr().unwrap();
    let serve = async {
        let (stream, _) = listener.accept().await.unwrap();
        let CompletedHandshake { stream: mut tls, peer, .. } =
            accept(stream, server, &Semaphore::new(1), || {}).await?;
        let byte = tls.read_u8().await?;
        tls.write_u8(byte).await?;
        tls.flush().await?;
        Ok(peer)
    };
    let connect = async {
        let stream = TcpStream::connect(address).await.unwrap();
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let mut tls = TlsConnector::from(Arc::clone(client)).connect(name, stream).await.ok()?;
        tls.write_u8(7).await.ok()?;
        let echoed = tls.read_u8().await.ok()?;
        assert_eq!(echoed, 7);
        tls.get_ref().1.handshake_kind()
    };
    tokio::join!(serve, connect)
}

fn certificates(tls: &Arc<ReloadableTls>) -> Certificates {
    let certificates = Certificates::default();
    certificates.add(tls);
    certificates
}

fn config_errors(config: &TlsConfig) -> Vec<TlsConfigError> {
    check_tls(config).err().unwrap_or_default()
}

fn single_error(errors: Vec<TlsConfigError>) -> (&'static str, String) {
    let [TlsConfigError { setting, text }] = errors.try_into().expect("one error");
    (setting, text)
}

/// A client gets the certificate for the requested host name, which may match a wildcard. For an
/// unknown name it gets the first certificate.
#[tokio::test]
async fn the_certificate_matches_the_requested_name() {
    let authority = TestAuthority::new();
    let signed = ["localhost", "a.example", "*.b.example"].map(|name| authority.sign(name, 1));
    let identities =
        signed.iter().zip(["s", "a", "b"]).map(|(signed, stem)| authority.identity(stem, signed));
    let server = load(&authority.config(identities.collect())).unwrap();
    // The first certificate is not valid for `c.example`, so the client aborts that handshake.
    for (name, trusted) in
        [("localhost", true), ("a.example", true), ("x.b.example", true), ("c.example", false)]
    {
        let (peer, kind) = handshake(server.clone(), &authority.client(None), name).await;
        assert_eq!(kind.is_some(), trusted, "{name}");
        if trusted {
            assert_eq!(
                peer.unwrap(),
                TlsPeer { server_name: Some(name.into()), ..TlsPeer::default() }
            );
        }
    }
}

/// Good, revoked, untrusted and missing client certificates.
#[tokio::test]
async fn client_certificates_are_verified() {
    let authority = TestAuthority::new();
    let (good, revoked) = (authority.sign("good", 7), authority.sign("revoked", 8));
    let untrusted = TestAuthority::new().sign("untrusted", 7);
    for (auth, is_optional) in [(ClientAuth::Requested, true), (ClientAuth::Required, false)] {
        let server = load(&authority.verifying_config(auth, &[&revoked])).unwrap();
        let handshake = |client| {
            let server = server.clone();
            async move { handshake(server, &client, "localhost").await.0 }
        };
        let peer = handshake(authority.client(Some(&good))).await.unwrap();
        assert_eq!(peer.chain.len(), 1);
        let without_certificate = handshake(authority.client(None)).await;
        assert_eq!(without_certificate.is_ok(), is_optional, "{auth:?}");
        for bad in [&revoked, &untrusted] {
            let error = handshake(authority.client(Some(bad))).await.unwrap_err();
            assert_eq!(reject_reason(&error), RejectReason::Certificate, "{error}");
        }
    }
}

/// An intermediate CA has two certificates for the same key, and one of them is revoked.
#[tokio::test]
async fn the_verified_chain_contains_no_revoked_certificate() {
    let authority = TestAuthority::new();
    let key = KeyPair::generate().unwrap().serialize_pem();
    let [revoked, valid] = [7u64, 8].map(|serial| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "intermediate");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.serial_number = Some(serial.into());
        Issuer::signed_by(params, KeyPair::from_pem(&key).unwrap(), &authority.authority).unwrap()
    });
    let key = KeyPair::generate().unwrap();
    let leaf = CertificateParams::default().signed_by(&key, &valid).unwrap();
    let cert = [leaf.pem(), revoked.pem(), valid.pem()].concat();
    let device = SignedCertificate { cert, key, serial: 9.into() };
    // Revoke serial number 7. A revocation list contains only serial numbers, so any certificate
    // with this number will do.
    let config = authority.verifying_config(ClientAuth::Required, &[&authority.sign("any", 7)]);
    let client = authority.client(Some(&device));
    let peer = handshake(load(&config).unwrap(), &client, "localhost").await.0.unwrap();
    assert!(peer.chain == [leaf.der().to_vec(), valid.der().to_vec()]);
}

/// Clients can resume a session with a ticket in both TLS versions, but not after a reload, which
/// may have revoked their certificates.
#[tokio::test]
async fn sessions_resume_until_certificates_are_reloaded() {
    let authority = TestAuthority::new();
    let identity = authority.identity("server", &authority.sign("localhost", 1));
    let config = authority.config(vec![identity]);
    for versions in [[&version::TLS13], [&version::TLS12]] {
        let tls = Arc::new(ReloadableTls::load("test", &config).unwrap());
        let client = authority.client_with_versions(None, &versions);
        let kind = || handshake(tls.current(), &client, "localhost");
        assert_eq!(kind().await.1, Some(HandshakeKind::Full));
        assert_eq!(kind().await.1, Some(HandshakeKind::Resumed));
        certificates(&tls).reload().unwrap();
        assert_eq!(kind().await.1, Some(HandshakeKind::Full));
    }
}

/// A clock that stands still in September 2020.
#[derive(Debug)]
struct PastClock;

impl TimeProvider for PastClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(1_600_000_000)))
    }
}

/// A session ticket does not extend the life of a client certificate. After the rejection, the
/// client gets a full handshake, in which it can present a renewed certificate.
#[tokio::test]
async fn a_session_with_an_expired_certificate_is_not_resumed() {
    let authority = TestAuthority::new();
    let mut params = CertificateParams::new(vec!["expired".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2021, 1, 1);
    let key = KeyPair::generate().unwrap();
    let cert = params.signed_by(&key, &authority.authority).unwrap().pem();
    let expired = SignedCertificate { cert, key, serial: 7.into() };
    let valid = authority.sign("valid", 8);
    for versions in [[&version::TLS13], [&version::TLS12]] {
        let server = load(&authority.verifying_config(ClientAuth::Required, &[])).unwrap();
        let client = authority.client_with_versions(Some(&valid), &versions);
        for expected in [HandshakeKind::Full, HandshakeKind::Resumed] {
            assert_eq!(handshake(server.clone(), &client, "localhost").await.1, Some(expected));
        }

        let mut config = rustls::ServerConfig::clone(&server.config);
        config.time_provider = Arc::new(PastClock);
        let past_server = LoadedTls { config: Arc::new(config), ..server.clone() };
        let client = authority.client_with_versions(Some(&expired), &versions);
        let (_, kind) = handshake(past_server.clone(), &client, "localhost").await;
        assert_eq!(kind, Some(HandshakeKind::Full));
        let error = handshake(server, &client, "localhost").await.0.unwrap_err();
        assert_eq!(reject_reason(&error), RejectReason::Certificate, "{error}");
        assert_eq!(handshake(past_server, &client, "localhost").await.1, Some(HandshakeKind::Full));
    }
}

/// New connections use new files. Invalid files change nothing, and their errors are reported.
#[tokio::test]
async fn changed_files_are_reloaded_if_they_are_valid() {
    let authority = TestAuthority::new();
    let (good, other) = (authority.sign("good", 7), authority.sign("localhost", 2));
    let config = authority.verifying_config(ClientAuth::Required, &[]);
    let tls = Arc::new(ReloadableTls::load("test", &config).unwrap());
    let reload = task::spawn("test", reload_periodically(certificates(&tls), Duration::ZERO));
    let client = authority.client(Some(&good));
    assert!(handshake(tls.current(), &client, "localhost").await.0.is_ok());

    let before = tls.current();
    authority.write("crl.pem", &authority.crl(&[&good]));
    while Arc::ptr_eq(&before.config, &tls.current().config) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let error = handshake(tls.current(), &client, "localhost").await.0.unwrap_err();
    assert_eq!(reject_reason(&error), RejectReason::Certificate);
    reload.abort();

    let before = tls.current();
    authority.write("server_key.pem", &other.key.serialize_pem());
    let errors = certificates(&tls).reload().unwrap_err();
    let [text] = &errors[..] else { panic!("one error: {errors:?}") };
    assert!(text.starts_with(&format!("test.{}: ", files::setting::KEY)));
    assert!(text.contains("server_key.pem"), "{text}");
    assert!(text.contains("does not belong to the certificate"), "{text}");
    assert!(Arc::ptr_eq(&before.config, &tls.current().config));
}

#[test]
fn the_list_shows_the_certificates_that_are_in_use() {
    let authority = TestAuthority::new();
    let identity = authority.identity("server", &authority.sign("localhost", 1));
    let tls = Arc::new(ReloadableTls::load("test", &authority.config(vec![identity])).unwrap());
    let certificates = certificates(&tls);
    let before = certificates.list();
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "renewed");
    let key = KeyPair::generate().unwrap();
    authority.write("server.pem", &params.self_signed(&key).unwrap().pem());
    certificates.reload().expect_err("the key is still the old one");
    assert_eq!(certificates.list(), before);
    authority.write("server_key.pem", &key.serialize_pem());
    certificates.reload().unwrap();
    assert_eq!(certificates.list()[0].subject, "renewed");
}

#[tokio::test]
async fn disabled_versions_and_cipher_suites_are_rejected() {
    let authority = TestAuthority::new();
    let identity = authority.identity("server", &authority.sign("localhost", 1));
    let config = authority.config(vec![identity]);
    let only_13 = load(&TlsConfig { min_version: TlsVersion::V13, ..config.clone() }).unwrap();
    let suite = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned();
    let only_12 = load(&TlsConfig { cipher_suites: vec![suite], ..config.clone() }).unwrap();
    for (server, server_is_13) in [(only_13, true), (only_12, false)] {
        for (versions, client_is_13) in [([&version::TLS13], true), ([&version::TLS12], false)] {
            let client = authority.client_with_versions(None, &versions);
            let (peer, _) = handshake(server.clone(), &client, "localhost").await;
            assert_eq!(peer.is_ok(), server_is_13 == client_is_13);
            if let Err(error) = peer {
                assert_eq!(reject_reason(&error), RejectReason::Tls);
            }
        }
    }
    let errors = |names: &[&str], min_version| {
        let cipher_suites = names.iter().map(|name| (*name).to_owned()).collect();
        config_errors(&TlsConfig { cipher_suites, min_version, ..config.clone() })
    };
    assert_eq!(errors(&["TLS_AES_128_GCM_SHA256"], TlsVersion::V13), []);
    let (setting, text) = single_error(errors(&["TLS_RSA_WITH_RC4_128_MD5"], TlsVersion::V12));
    assert_eq!(setting, files::setting::SUITES);
    assert!(text.contains("TLS_AES_256_GCM_SHA384"), "{text}");
    single_error(errors(&["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"], TlsVersion::V13));
}

/// Each error names its setting and its file.
#[test]
fn all_file_errors_are_reported_together() {
    let authority = TestAuthority::new();
    let (server, other) = (authority.sign("localhost", 1), authority.sign("other", 2));
    let mismatched = TlsIdentity {
        key_file: authority.write("other_key.pem", &other.key.serialize_pem()),
        ..authority.identity("server", &server)
    };
    let missing = TlsIdentity {
        cert_file: authority.path("missing.pem"),
        key_file: authority.write("empty_key.pem", ""),
        key_password: None,
    };
    let config = TlsConfig {
        client_auth: ClientAuth::Required,
        ca_file: Some(authority.write("empty_ca.pem", "")),
        crl_file: Some(authority.write("bad_crl.pem", "-----BEGIN NOTHING-----\n")),
        ..authority.config(vec![mismatched, missing])
    };
    let errors = config_errors(&config);
    let settings: Vec<&str> = errors.iter().map(|error| error.setting).collect();
    use files::setting::{CA, CRL, KEY, MORE_CERTS};
    assert_eq!(settings, [KEY, MORE_CERTS, MORE_CERTS, CA, CRL]);
    for (error, file) in
        errors.iter().zip(["other_key", "missing", "empty_key", "empty_ca", "bad_crl"])
    {
        assert!(error.text.contains(file), "{error:?}");
    }
    let without_ca = TlsConfig { ca_file: None, crl_file: None, ..config };
    assert!(config_errors(&without_ca).iter().any(|error| error.setting == CA));
}

/// LISTEN-4: if this file were allowed, the verifier would ignore its second list, and accept the
/// revoked certificate.
#[test]
fn two_revocation_lists_from_one_ca_are_rejected() {
    let authority = TestAuthority::new();
    let config = authority.verifying_config(ClientAuth::Required, &[]);
    assert!(config_errors(&config).is_empty());
    let revoked = authority.sign("revoked", 2);
    authority.write("crl.pem", &[authority.crl(&[]), authority.crl(&[&revoked])].concat());
    let (setting, text) = single_error(config_errors(&config));
    assert_eq!(setting, files::setting::CRL);
    assert!(text.contains("keep only the newest one"), "{text}");
}

/// `openssl` wrote most of these keys: `genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256` or
/// `genrsa 2048`, then `pkcs8 -topk8 -v2 aes256`, `rsa -traditional`, `ec` and so on. One key was
/// exported from a Java key store and lacks its public key.
#[test]
fn all_key_formats_are_supported() {
    let data = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../tests/data/tls");
    let config = |cert: &str, key: &str, password: Option<&str>| TlsConfig {
        identities: vec![TlsIdentity {
            cert_file: data.join(cert),
            key_file: data.join(key),
            key_password: password.map(|text| Secret(text.into())),
        }],
        min_version: TlsVersion::V12,
        cipher_suites: Vec::new(),
        client_auth: ClientAuth::Off,
        ca_file: None,
        crl_file: None,
    };
    let good = [
        ("ec.pem", "ec_pkcs8.key"),
        ("ec.pem", "ec_sec1.key"),
        ("ec.pem", "ec_java.key"),
        ("ec.pem", "ec_encrypted.key"),
        ("ec.pem", "ec_encrypted_scrypt.key"),
        ("ec.pem", "ec_encrypted_3des.key"),
        ("rsa.pem", "rsa_pkcs8.key"),
        ("rsa.pem", "rsa_pkcs1.key"),
        ("rsa.pem", "rsa_encrypted.key"),
    ];
    for (cert, key) in good {
        assert_eq!(config_errors(&config(cert, key, Some("server_key_password"))), [], "{key}");
    }
    let bad = [
        ("ec_encrypted.key", None, "no key_password"),
        ("ec_encrypted.key", Some("wrong"), "is key_password correct?"),
        ("ec_old_encrypted.key", Some("server_key_password"), "openssl pkcs8 -topk8"),
        ("rsa_pkcs8.key", None, "does not belong to the certificate"),
        ("ec.pem", None, "no private key"),
    ];
    for (key, password, expected) in bad {
        let (setting, text) = single_error(config_errors(&config("ec.pem", key, password)));
        assert_eq!(setting, files::setting::KEY);
        assert!(text.contains(expected) && text.contains(key), "{key}: {text}");
        assert!(!text.contains("wrong"), "the error contains the password");
    }
}

#[tokio::test]
async fn a_handshake_holds_no_permit_while_it_waits_for_the_client() {
    let authority = TestAuthority::new();
    let identity = authority.identity("server", &authority.sign("localhost", 1));
    let tls = load(&authority.config(vec![identity])).unwrap();
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let permits = Arc::new(Semaphore::new(1));
    let silent = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    let (silent_tls, silent_permits) = (tls.clone(), Arc::clone(&permits));
    let waiting =
        task::spawn(
            "test",
            async move { accept(stream, silent_tls, &silent_permits, || {}).await },
        );
    let stream = TcpStream::connect(listener.local_addr().unwrap());
    let (stream, accepted) = tokio::join!(stream, listener.accept());
    let name = ServerName::try_from("localhost").unwrap();
    let connector = TlsConnector::from(authority.client(None));
    let client = connector.connect(name, stream.unwrap());
    let (client, server) = tokio::join!(client, accept(accepted.unwrap().0, tls, &permits, || {}));
    assert!(client.is_ok() && server.is_ok());
    assert!(!waiting.is_finished());
    drop(silent);
    let error = waiting.await.unwrap().err().unwrap();
    assert_eq!(reject_reason(&error), RejectReason::Closed);
}

//! A certificate authority for tests. It signs certificates of servers, devices and intermediate
//! authorities.

use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    DistinguishedName, DnType, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
    SerialNumber,
};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tempfile::TempDir;

use crate::support::{ClientStream, TIMEOUT, encrypt, tls_config_builder};

/// A root authority. Its folder holds the files that brokers read.
pub struct Authority {
    folder: TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// A certificate, its private key, and any further certificates that its owner sends with it.
#[derive(Clone)]
pub struct Certificate {
    pub pem: String,
    pub key: Arc<KeyPair>,
    serial: SerialNumber,
}

/// An authority whose certificate the root has signed.
pub struct Intermediate(CertifiedIssuer<'static, KeyPair>);

fn authority_params(cn: &str) -> CertificateParams {
    let mut params = params(cn, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// If `cn` is empty, the subject has no common name.
fn params(cn: &str, hosts: &[&str]) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts).unwrap();
    params.distinguished_name = DistinguishedName::new();
    if cn.is_empty() {
        params.distinguished_name.push(DnType::OrganizationName, "Sluice");
    } else {
        params.distinguished_name.push(DnType::CommonName, cn);
    }
    params
}

fn sign(
    mut params: CertificateParams,
    serial: u64,
    issuer: &CertifiedIssuer<'static, KeyPair>,
) -> Certificate {
    params.serial_number = Some(serial.into());
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = params.signed_by(&key, issuer).unwrap().pem();
    Certificate { pem, key: Arc::new(key), serial: serial.into() }
}

impl Authority {
    pub fn new() -> Authority {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let issuer = CertifiedIssuer::self_signed(authority_params("authority"), key).unwrap();
        let authority = Authority { folder: TempDir::new().unwrap(), issuer };
        authority.write("ca.pem", &authority.issuer.pem());
        let server = authority.server();
        authority.write("server.pem", &server.pem);
        authority.write("server_key.pem", &server.key.serialize_pem());
        authority
    }

    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// A server certificate for `localhost`.
    pub fn server(&self) -> Certificate {
        sign(params("a server", &["localhost", "127.0.0.1"]), 1, &self.issuer)
    }

    pub fn device(&self, cn: &str, serial: u64) -> Certificate {
        sign(params(cn, &["device"]), serial, &self.issuer)
    }

    pub fn issue(&self, cn: &str, organization: &str, host: &str) -> Certificate {
        let mut params = params(cn, &[host]);
        params.distinguished_name.push(DnType::OrganizationName, organization);
        sign(params, 2, &self.issuer)
    }

    pub fn intermediate(&self, cn: &str) -> Intermediate {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Intermediate(CertifiedIssuer::signed_by(authority_params(cn), key, &self.issuer).unwrap())
    }

    /// Writes a file atomically, because a broker may be reading it, and returns its path.
    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path(name);
        let temporary = self.path("new");
        std::fs::write(&temporary, text).unwrap();
        std::fs::rename(&temporary, &path).unwrap();
        path
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// A signed revocation list.
    pub fn revocations(&self, revoked: &[&Certificate]) -> String {
        let time = rcgen::date_time_ymd(2020, 1, 1);
        let entry = |certificate: &&Certificate| RevokedCertParams {
            serial_number: certificate.serial.clone(),
            revocation_time: time,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: time,
            next_update: rcgen::date_time_ymd(2099, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    /// Configures a TLS client that trusts this authority and presents `certificate`, if given.
    fn client_config(&self, certificate: Option<&Certificate>) -> Arc<ClientConfig> {
        let builder = tls_config_builder(&self.pem());
        let Some(certificate) = certificate else { return Arc::new(builder.with_no_client_auth()) };
        let chain = CertificateDer::pem_slice_iter(certificate.pem.as_bytes()).map(Result::unwrap);
        let key = PrivateKeyDer::try_from(certificate.key.serialize_der()).unwrap();
        Arc::new(builder.with_client_auth_cert(chain.collect(), key).unwrap())
    }

    /// Connects to a local port, and requests `host` with SNI.
    pub fn connect_as(&self, host: &str, port: u16, own: Option<&Certificate>) -> ClientStream {
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let name = host.to_owned().try_into().unwrap();
        let tls = rustls::ClientConnection::new(self.client_config(own), name).unwrap();
        ClientStream::Tls(Box::new(rustls::StreamOwned::new(tls, socket)))
    }

    /// Connects to a TLS port with a client certificate, if given. Returns `None` if the handshake
    /// fails.
    pub fn connect(&self, port: u16, certificate: Option<&Certificate>) -> Option<ClientStream> {
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let encrypted = encrypt(socket, self.client_config(certificate)).ok()?;
        Some(ClientStream::Tls(Box::new(encrypted)))
    }
}

impl Certificate {
    /// The same certificate, with `other` appended to the chain that its owner sends.
    pub fn with_chain(&self, other: &str) -> Certificate {
        Certificate { pem: self.pem.clone() + other, ..self.clone() }
    }
}

impl Intermediate {
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    pub fn device(&self, cn: &str, serial: u64) -> Certificate {
        sign(params(cn, &["device"]), serial, &self.0).with_chain(&self.pem())
    }
}

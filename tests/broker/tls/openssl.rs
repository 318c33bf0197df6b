//! Runs `openssl` as the common tutorials do.

use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use sluice_harness::operator;
use sluice_harness::programs::{require, text};
use sluice_harness::support::{Connect, Start, free_port};
use tempfile::TempDir;

/// A folder with a CA (`ca`), a certificate for localhost (`server`), and the port of a listener.
/// Each certificate `NAME.crt` has the key `NAME.key`.
pub(super) struct Site {
    folder: TempDir,
    pub(super) port: u16,
}

impl Site {
    pub(super) fn new() -> Self {
        require("openssl", &["version"]);
        let site = Self { folder: TempDir::new().unwrap(), port: free_port() };
        // Generating an RSA key would take longer than the tests.
        let rsa = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/tls/rsa_pkcs1.key");
        std::fs::copy(rsa, site.path("server.key")).unwrap();
        site.self_sign("ca", "authority");
        site.sign("server", "localhost", "ca", "");
        site
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.path("new"), content).unwrap();
        std::fs::rename(self.path("new"), self.path(name)).unwrap();
    }

    /// Runs a program in the folder.
    pub(super) fn run(&self, program: impl AsRef<Path>, arguments: &str, input: &[u8]) -> Output {
        let mut stdin = tempfile::tempfile().unwrap();
        stdin.write_all(input).and_then(|()| stdin.rewind()).unwrap();
        let mut command = Command::new(program.as_ref());
        command.args(arguments.split_whitespace()).env("HOME", self.folder.path());
        command.current_dir(&self.folder).stdin(stdin).output().unwrap()
    }

    #[track_caller]
    pub(super) fn openssl(&self, arguments: &str) -> String {
        let output = self.run("openssl", arguments, b"");
        assert!(output.status.success(), "{arguments}: {}", text(&output));
        text(&output)
    }

    fn request(&self, name: &str, common_name: &str, options: &str) {
        if !self.path(&format!("{name}.key")).exists() {
            self.openssl(&format!("ecparam -genkey -name prime256v1 -out {name}.key"));
        }
        self.openssl(&format!("req -new -key {name}.key -subj /CN={common_name} {options}"));
    }

    /// The certificate is marked as a CA.
    pub(super) fn self_sign(&self, name: &str, common_name: &str) {
        self.request(name, common_name, &format!("-x509 -out {name}.crt"));
    }

    /// The certificate has no alternative name. Before OpenSSL 3.2, it has version 1.
    pub(super) fn sign(&self, name: &str, common_name: &str, ca: &str, options: &str) {
        self.request(name, common_name, "-out request");
        let issuer = format!("-CA {ca}.crt -CAkey {ca}.key -CAcreateserial");
        self.openssl(&format!("x509 -req -in request {issuer} -out {name}.crt {options}"));
    }

    /// Runs `openssl ca` with a minimal configuration, whose revocation lists have version 1.
    pub(super) fn ca(&self, options: &str) {
        if !self.path("index").exists() {
            self.write("index", "");
            self.write(
                "ca.cnf",
                "[site]\ndatabase=index\nunique_subject=no\nrand_serial=yes\nserial=serial\n\
                 new_certs_dir=.\ndefault_md=sha256\ndefault_crl_days=1\npolicy=names\n\
                 [names]\ncommonName=supplied\n",
            );
        }
        let ca = "ca -batch -config ca.cnf -name site -cert ca.crt -keyfile ca.key";
        self.openssl(&format!("{ca} {options}"));
    }

    /// Signs a certificate for localhost that is valid only in the January of `year`.
    pub(super) fn sign_for_year(&self, name: &str, year: u32) {
        self.request(name, "localhost", "-out request");
        let dates = format!("-startdate {year}0101000000Z -enddate {year}0201000000Z");
        self.ca(&format!("-in request -out {name}.crt {dates}"));
    }

    /// A broker whose TLS listener presents the certificate `name`.
    pub(super) fn broker(&self, name: &str) -> Start {
        operator::setup()
            .env("LISTENER_SSL_ENABLED", true)
            .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
            .env("LISTENER_SSL_BIND_PORT", self.port)
            .env("LISTENER_SSL_PEM_CERT", self.path(&format!("{name}.crt")).display())
            .env("LISTENER_SSL_PEM_KEY", self.path(&format!("{name}.key")).display())
    }

    /// Like [`Self::broker`], but clients need a certificate that `trusted` vouches for.
    pub(super) fn verifying_broker(&self, name: &str, trusted: &str) -> Start {
        self.broker(name)
            .env("LISTENER_SSL_CLIENT_AUTH", "required")
            .env("LISTENER_SSL_PEM_CA", self.path(trusted).display())
    }

    /// Whether `openssl s_client` gets a successful CONNACK.
    pub(super) fn connects(&self, options: &str) -> bool {
        let arguments = format!(
            "s_client -quiet -connect 127.0.0.1:{} -CAfile ca.crt -verify_return_error \
             -verify_hostname localhost {options}",
            self.port
        );
        let disconnect = vec![0xE0, 0];
        let input = [Connect::v311("device").bytes(), disconnect].concat();
        self.run("openssl", &arguments, &input).stdout == [0x20, 2, 0, 0]
    }
}

/// The options of `openssl s_client` for a client certificate.
pub(super) fn presenting(name: &str) -> String {
    format!("-cert {name}.crt -key {name}.key")
}

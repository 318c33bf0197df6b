//! Runs PostgreSQL, MariaDB or Redis for one test, with a password and optional TLS.

mod installation;
mod process;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use self::installation::Installation;
pub use self::installation::{Kind, PASSWORD, USER};
use self::process::Process;
use crate::certificate_authority::Authority;
use crate::programs::text;
use crate::support::{TIMEOUT, free_port};

/// A server on 127.0.0.1. [`USER`] may do everything on it.
pub struct DatabaseServer {
    process: Option<Process>,
    pgbouncer: Option<Process>,
    installation: Installation,
    authority: Authority,
}

impl DatabaseServer {
    pub fn start(kind: Kind) -> Self {
        let authority = Authority::new();
        let installation = Installation::create(kind, &authority);
        let mut server = Self { process: None, pgbouncer: None, installation, authority };
        server.start_again();
        server
    }

    pub fn kind(&self) -> Kind {
        self.installation.kind
    }

    pub fn port(&self) -> u16 {
        self.installation.port
    }

    /// Only Redis has a separate port for TLS.
    pub fn tls_port(&self) -> u16 {
        self.installation.tls_port
    }

    pub fn database(&self) -> &'static str {
        match self.kind() {
            Kind::Postgresql => "postgres",
            Kind::Mariadb => "mqtt",
            Kind::Redis => "0",
        }
    }

    /// The issuer of the server's certificate, which is for `localhost` and 127.0.0.1.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    pub fn ca_file(&self) -> PathBuf {
        self.authority.path("ca.pem")
    }

    /// Runs SQL, or a Redis command on each line. Returns a line for each row, with `|` between
    /// the columns.
    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        let output = self.installation.run(script);
        let rows = String::from_utf8_lossy(&output.stdout).trim_end().replace('\t', "|");
        // The exit status of redis-cli ignores the commands from its standard input.
        let has_error = rows.lines().any(|row| row.starts_with("ERR ") || row.starts_with("WRONG"));
        assert!(output.status.success() && !has_error, "{}", text(&output));
        rows
    }

    pub fn stop(&mut self) {
        let signal = if self.kind() == Kind::Postgresql { Signal::INT } else { Signal::TERM };
        self.process.take().expect("the server runs").end(signal);
    }

    /// Ends the server without a shutdown. It recovers at the next start.
    pub fn crash(&mut self) {
        self.process = None;
    }

    pub fn start_again(&mut self) {
        // After SIGKILL, PostgreSQL would leave its child processes and shared memory behind.
        let signal = if self.kind() == Kind::Postgresql { Signal::QUIT } else { Signal::KILL };
        self.process = Some(Process::start(self.installation.server(), signal));
        let probe = if self.kind() == Kind::Redis { "ECHO 1\nDBSIZE" } else { "SELECT 1" };
        self.wait_for_port(self.port());
        self.wait_until(|| {
            let answer = text(&self.installation.run(probe));
            answer.starts_with('1') && !answer.contains("LOADING")
        });
    }

    pub fn restart(&mut self) {
        self.stop();
        self.start_again();
    }

    /// Suspends the server. Its connections stay open, and its port accepts new ones.
    pub fn freeze(&self) {
        self.process.as_ref().expect("the server runs").freeze();
    }

    pub fn thaw(&self) {
        self.process.as_ref().expect("the server runs").thaw();
    }

    /// From now on, TLS connections need a certificate from the authority. Restarts PostgreSQL.
    pub fn require_client_certificates(&mut self) {
        match self.kind() {
            Kind::Postgresql => {
                self.installation.write_postgresql_access("clientcert=verify-ca");
                self.restart();
            }
            Kind::Mariadb => drop(self.run(&format!("ALTER USER {USER} REQUIRE X509"))),
            Kind::Redis => drop(self.run("CONFIG SET tls-auth-clients yes")),
        }
    }

    /// Returns the port of a PgBouncer that keeps no state between transactions.
    pub fn start_pgbouncer(&mut self) -> u16 {
        let port = free_port();
        self.pgbouncer = Some(Process::start(self.installation.pgbouncer(port), Signal::KILL));
        self.wait_for_port(port);
        port
    }

    fn wait_for_port(&self, port: u16) {
        self.wait_until(|| std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
    }

    fn wait_until(&self, is_ready: impl Fn() -> bool) {
        let deadline = Instant::now() + 2 * TIMEOUT;
        while !is_ready() {
            assert!(
                Instant::now() < deadline,
                "the server is not ready:\n{}",
                self.installation.log()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

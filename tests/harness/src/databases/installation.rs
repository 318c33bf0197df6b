//! The files and command lines of a server. Nothing is synced to disk.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Seek, Write};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use crate::certificate_authority::Authority;
use crate::support::free_port;

pub const USER: &str = "sluice";
pub const PASSWORD: &str = "only-for-the-test-database";

const NOBODY: u32 = 65_534;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Postgresql,
    Mariadb,
    Redis,
}

impl Kind {
    pub const ALL: [Kind; 3] = [Kind::Postgresql, Kind::Mariadb, Kind::Redis];
}

pub(super) struct Installation {
    pub(super) kind: Kind,
    pub(super) port: u16,
    pub(super) tls_port: u16,
    folder: TempDir,
    /// The servers refuse to run as root.
    owner: Option<u32>,
}

fn postgresql_program(name: &str) -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let installed = versions.map(|version| version.path().join("bin").join(name));
    installed.filter(|path| path.exists()).max().unwrap_or_else(|| name.into())
}

impl Installation {
    pub(super) fn create(kind: Kind, authority: &Authority) -> Self {
        let port = free_port();
        let tls_port = if kind == Kind::Redis { free_port() } else { port };
        let owner = rustix::process::getuid().is_root().then_some(NOBODY);
        let installation = Self { kind, port, tls_port, folder: TempDir::new().unwrap(), owner };
        chown(&installation.folder, owner, owner).unwrap();
        for name in ["ca.pem", "server.pem", "server_key.pem"] {
            installation.write(name, &fs::read_to_string(authority.path(name)).unwrap());
        }
        match kind {
            Kind::Postgresql => installation.create_postgresql(),
            Kind::Mariadb => installation.create_mariadb(),
            Kind::Redis => installation.create_redis(),
        }
        installation
    }

    fn create_postgresql(&self) {
        self.write("password", PASSWORD);
        let options = format!("-D data -U {USER} --pwfile password -E UTF8 --no-locale --no-sync");
        self.expect(self.command(postgresql_program("initdb"), &options));
        let settings = format!(
            "listen_addresses = '127.0.0.1'\nport = {}\nunix_socket_directories = '{}'\n\
             fsync = off\nshared_buffers = 16MB\nssl = on\nssl_ca_file = '../ca.pem'\n\
             ssl_cert_file = '../server.pem'\nssl_key_file = '../server_key.pem'\n",
            self.port,
            self.folder.path().display()
        );
        self.write("data/postgresql.conf", &settings);
        self.write_postgresql_access("");
    }

    pub(super) fn write_postgresql_access(&self, tls_options: &str) {
        let rule = "all all 127.0.0.1/32 scram-sha-256";
        let rules = format!("local all all trust\nhostssl {rule} {tls_options}\nhost {rule}\n");
        self.write("data/pg_hba.conf", &rules);
    }

    fn create_mariadb(&self) {
        let (folder, port) = (self.folder.path().display(), self.port);
        let settings = format!(
            "[mariadbd]\ndatadir={folder}/data\ntmpdir={folder}\nsocket={folder}/socket\n\
             bind-address=127.0.0.1\nport={port}\nskip-name-resolve\ncharacter-set-server=utf8mb4\n\
             ssl-ca={folder}/ca.pem\nssl-cert={folder}/server.pem\nssl-key={folder}/server_key.pem\n\
             debug-no-sync\ninnodb-flush-log-at-trx-commit=2\ninnodb-use-native-aio=0\n\
             innodb-log-file-size=4M\ninnodb-buffer-pool-size=16M\n\
             key-buffer-size=1M\naria-pagecache-buffer-size=4M\n"
        );
        self.write("my.cnf", &settings);
        let script = format!(
            "FLUSH PRIVILEGES;\nCREATE DATABASE mqtt;\n\
             GRANT ALL ON *.* TO {USER} IDENTIFIED BY '{PASSWORD}';\n\
             GRANT ALL ON *.* TO admin@localhost WITH GRANT OPTION;\n"
        );
        self.write("users.sql", &script);
        let options = "--defaults-file=my.cnf --skip-test-db --extra-file=users.sql";
        self.expect(self.command("mariadb-install-db", options));
    }

    fn create_redis(&self) {
        let settings = format!(
            "bind 127.0.0.1\nport {}\ntls-port {}\ntls-auth-clients no\ntls-ca-cert-file ca.pem\n\
             tls-cert-file server.pem\ntls-key-file server_key.pem\nsave \"\"\nappendonly yes\n\
             appendfsync no\nrequirepass {PASSWORD}\nuser {USER} on >{PASSWORD} ~* +@all\n",
            self.port, self.tls_port
        );
        self.write("redis.conf", &settings);
    }

    pub(super) fn server(&self) -> Command {
        match self.kind {
            Kind::Postgresql => self.command(postgresql_program("postgres"), "-D data"),
            Kind::Mariadb => self.command("mariadbd", "--defaults-file=my.cnf"),
            Kind::Redis => self.command("redis-server", "redis.conf"),
        }
    }

    pub(super) fn pgbouncer(&self, port: u16) -> Command {
        self.write("users.txt", &format!("\"{USER}\" \"{PASSWORD}\"\n"));
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_file = users.txt\n\
             pool_mode = transaction\nserver_reset_query_always = 1\n",
            self.port
        );
        self.write("pgbouncer.ini", &settings);
        self.command("pgbouncer", "pgbouncer.ini")
    }

    /// Passes a script to the server's own client.
    pub(super) fn run(&self, script: &str) -> Output {
        let (program, options) = match self.kind {
            Kind::Postgresql => (
                postgresql_program("psql"),
                format!("-XAtq -v ON_ERROR_STOP=1 -p {} postgres {USER}", self.port),
            ),
            Kind::Mariadb => (
                "mariadb".into(),
                "--no-defaults -BNr -S socket -u admin --default-character-set=utf8mb4 mqtt".into(),
            ),
            Kind::Redis => ("redis-cli".into(), format!("-p {}", self.port)),
        };
        let mut input = tempfile::tempfile().unwrap();
        writeln!(input, "{script}").unwrap();
        input.rewind().unwrap();
        let mut command = self.command(program, &options);
        command.env("PGHOST", self.folder.path()).env("REDISCLI_AUTH", PASSWORD);
        command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.output().expect("the client is missing: use `tests/run install`")
    }

    pub(super) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.folder.path().join("log")).unwrap()).into_owned()
    }

    fn expect(&self, mut command: Command) {
        let succeeds = command.status().is_ok_and(|status| status.success());
        assert!(succeeds, "{command:?} failed: use `tests/run install`\n{}", self.log());
    }

    fn command(&self, program: impl AsRef<OsStr>, options: &str) -> Command {
        let log = File::options().create(true).append(true).open(self.folder.path().join("log"));
        let log = log.unwrap();
        let mut command = Command::new(program);
        // Variables such as MYSQL_HOST would lead a client to another server.
        command.env_clear().env("PATH", std::env::var("PATH").unwrap() + ":/usr/sbin");
        command.args(options.split(' ')).current_dir(&self.folder).env("HOME", self.folder.path());
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        if let Some(owner) = self.owner {
            command.uid(owner).gid(owner);
        }
        command
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.folder.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        chown(&path, self.owner, self.owner).unwrap();
    }
}

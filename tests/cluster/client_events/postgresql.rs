//! A PostgreSQL server of one test.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::process::{Command, Output};

use sluice_harness::programs::{require, text};
use sluice_harness::support::free_port;
use tempfile::TempDir;

pub(super) struct Postgresql {
    folder: TempDir,
    port: u16,
}

fn program(name: &str) -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let installed = versions.map(|version| version.path().join("bin").join(name));
    installed.filter(|path| path.exists()).max().unwrap_or_else(|| name.into())
}

impl Postgresql {
    /// The user `sluice` needs no password.
    pub(super) fn start() -> Self {
        require(program("pg_ctl"), &["--version"]);
        let server = Self { folder: TempDir::new().unwrap(), port: free_port() };
        std::fs::set_permissions(&server.folder, PermissionsExt::from_mode(0o777)).unwrap();
        server.expect("initdb", &["-D", "data", "-U", "sluice", "-A", "trust", "--no-sync"]);
        let options = format!("-F -h 127.0.0.1 -k '' -p {}", server.port);
        server.expect("pg_ctl", &["start", "-D", "data", "-l", "log", "-o", &options]);
        server
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// Returns a line for each row, with `|` between the columns.
    pub(super) fn query(&self, sql: &str) -> String {
        let url = format!("postgresql://sluice@127.0.0.1:{}/postgres", self.port);
        self.expect("psql", &["-XAt", "-c", sql, &url])
    }

    fn expect(&self, name: &str, arguments: &[&str]) -> String {
        let output = self.run(name, arguments);
        assert!(output.status.success(), "{name}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }

    fn run(&self, name: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new("env");
        // PostgreSQL refuses to run as root.
        if self.folder.path().metadata().unwrap().uid() == 0 {
            command.args(["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]);
        }
        command.arg(program(name)).args(arguments).current_dir(&self.folder);
        command.env("HOME", self.folder.path()).output().unwrap()
    }
}

impl Drop for Postgresql {
    fn drop(&mut self) {
        self.run("pg_ctl", &["stop", "-D", "data", "-m", "immediate"]);
    }
}

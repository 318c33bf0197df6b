//! Finds and runs Sluice and the programs that `tests/run` installs.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::operator::PASSWORD;
use crate::support::Broker;

/// The folder where `tests/run` installs Python and npm packages.
pub fn packages_folder() -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or("target".into(), PathBuf::from);
    repository().join(target).join("third_party")
}

/// The program under test.
pub fn sluice() -> PathBuf {
    let program = std::env::var_os("CARGO_BIN_EXE_sluice");
    program.expect("CARGO_BIN_EXE_sluice is not set: run the tests with Cargo").into()
}

pub(crate) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// Panics unless this command succeeds, which shows that a program or a package is installed.
#[track_caller]
pub fn require(program: impl AsRef<OsStr>, arguments: &[&str]) {
    let mut command = Command::new(program);
    command.args(arguments).env("NODE_PATH", packages_folder().join("node_modules"));
    let succeeds = command.output().is_ok_and(|output| output.status.success());
    assert!(succeeds, "{command:?} failed: use `tests/run install`");
}

pub fn script(name: &str) -> PathBuf {
    repository().join("tests/third_party").join(name)
}

pub fn text(output: &Output) -> String {
    let bytes = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
    String::from_utf8_lossy(&bytes).into_owned()
}

pub fn chromium() -> &'static str {
    let is_installed = |name: &&str| {
        let output = Command::new(name).arg("--version").stdin(Stdio::null()).output();
        output.is_ok_and(|output| output.status.success())
    };
    ["chromium", "chromium-browser", "google-chrome"]
        .into_iter()
        .find(is_installed)
        .expect("Chromium is missing: use `tests/run install`")
}

/// The web console in Chromium.
pub struct Console {
    chromium: &'static str,
}

impl Console {
    pub fn find() -> Self {
        let packages = "require.resolve('playwright-core'), require.resolve('axe-core')";
        require("node", &["-e", packages]);
        Self { chromium: chromium() }
    }

    /// Runs a scenario of `tests/third_party/console.js`.
    #[track_caller]
    pub fn run(&self, broker: &Broker, scenario: &str, client_id: &str) {
        let output = Command::new("node")
            .arg(script("console.js"))
            .args([scenario, &format!("http://{}", broker.http_address())])
            .args([PASSWORD, client_id, self.chromium])
            .env("NODE_PATH", packages_folder().join("node_modules"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", text(&output));
    }
}

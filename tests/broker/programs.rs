//! Finds and runs the programs that `tests/run` installs.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use crate::operator::PASSWORD;
use crate::support::Broker;

/// The folder where `tests/run` installs Python and npm packages.
pub(crate) fn packages_folder() -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or("target".into(), PathBuf::from);
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(target).join("third_party")
}

/// Prints that a test is skipped because a program is missing. If `SLUICE_TESTS_REQUIRE_ALL` is
/// set, the test fails instead.
pub(crate) fn skipped(program: &str) {
    let required = std::env::var_os("SLUICE_TESTS_REQUIRE_ALL").is_some();
    assert!(!required, "{program} is not installed, but SLUICE_TESTS_REQUIRE_ALL is set");
    eprintln!("skipped: {program} is not installed; tests/run installs it");
}

pub(crate) fn succeeds(program: &PathBuf, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(arguments).env("NODE_PATH", packages_folder().join("node_modules"));
    command.output().is_ok_and(|output| output.status.success())
}

pub(crate) fn script(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/third_party").join(name)
}

pub(crate) fn text(output: &Output) -> String {
    let bytes = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
    String::from_utf8_lossy(&bytes).into_owned()
}

pub(crate) fn chromium() -> Option<&'static str> {
    let is_installed = |name: &&str| {
        let output = Command::new(name).arg("--version").stdin(Stdio::null()).output();
        output.is_ok_and(|output| output.status.success())
    };
    ["chromium", "chromium-browser", "google-chrome"].into_iter().find(is_installed)
}

/// The web console in Chromium.
pub(crate) struct Console {
    chromium: &'static str,
}

impl Console {
    /// Returns `None`, and reports the test as skipped, if a program is missing.
    pub(crate) fn find() -> Option<Self> {
        let packages = "require.resolve('playwright-core'), require.resolve('axe-core')";
        let chromium = chromium().filter(|_| succeeds(&"node".into(), &["-e", packages]));
        if chromium.is_none() {
            skipped("chromium, or the npm package playwright-core or axe-core,");
        }
        chromium.map(|chromium| Self { chromium })
    }

    /// Runs a scenario of `tests/third_party/console.js`.
    #[track_caller]
    pub(crate) fn run(&self, broker: &Broker, scenario: &str, client_id: &str) {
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

//! Starts external servers, such as Mosquitto and PostgreSQL, for tests.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::sleep;

/// A server process that is killed on drop.
pub(crate) struct Server {
    pub(crate) port: u16,
    child: Child,
    _folder: TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

impl Server {
    /// Runs `command`, and waits until `port` accepts connections.
    pub(crate) async fn start(command: &mut Command, port: u16, folder: TempDir) -> Self {
        let child =
            command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().expect("the server starts");
        let server = Self { port, child, _folder: folder };
        while TcpStream::connect(("127.0.0.1", port)).await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
        server
    }
}

pub(crate) fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.local_addr().expect("an address").port()
}

/// Whether a program is installed. If it is not, the test passes without testing anything, unless
/// `SLUICE_TESTS_REQUIRE_ALL` is set.
#[allow(clippy::print_stderr, reason = "a skipped test says why")]
pub(crate) fn is_installed(program: &str) -> bool {
    let mut command = Command::new(program);
    command.arg("--help").stdout(Stdio::null()).stderr(Stdio::null());
    let is_installed = command.status().is_ok();
    if !is_installed {
        let required = std::env::var_os("SLUICE_TESTS_REQUIRE_ALL").is_some();
        assert!(!required, "{program} is missing, and SLUICE_TESTS_REQUIRE_ALL is set");
        eprintln!("SKIPPED: {program} is not installed");
    }
    is_installed
}

//! Runs the Mosquitto broker for tests that need a second broker.

use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::{Client, ClientStream, Connect, TIMEOUT, Transport, free_port};

/// A Mosquitto process with one listener.
pub struct Mosquitto {
    child: Child,
    port: u16,
    folder: TempDir,
}

impl Mosquitto {
    /// Starts Mosquitto with additional settings.
    pub fn start(folder: TempDir, settings: &str) -> Mosquitto {
        let port = free_port();
        let file = folder.path().join("mosquitto.conf");
        // Without `user root`, a Mosquitto started as root drops privileges and cannot access the
        // folder.
        let text = format!("user root\nlistener {port} 127.0.0.1\nlog_dest stderr\n{settings}\n");
        std::fs::write(&file, text).unwrap();
        Mosquitto { child: Self::spawn(file), port, folder }
    }

    fn spawn(config_file: PathBuf) -> Child {
        let mut command = Command::new("mosquitto");
        let child = command.arg("-c").arg(config_file).stdin(Stdio::null()).spawn();
        child.expect("mosquitto is missing: use `tests/run install`")
    }

    pub fn kill_and_restart(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        self.child = Self::spawn(self.config_file());
    }

    pub fn connect(&self, connect: &Connect) -> Client {
        let deadline = Instant::now() + TIMEOUT;
        let stream = loop {
            match TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)) {
                Ok(stream) => break stream,
                Err(error) => assert!(Instant::now() < deadline, "mosquitto: {error}"),
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Client::over(ClientStream::over(stream, Transport::Tcp), connect.level).handshake(connect)
    }

    /// Stops Mosquitto cleanly, so that it writes its database.
    pub fn stop(&mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.child.wait().unwrap();
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Asks Mosquitto to write its database, and returns before it has done so.
    pub fn save(&self) {
        kill_process(Pid::from_child(&self.child), Signal::USR1).unwrap();
    }

    pub fn config_file(&self) -> PathBuf {
        self.folder.path().join("mosquitto.conf")
    }
}

impl Drop for Mosquitto {
    fn drop(&mut self) {
        let _result = self.child.kill();
        let _status = self.child.wait();
    }
}

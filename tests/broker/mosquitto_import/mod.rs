//! What works after an import from Mosquitto, and what the report says will stop.

mod auth_plug;
mod defaults;
mod denials;
mod encodings;
mod go_auth;
mod go_auth_http;
mod mount_point;
mod options;
mod rules;
mod volumes;

use std::fs;
use std::net::{Ipv4Addr, TcpStream};

use sluice_harness::programs::text;
use sluice_harness::support::{Client, ClientStream, Connect, Packet, Transport, free_port};
use tempfile::TempDir;

use crate::migration_in_one_command::{Sluice, import};

/// A broker that runs with the imported settings.
struct Imported {
    _sluice: Sluice,
    _folder: TempDir,
    port: u16,
    report: String,
}

impl Imported {
    fn start(settings: &str, files: &[(&str, &str)]) -> Self {
        let (folder, port) = (TempDir::new().unwrap(), free_port());
        let path = folder.path();
        let config = format!("listener {port} 127.0.0.1\n{settings}");
        let own = format!(
            "storage.embedded.path: {}/data\nsecurity.password-hashing.memory-kib: 8\n\
             security.mqtt.database.timeout-ms: 60000\n",
            path.display()
        );
        for (name, content) in [("conf", &*config), ("sluice.yml", &*own)].iter().chain(files) {
            fs::write(path.join(name), content).unwrap();
        }
        let output = import(path, &path.join("conf"), &[]);
        assert!(output.status.success(), "{}", text(&output));
        let report = String::from_utf8(output.stdout).unwrap();
        Self { _sluice: Sluice::start(&report), _folder: folder, port, report }
    }

    /// `None`: the client is refused.
    fn connect(&self, connect: &Connect) -> Option<Client> {
        Self::connect_to(self.port, connect)
    }

    fn connect_to(port: u16, connect: &Connect) -> Option<Client> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        let mut client = Client::over(ClientStream::over(stream, Transport::Tcp), connect.level);
        client.send(&connect.bytes());
        let Packet::Connack { code: 0, properties, .. } = client.recv() else { return None };
        client.connack = properties;
        Some(client)
    }

    fn log_in(&self, user: &str, password: &str) -> Option<Client> {
        self.connect(&Connect::v5(format!("{user}-1")).user(user).password(password))
    }
}

/// Both lists of topics are separated by spaces.
#[track_caller]
fn assert_publishes(client: &mut Client, allowed: &str, denied: &str) {
    for (topics, is_allowed) in [(allowed, true), (denied, false)] {
        for topic in topics.split_whitespace() {
            assert_eq!(client.publish(topic, "m", 1) < 0x80, is_allowed, "{topic}");
        }
    }
}

//! Encrypted backups.

use std::fs;
use std::io::Write;
use std::process::{Command, Output, Stdio};

use age::secrecy::ExposeSecret;
use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::{sluice, text};
use sluice_harness::support::{Broker, Client, Connect};
use tempfile::TempDir;

use crate::backup::{fails, succeeds};

const SECRET: &str = "a confidential reading;";

/// A broker with a waiting message, and a folder with keys.
struct Stage {
    broker: Broker,
    folder: TempDir,
    settings: Vec<(String, String)>,
}

fn reader() -> Connect {
    Connect::v5("reader").persistent()
}

/// Longer than one encrypted chunk.
fn payload() -> String {
    SECRET.repeat(4000)
}

impl Stage {
    #[allow(deprecated, reason = "age-keygen makes X25519 keys by default")]
    fn new() -> Self {
        let (broker, folder) = (operator::setup().start(), TempDir::new().unwrap());
        let mut client = Client::connect(&broker, &reader());
        client.subscribe("meter", 1);
        client.disconnect();
        Client::connect(&broker, &Connect::v5("meter")).publish("meter", payload(), 1);
        let settings = vec![
            ("SLUICE_URL".into(), format!("http://{}", broker.http_address())),
            ("SLUICE_TOKEN".into(), Operator::login(&broker).token.unwrap()),
        ];
        let stage = Self { broker, folder, settings };
        let [first, second] = [(); 2].map(|()| age::x25519::Identity::generate());
        let (one, two) = (first.to_public(), second.to_public());
        stage.write("both.pub", format!("\u{feff}# operators\r\n{one} \r\n\r\n{two}"));
        stage.write("first.key", first.to_string().expose_secret());
        stage.write("second.key", second.to_string().expose_secret());
        let quantum = age::pq::Identity::generate();
        stage.write("quantum.key", quantum.to_string().expose_secret());
        stage.write("quantum.pub", quantum.to_public().to_string());
        stage
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.folder.path().join(name), contents).unwrap();
    }

    fn run(&self, line: &str) -> Output {
        self.pipe(&[], line)
    }

    fn pipe(&self, input: &[u8], line: &str) -> Output {
        let mut command = Command::new(sluice());
        command.args(line.split(' ')).env_clear().envs(self.settings.clone());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.current_dir(&self.folder).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap()
    }
}

#[test]
fn each_private_key_restores_the_backup() {
    let mut stage = Stage::new();
    let saved = stage.run("backup - --recipients-file both.pub");
    succeeds(&saved);
    assert!(!text(&saved).contains(SECRET));
    let mut backup = saved.stdout;
    succeeds(&stage.pipe(&backup, "backup - --verify --identity first.key"));
    Client::connect(&stage.broker, &Connect::v5("reader")).disconnect();
    stage.broker.stop();
    stage.settings = stage.broker.storage_settings();
    succeeds(&stage.pipe(&backup, "restore - --overwrite --identity second.key"));

    // These attempts must leave the restored data alone.
    stage.write("whole", &backup);
    fails(&stage.run("restore whole --overwrite"), "add --identity");
    fails(&stage.run("restore whole --overwrite --identity quantum.key"), "needs a private key");
    stage.write("short", &backup[..backup.len() - 1]);
    backup[70_000] ^= 1;
    stage.write("changed", &backup);
    for file in ["short", "changed"] {
        let output = stage.run(&format!("restore {file} --overwrite --identity first.key"));
        fails(&output, "damaged or incomplete");
    }
    stage.broker.start_again();
    assert_eq!(Client::connect(&stage.broker, &reader()).recv_and_ack().payload(), payload());
}

mod embedded {
    use super::*;

    #[test]
    fn passphrases_and_post_quantum_keys_encrypt_too() {
        let stage = Stage::new();
        stage.write("windows", "\u{feff}# grüne Wiese 7\r\n");
        stage.write("unix", "# grüne Wiese 7 ");
        succeeds(&stage.run("backup file --passphrase-file windows"));
        succeeds(&stage.run("backup file --verify --passphrase-file unix"));
        fails(
            &stage.run("backup file --verify --passphrase-file first.key"),
            "passphrase is wrong",
        );
        fails(&stage.run("backup file --verify --identity first.key"), "with a passphrase");
        succeeds(&stage.run("backup file --recipients-file quantum.pub"));
        succeeds(&stage.run("backup file --verify --identity quantum.key"));
    }

    #[test]
    fn a_mistake_never_produces_a_backup_in_clear_text() {
        let stage = Stage::new();
        stage.write("empty", "\n");
        stage.write("space", "from echo \r\n");
        for (option, reason) in [
            ("--recipient=", "expected a public key"),
            ("--recipients-file empty", "expected a public key"),
            ("--recipients-file first.key", "line 1 is not a public key"),
            ("--passphrase-file empty", "expected one line"),
            ("--passphrase-file both.pub", "expected one line"),
            ("--passphrase-file space", "end with a space"),
            ("--passphrase-file first.key --recipients-file both.pub", "cannot be used with"),
            ("--identity first.key", "--verify"),
        ] {
            let output = stage.run(&format!("backup - {option}"));
            assert!(!output.status.success() && output.stdout.is_empty(), "{option}");
            let error = text(&output);
            assert!(error.contains(reason) && !error.contains("SECRET-KEY"), "{error}");
        }
        for (line, protection) in [
            ("backup clear", "(not encrypted)"),
            ("backup clear --verify", "(not encrypted)"),
            ("backup safe --recipients-file both.pub", "(encrypted)"),
            ("backup safe --verify --identity first.key", "(encrypted)"),
        ] {
            assert!(text(&stage.run(line)).contains(protection), "{line}");
        }
        fails(&stage.run("backup clear --verify --identity first.key"), "not an encrypted backup");
        let operator = Operator::login(&stage.broker);
        for (field, status) in [("passphrase", 400), ("recipients", 400), ("password", 422)] {
            operator.post("/api/backup/check", &json!({ field: "" })).refused(status);
        }
    }
}

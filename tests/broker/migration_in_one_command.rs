//! `sluice import` writes Sluice's configuration file, so that clients can keep using the same
//! ports.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use sluice_harness::certificate_authority::{Authority, Certificate};
use sluice_harness::mosquitto::Mosquitto;
use sluice_harness::programs::{self, text};
use sluice_harness::support::wire::{QOS_0, QOS_1, RETAIN};
use sluice_harness::support::{Client, Connect, Level, free_port, wire};
use tempfile::TempDir;

use crate::migration::{ACL, NOBODY, create_users, office, pump, valid_user, write_config};

/// Log segments of the default size would cause heavy disk I/O.
const SMALL_SEGMENTS: (&str, &str) = ("STORAGE_EMBEDDED_SEGMENT_BYTES", "1048576");

/// Runs `sluice import mosquitto` in `folder`.
pub(crate) fn import(folder: &Path, mosquitto_conf: &Path, options: &[&str]) -> Output {
    let mut command = Command::new(programs::sluice());
    command.env_clear().envs([SMALL_SEGMENTS]).current_dir(folder);
    command.args(["import", "mosquitto"]).arg(mosquitto_conf).args(options).output().unwrap()
}

/// A broker that was started with the command in the last line of an import report.
pub(crate) struct Sluice(Child);

impl Sluice {
    pub(crate) fn start(report: &str) -> Sluice {
        let (log, log_writer) = std::io::pipe().unwrap();
        let child = Command::new("/bin/sh")
            .args(["-c", &format!("exec {}", report.lines().last().unwrap())])
            .env_clear()
            .envs([SMALL_SEGMENTS, ("HTTP_BIND_PORT", "0")])
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(log_writer.try_clone().unwrap())
            .stderr(log_writer)
            .spawn();
        let sluice = Sluice(child.unwrap());
        let mut lines = BufReader::new(log).lines().map_while(Result::ok);
        let mut seen = Vec::new();
        let is_ready = lines.any(|line| {
            let is_ready = line.contains("ready to accept");
            seen.push(line);
            is_ready
        });
        assert!(is_ready, "the broker exited before it was ready: {seen:#?}");
        std::thread::spawn(move || lines.for_each(drop));
        sluice
    }
}

impl Drop for Sluice {
    fn drop(&mut self) {
        let _result = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// A listener that takes user names from certificates.
struct TlsListener {
    authority: Authority,
    port: u16,
}

impl TlsListener {
    fn new() -> Self {
        Self { authority: Authority::new(), port: free_port() }
    }

    fn mosquitto_settings(&self) -> String {
        let files =
            ["ca.pem", "server.pem", "server_key.pem"].map(|name| self.authority.path(name));
        let [ca, cert, key] = files.each_ref().map(|path| path.display());
        format!(
            "listener {} 127.0.0.1\ncafile {ca}\ncertfile {cert}\nkeyfile {key}\n\
             require_certificate true\nuse_identity_as_username true\n",
            self.port
        )
    }

    fn open(&self, certificate: &Certificate) -> Client {
        Client::over(self.authority.connect(self.port, Some(certificate)).unwrap(), Level::V5)
    }

    fn connect(&self, cn: &str, connect: &Connect) -> Client {
        self.open(&self.authority.device(cn, 2)).handshake(connect)
    }

    /// Checks where clients with various certificates may publish. The results must be the same for
    /// Mosquitto and Sluice.
    fn check_rules(&self) {
        let device = |cn| self.authority.device(cn, 2);
        let signed_by_pump = self.authority.intermediate("pump").device("new", 3);
        for (certificate, id, has_password, expected) in [
            (device("valve"), "1", false, &["valves/a", "own/valve/1", "all"][..]),
            (device("pump"), "2", false, &["plant/a", "all"]),
            (device("new"), "3", false, &["own/new/3", "all"]),
            (device("a+b"), "4", false, &[]),
            // The user name is the CN of the client's certificate, even if CONNECT or the issuing
            // CA has the name of another user.
            (device("new"), "5", true, &["own/new/5", "all"]),
            (signed_by_pump, "6", false, &["own/new/6", "all"]),
        ] {
            let connect = if has_password { pump(Connect::v5(id)) } else { Connect::v5(id) };
            let mut client = self.open(&certificate).handshake(&connect);
            let (valve_topic, new_topic) = (format!("own/valve/{id}"), format!("own/new/{id}"));
            let topics = ["valves/a", "plant/a", "plant/secret/a", &valve_topic, &new_topic, "all"];
            let allowed = topics.into_iter().filter(|topic| client.publish(topic, "", 1) < 0x80);
            assert_eq!(allowed.collect::<Vec<_>>(), expected, "client {id}");
        }
    }
}

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn clients_continue_on_the_same_ports_after_one_command() {
    let (folder, tls) = (TempDir::new().unwrap(), TlsListener::new());
    create_users(folder.path());
    let acl = format!("{ACL}pattern write all\nuser valve\ntopic valves/#\ntopic read plant/#\n");
    fs::write(folder.path().join("acl"), acl).unwrap();
    let path = folder.path().display();
    let settings = format!(
        "password_file {path}/passwd\nacl_file {path}/acl\npersistence true\n\
         persistence_location {path}/\n{}",
        tls.mosquitto_settings()
    );
    let mut mosquitto = Mosquitto::start(folder, &settings);
    let mut publisher = mosquitto.connect(&pump(Connect::v5("publisher")));
    tls.check_rules();
    // `office` has a password, and also a certificate. `new` is not in the ACL file.
    let resume = |id: &str| Connect::v5(id).resume().expiry(3600);
    let sessions = |mosquitto: &Mosquitto| {
        [
            (mosquitto.connect(&office(resume("screen"))), "plant/#"),
            (tls.connect("office", &resume("laptop")), "plant/#"),
            (tls.connect("valve", &resume("v")), "plant/#"),
            (tls.connect("new", &resume("n")), "own/new/n/#"),
        ]
    };
    for (mut client, filter) in sessions(&mosquitto) {
        assert_eq!(client.subscribe(filter, 1), 1);
        client.disconnect();
    }
    publisher.publish_with("plant/state", "queued", QOS_1 | RETAIN, &[]);
    mosquitto.stop();

    let working_dir = TempDir::with_prefix("with space").unwrap();
    let output = import(working_dir.path(), &mosquitto.config_file(), &[]);
    assert!(output.status.success(), "{}", text(&output));
    let _sluice = Sluice::start(&String::from_utf8(output.stdout).unwrap());

    // `mosquitto.connect` now reaches Sluice, which listens on Mosquitto's former port.
    let [screen, laptop, valve, mut new] = sessions(&mosquitto).map(|(client, _)| client);
    for mut client in [screen, laptop, valve] {
        assert!(client.session_present);
        assert_eq!(client.recv_and_ack().payload(), "queued");
    }
    assert!(new.session_present);
    new.send(&wire::publish(Level::V5, QOS_0, "own/new/n/a", 0, &[], "subscribed"));
    assert_eq!(new.recv_and_ack().payload(), "subscribed");

    let mut publisher = mosquitto.connect(&pump(Connect::v5("publisher")));
    assert_eq!(publisher.publish("valves/a", "", 1), 0x87);
    publisher.subscribe("plant/state", 1);
    assert!(publisher.recv_and_ack().retain);
    tls.check_rules();
}

/// Writes a Mosquitto configuration with one user and these settings, and returns its path.
fn write_config_with(folder: &Path, settings: &str) -> PathBuf {
    let file = write_config(folder, &valid_user(), "");
    fs::write(&file, fs::read_to_string(&file).unwrap() + settings).unwrap();
    file
}

#[test]
fn the_settings_and_comments_of_the_operator_are_kept() {
    let folder = TempDir::new().unwrap();
    let (folder, file) = (folder.path(), folder.path().join("own.yml"));
    let conf = write_config_with(folder, "listener 1884\nmax_connections 5\n");
    let existing = "# My settings\nlistener:\n  tcp:\n    bind_port: 1999 # not the usual one";
    fs::write(&file, existing).unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
    let _only_as_root = chown(&file, None, Some(NOBODY));
    let owner_and_mode = || {
        fs::metadata(&file)
            .map(|metadata| (metadata.uid(), metadata.gid(), metadata.mode()))
            .unwrap()
    };
    let before = owner_and_mode();
    let run = |option: &[&str]| import(folder, &conf, &[&["--config", "own.yml"], option].concat());

    assert!(run(&["--dry-run"]).status.success());
    assert!(fs::read_to_string(&file).unwrap() == existing && !folder.join("data").exists());

    let report = text(&run(&[]));
    assert!(report.contains(r#"listener.tcp.bind_port stays "1999""#), "{report}");
    let merged = fs::read_to_string(&file).unwrap();
    assert!(
        merged.starts_with(existing) && merged.contains("tcp.max_connections: 5\n"),
        "{merged}"
    );
    assert_eq!(owner_and_mode(), before);

    assert!(run(&["--overwrite"]).status.success());
    assert_eq!(fs::read_to_string(&file).unwrap(), merged);
    // An import that is refused because its users already exist adds no settings.
    write_config_with(folder, "listener 1884\nmax_keepalive 99\n");
    assert!(text(&run(&[])).contains("add --overwrite"));
    assert_eq!(fs::read_to_string(&file).unwrap(), merged);

    // Sluice keeps a user who was deleted in Mosquitto after the first import, and reports that.
    fs::write(folder.join("passwd"), "").unwrap();
    let report = text(&run(&["--overwrite"]));
    assert!(report.contains("removed from the old broker:\n  pump\n"), "{report}");
}

#[test]
fn existing_settings_that_change_who_has_access_stop_the_import() {
    let (folder, tls, other) = (TempDir::new().unwrap(), TlsListener::new(), Authority::new());
    let (folder, file) = (folder.path(), folder.path().join("sluice.yml"));
    let conf = write_config_with(folder, &format!("listener 1\n{}", tls.mosquitto_settings()));
    let other_ca = other.path("ca.pem").display().to_string();
    let other_ca = format!("listener.ssl.config.credentials.pem.ca_file: {other_ca}");
    for (existing, expected) in [
        ("listener.tcp.allow_anonymous: true", "allow_anonymous is \"true\""),
        ("listener.ssl.bind_address: 0.0.0.0", "but must be \"127.0.0.1\""),
        (&other_ca, "ca_file is"),
        (include_str!("../../config/sluice.yml"), "basic.enabled is \"false\""),
        ("{server: {port: 2}}", "add the settings above by hand"),
    ] {
        fs::write(&file, existing).unwrap();
        let output = import(folder, &conf, &[]);
        let report = text(&output);
        assert!(!output.status.success() && report.contains(expected), "{report}");
        assert!(fs::read_to_string(&file).unwrap() == existing && !folder.join("data").exists());
    }
}

#[test]
fn the_import_refuses_unknown_files_and_unsafe_links() {
    let folder = TempDir::new().unwrap();
    let (folder, file) = (folder.path(), folder.path().join("sluice.yml"));
    let conf = write_config_with(folder, "");
    let assert_refused = |expected: &str| {
        let report = text(&import(folder, &conf, &[]));
        assert!(report.contains(expected) && !folder.join("data/LOCK").exists(), "{report}");
    };
    fs::create_dir_all(folder.join("data/lost+found")).unwrap();
    fs::write(folder.join("data/mosquitto.db"), "").unwrap();
    assert_refused("files that are not Sluice's");
    fs::remove_file(folder.join("data/mosquitto.db")).unwrap();
    symlink("target", &file).unwrap();
    assert_refused("cannot be written");
    fs::write(folder.join("target"), "").unwrap();
    if lchown(&file, Some(NOBODY), None).is_ok() {
        assert_refused("another user's link");
    }
}

/// After the import, WebSocket clients can still use their URL path, over both IPv4 and IPv6. The
/// import also saves `STORAGE_EMBEDDED_PATH` in `sluice.yml`, because the broker is started without
/// this variable.
#[test]
fn websocket_clients_keep_their_path_and_their_ip_version() {
    let (folder, port) = (TempDir::new().unwrap(), free_port());
    let conf = write_config_with(folder.path(), &format!("listener {port}\nprotocol websockets\n"));
    let mut command = Command::new(programs::sluice());
    command.env_clear().envs([SMALL_SEGMENTS, ("STORAGE_EMBEDDED_PATH", "elsewhere")]);
    command.current_dir(&folder).args(["import", "mosquitto"]).arg(conf);
    let report = String::from_utf8(command.output().unwrap().stdout).unwrap();
    let written = fs::read_to_string(folder.path().join("sluice.yml")).unwrap();
    assert!(written.contains("/elsewhere") && report.contains("The data is in"), "{report}");
    let _sluice = Sluice::start(&report);

    let mut streams = vec![TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap()];
    if TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() {
        streams.push(TcpStream::connect((Ipv6Addr::LOCALHOST, port)).unwrap());
    }
    for mut stream in streams {
        let request = "GET /ws HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Protocol: mqtt\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        let status = BufReader::new(stream).lines().next().unwrap().unwrap();
        assert!(status.starts_with("HTTP/1.1 101"), "{status}");
    }
}

#[test]
fn nothing_is_written_if_the_settings_are_invalid_or_cannot_be_saved() {
    let folder = TempDir::new().unwrap();
    for (settings, file, expected) in [
        ("listener 8083\n", "sluice.yml", "add `server.port: "),
        ("listener 8883\ncertfile missing.pem\n", "sluice.yml", "missing.pem"),
        ("", "missing/sluice.yml", "cannot be written"),
    ] {
        let conf = write_config_with(folder.path(), settings);
        let output = import(folder.path(), &conf, &["--config", file]);
        let report = text(&output);
        assert!(!output.status.success() && report.contains(expected), "{report}");
        assert!(!folder.path().join(file).exists() && !folder.path().join("data").exists());
    }
}

mod as_root {
    use super::*;

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_key_that_the_broker_cannot_read_is_reported() {
        let (folder, tls) = (TempDir::new().unwrap(), TlsListener::new());
        let (data, key) = (folder.path().join("data"), tls.authority.path("server_key.pem"));
        fs::create_dir(&data).unwrap();
        chown(&data, Some(NOBODY), Some(NOBODY)).unwrap();
        let conf = write_config_with(folder.path(), &tls.mosquitto_settings());
        let key_folder = key.parent().unwrap();
        for name in ["ca.pem", "server.pem"] {
            fs::set_permissions(key_folder.join(name), Permissions::from_mode(0o644)).unwrap();
        }
        for (key_mode, folder_mode, expected) in [
            (0o600, 0o755, Some(format!(":r {}\n", key.display()))),
            (0o644, 0o700, Some(format!(":x {}\n", key_folder.display()))),
            (0o644, 0o755, None),
        ] {
            fs::set_permissions(&key, Permissions::from_mode(key_mode)).unwrap();
            fs::set_permissions(key_folder, Permissions::from_mode(folder_mode)).unwrap();
            let report = text(&import(folder.path(), &conf, &["--dry-run"]));
            assert_eq!(report.matches("sudo setfacl").count(), expected.iter().count(), "{report}");
            assert!(report.contains(&expected.unwrap_or("Would import".into())), "{report}");
        }
    }
}

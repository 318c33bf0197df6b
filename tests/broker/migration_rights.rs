//! The same clients try the same things on a real Mosquitto, and on Sluice after an import.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ring::pbkdf2::{PBKDF2_HMAC_SHA512, derive};
use serde_json::{Value, json};
use sluice_harness::mosquitto::Mosquitto;
use sluice_harness::programs::text;
use sluice_harness::support::{
    Broker, Client, ClientStream, Connect, Level, Packet, Transport, Will, free_port,
};
use tempfile::TempDir;

use crate::migration::run_import;
use crate::migration_in_one_command::{Sluice, import};

const TOPICS: [&str; 7] = ["a/1", "a/secret", "b/1", "c/1", "id/device", "user/ann", "user/zoe"];
const FILTERS: [&str; 7] = ["#", "+/1", "a/#", "a/+", "a/secret", "b/1", "c/#"];
const SALT: &[u8] = b"twelve bytes";
const ITERATIONS: u32 = 101;
/// How long a client waits for messages that it should not get.
const QUIET: Duration = Duration::from_millis(30);

fn salt_and_hash(password: &str) -> [String; 2] {
    let mut hash = [0; 64];
    derive(
        PBKDF2_HMAC_SHA512,
        ITERATIONS.try_into().unwrap(),
        SALT,
        password.as_bytes(),
        &mut hash,
    );
    [SALT, &hash].map(|bytes| BASE64_STANDARD.encode(bytes))
}

pub(crate) fn password_line(user: &str, password: &str) -> String {
    format!("{user}:$7${ITERATIONS}${}\n", salt_and_hash(password).join("$"))
}

#[derive(Debug, PartialEq)]
struct Rights {
    publishes: Vec<&'static str>,
    /// The topics of the retained messages that all [`FILTERS`] together yield.
    receives: Vec<String>,
}

/// `None`: the client is refused.
fn rights(port: u16, (user, password): (&str, &str), expected_messages: usize) -> Option<Rights> {
    // Sluice reserves an ID that a credential names, so the other users cannot share dan's.
    let id = if user == "dan" { "dan-device" } else { "device" };
    let connect = Connect::v5(id).will(Will::new("nobody/may/use/this", "gone"));
    let connect = if user.is_empty() { connect } else { connect.user(user).password(password) };
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    stream.set_nodelay(true).unwrap();
    let mut client = Client::over(ClientStream::over(stream, Transport::Tcp), Level::V5);
    client.send(&connect.bytes());
    let Packet::Connack { code: 0, .. } = client.recv() else { return None };
    let publishes =
        TOPICS.into_iter().filter(|topic| client.publish(topic, "m", 1) < 0x80).collect();
    for filter in FILTERS {
        client.subscribe(filter, 0);
    }
    // Mosquitto has sent all retained messages before it answers this.
    client.ping();
    let messages = client.drain_at_least(expected_messages, QUIET);
    let mut receives: Vec<String> = messages.iter().map(|message| message.topic()).collect();
    receives.sort();
    client.disconnect();
    Some(Rights { publishes, receives })
}

/// Tries each login on each listener, and checks how many of these attempts are `accepted`. In the
/// settings of a listener, `@` stands for the folder of `files`.
fn compare(listeners: &[&str], files: &[(&str, &str)], logins: &[(&str, &str)], accepted: usize) {
    let folder = TempDir::new().unwrap();
    for (name, content) in files {
        fs::write(folder.path().join(name), content).unwrap();
    }
    let ports: Vec<u16> = listeners.iter().map(|_| free_port()).collect();
    // The first listener is open, so that it can retain a message on each topic.
    let mut settings = "per_listener_settings true\nset_tcp_nodelay true\nallow_anonymous true\n\
                        persistence true\npersistence_location @/\n"
        .to_owned();
    for (port, lines) in ports.iter().zip(listeners) {
        settings += &format!("listener {port} 127.0.0.1\n{lines}\n");
    }
    let settings = settings.replace('@', folder.path().to_str().unwrap());
    let mut mosquitto = Mosquitto::start(folder, &settings);
    let mut publisher = mosquitto.connect(&Connect::v5("publisher"));
    for topic in TOPICS {
        publisher.retain(topic, "retained");
    }
    let attempts: Vec<_> = (0..ports.len())
        .flat_map(|index| logins.iter().map(move |login| (index, *login)))
        .collect();
    let before: Vec<_> =
        attempts.iter().map(|(index, login)| rights(ports[*index], *login, 0)).collect();
    assert_eq!(before.iter().flatten().count(), accepted, "{before:#?}");
    assert!(before.iter().flatten().any(|rights| !rights.receives.is_empty()));
    mosquitto.stop();

    let working_dir = TempDir::new().unwrap();
    let cheap_hashes = "security.password-hashing.memory-kib: 8\n";
    let data = format!("storage.embedded.path: {}/data\n", working_dir.path().display());
    fs::write(working_dir.path().join("sluice.yml"), data + cheap_hashes).unwrap();
    let output = import(working_dir.path(), &mosquitto.config_file(), &[]);
    assert!(output.status.success(), "{}", text(&output));
    let _sluice = Sluice::start(&String::from_utf8(output.stdout).unwrap());
    for ((index, login), before) in attempts.into_iter().zip(before) {
        let messages = before.as_ref().map_or(0, |rights| rights.receives.len());
        assert_eq!(
            rights(ports[index], login, messages),
            before,
            "{login:?}: {}",
            listeners[index]
        );
    }
}

const ACL: &str = "topic read a/#\ntopic deny a/secret\ntopic write b/#\n\
                   user ann\ntopic a/#\ntopic read $share/#\npattern id/%c\npattern user/%u\n";

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn each_listener_keeps_its_users_and_its_rules() {
    let (first, second) = (password_line("ann", "one"), password_line("ann", "two"));
    let listeners = [
        "password_file @/first\nacl_file @/acl",
        "password_file @/first\nacl_file @/acl\nallow_anonymous true",
        "password_file @/second",
        "acl_file @/acl\nallow_anonymous true",
        "password_file @/first\nacl_file @/by-id\nuse_username_as_clientid true",
        "allow_anonymous true",
        "allow_anonymous false",
    ];
    let files = [("first", &*first), ("second", &second), ("acl", ACL), ("by-id", "pattern +/%c")];
    compare(&listeners, &files, &[("", ""), ("ann", "one"), ("ann", "two"), ("zoe", "one")], 13);
}

fn dynamic_security(defaults: [bool; 3]) -> String {
    let [salt, hash] = salt_and_hash("pw");
    let client = |name: &str, mut fields: Value| {
        let login =
            json!({ "username": name, "salt": salt, "password": hash, "iterations": ITERATIONS });
        fields.as_object_mut().unwrap().extend(login.as_object().unwrap().clone());
        fields
    };
    let acl = |kind: &str, topic: &str, allow: bool, priority: i32| json!({ "acltype": kind, "topic": topic, "allow": allow, "priority": priority });
    let roles = json!([
        { "rolename": "wide", "acls": [
            acl("publishClientSend", "a/#", true, 0),
            acl("publishClientSend", "a/secret", false, 5),
            acl("subscribePattern", "#", true, 9),
            acl("subscribeLiteral", "#", false, 0),
            acl("publishClientReceive", "+/1", true, 0)] },
        { "rolename": "narrow", "acls": [
            acl("publishClientSend", "a/1", false, 0),
            acl("subscribePattern", "a/secret", false, 0),
            acl("subscribeLiteral", "a/+", true, 0),
            acl("publishClientReceive", "b/#", false, 0)] }]);
    let [wide, narrow] = ["wide", "narrow"].map(|name| json!({ "rolename": name }));
    let file = json!({
        "defaultACLAccess": { "publishClientSend": defaults[0],
            "publishClientReceive": defaults[1], "subscribe": defaults[2] },
        "clients": [
            client("ann", json!({ "roles": [wide, narrow] })),
            client("dan", json!({ "clientid": "dan-device" })),
            client("bob", json!({ "roles": [narrow, { "rolename": "wide", "priority": 1 }] })),
            client("cat", json!({})),
            client("disabled", json!({ "disabled": true })),
            client("elsewhere", json!({ "clientid": "other" })),
            { "username": "no-password" }],
        "groups": [
            { "groupname": "guests", "roles": [narrow], "clients": [{ "username": "cat" }] },
            { "groupname": "staff", "roles": [wide],
              "clients": [{ "username": "cat", "priority": 2 }] }],
        "anonymousGroup": "guests",
        "roles": roles,
    });
    file.to_string()
}

/// Mosquitto 2.0 can load the plugin only once, so each case needs its own broker.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn dynamic_security_keeps_its_roles_groups_and_defaults() {
    let folders = fs::read_dir("/usr/lib").unwrap().flatten().map(|entry| entry.path());
    let mut plugins = folders.map(|folder| folder.join("mosquitto_dynamic_security.so"));
    let plugin = plugins.find(|path| path.exists()).expect("mosquitto is installed");
    let logins = ["", "ann", "bob", "cat", "dan", "disabled", "elsewhere", "no-password", "zoe"];
    for (defaults, more, accepted) in [
        ([false, true, false], "allow_anonymous true", 5),
        ([true, false, true], "", 4),
        ([false; 3], "allow_anonymous true\npassword_file @/passwd\nacl_file @/acl", 6),
    ] {
        let listener =
            format!("plugin {}\nplugin_opt_config_file @/json\n{more}", plugin.display());
        let (json, passwords) = (dynamic_security(defaults), password_line("zoe", "pw"));
        let files = [("json", &*json), ("passwd", &passwords), ("acl", ACL)];
        compare(&[&listener], &files, &logins.map(|user| (user, "pw")), accepted);
    }
}

/// The other broker is away during the migration, so Mosquitto has a message queued for it.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_bridge_continues_with_its_queue() {
    let (folder, cloud_port) = (TempDir::new().unwrap(), free_port());
    let settings = format!(
        "allow_anonymous true\npersistence true\npersistence_location {}/\n\
         connection cloud\naddress 127.0.0.1:{cloud_port}\n\
         topic # out 1 plant/ site/\ntopic commands/# in 1\ntopic $SYS/# out",
        folder.path().display()
    );
    let mut edge = Mosquitto::start(folder, &settings);
    edge.connect(&Connect::v5("sensor")).publish("plant/t", "queued", 1);
    edge.stop();

    let mut broker = Broker::start();
    broker.stop();
    let run = |file: &Path| text(&run_import(&broker, "mosquitto", file, &[]));
    let report = run(&edge.config_file());
    for line in ["bridges: 1\n", "queued messages: 1\n", "sessions: 0\n", "topic: not imported"] {
        assert!(report.contains(line), "{line} is missing in: {report}");
    }
    assert!(run(&edge.config_file()).contains("1 of the bridges already exist"));

    let settings = format!("allow_anonymous true\nlistener {cloud_port} 127.0.0.1");
    let cloud = Mosquitto::start(TempDir::new().unwrap(), &settings);
    let mut office = cloud.connect(&Connect::v5("office"));
    office.subscribe("site/#", 1);
    office.retain("commands/valve", "open");
    broker.start_again();
    let mut sensor = Client::connect(&broker, &Connect::v5("sensor"));
    sensor.publish("plant/t", "new", 1);
    for payload in ["queued", "new"] {
        let message = office.recv_and_ack();
        assert_eq!((message.topic(), message.payload()), ("site/t".into(), payload.into()));
    }
    sensor.subscribe("commands/#", 1);
    assert_eq!(sensor.recv_and_ack().payload(), "open");
    broker.stop();
}

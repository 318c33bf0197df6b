//! `sluice import emqx`, with an archive like those of `emqx ctl data export`.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::migration::{check_printed_settings, run_import};
use crate::support::{Broker, Client, Connect, Level, Start};
use crate::third_party_clients::text;

/// A configuration file as written by the EMQX dashboard.
const CONFIG: &str = r##"authentication = [
  {
    backend = built_in_database
    mechanism = password_based
    password_hash_algorithm {name = sha256, salt_position = suffix}
    user_id_type = username
  }
]
authorization {
  no_match = deny
  sources = [
    {type = built_in_database},
    {
      enable = true
      rules = """~
        %% Rules for everybody.
        {deny,all,subscribe,["$SYS/#",{eq,"#"}]}.

        {allow,all,subscribe,["public/#"]}.
      ~"""
      type = file
    }
  ]
}
mqtt {session_expiry_interval = 1d}
rule_engine {
  rules {
    rule_rk1g {
      actions = ["kafka:test"]
      sql = "SELECT\n  *\nFROM\n  \"t/#\""
    }
  }
}
"##;

/// A term in Erlang's external term format, without its first byte.
type Encoded = Vec<u8>;

fn atom(name: &str) -> Encoded {
    [&[119, name.len() as u8], name.as_bytes()].concat()
}

fn binary(bytes: impl AsRef<[u8]>) -> Encoded {
    let bytes = bytes.as_ref();
    [&[109][..], &(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn number(number: u64) -> Encoded {
    [&[110, 8, 0][..], &number.to_le_bytes()].concat()
}

fn tuple<const N: usize>(terms: [Encoded; N]) -> Encoded {
    [vec![104, N as u8], terms.concat()].concat()
}

fn list<const N: usize>(terms: [Encoded; N]) -> Encoded {
    [vec![108, 0, 0, 0, N as u8], terms.concat(), vec![106]].concat()
}

fn map<const N: usize>(pairs: [(&str, Encoded); N]) -> Encoded {
    let pairs = pairs.map(|(key, value)| [atom(key), value].concat());
    [vec![116, 0, 0, 0, N as u8], pairs.concat()].concat()
}

/// The backup of a table: a file in Erlang's `disk_log` format.
fn table<const N: usize>(rows: [Encoded; N]) -> Vec<u8> {
    let header = tuple([atom("log_header"), atom("backup_log")]);
    let schema = tuple([atom("schema"), atom("table"), list([])]);
    let records = [header, schema].into_iter().chain(rows).map(|row| {
        let length = (row.len() as u32 + 1).to_be_bytes();
        [&length[..], b"bWLA\x83", &row].concat()
    });
    [b"\x01\x02\x03\x04cXM\x0b".to_vec(), records.collect::<Vec<_>>().concat()].concat()
}

fn user(name: &str, hash: &str, salt: &str, is_superuser: &str) -> Encoded {
    tuple([
        atom("emqx_authn_mnesia"),
        tuple([atom("mqtt:global"), binary(name)]),
        binary(hash),
        binary(salt),
        atom(is_superuser),
    ])
}

/// Allows a user to publish and subscribe.
fn rules(user: &str, filter: &str) -> Encoded {
    let qos = tuple([atom("qos"), vec![107, 0, 3, 0, 1, 2]]);
    let action = tuple([atom("all"), list([qos, tuple([atom("retain"), atom("all")])])]);
    let rule = tuple([atom("allow"), action, binary(filter)]);
    tuple([atom("emqx_acl"), tuple([vec![97, 1], binary(user)]), list([rule])])
}

fn retained(topic: &str, payload: &[u8], expires_at_ms: u64) -> Encoded {
    let pair = tuple([binary("k"), binary("v")]);
    let properties =
        map([("User-Property", list([pair])), ("Message-Expiry-Interval", number(1000))]);
    let levels = list([binary("topic"), binary("level")]);
    let message = tuple([
        atom("message"),
        binary([0; 16]),
        vec![97, 1],
        binary("publisher"),
        map([("dup", atom("false")), ("retain", atom("true"))]),
        map([("proto_ver", vec![97, 5]), ("properties", properties)]),
        binary(topic),
        binary(payload),
        number(1_767_225_600_000),
        map([]),
    ]);
    tuple([atom("emqx_retainer_message"), levels, message, number(expires_at_ms)])
}

fn banned(client_id: &str, until: Encoded) -> Encoded {
    let who = tuple([atom("clientid"), binary(client_id)]);
    let (by, reason, at) = (binary("mgmt_api"), binary("test"), number(1_700_823_620));
    tuple([atom("emqx_banned"), who, by, reason, at, until])
}

/// Creates an archive with the users `pump`, whose password is `s3cret`, and `root`.
fn export(folder: &Path) -> PathBuf {
    const SALT: &str = "5f2ab4c69d0e1837a6b5c4d3e2f10987";
    const HASH: &str = "ac62795fa7cbef5a5ab8b77dd16c4cd067b2fd153f1023380c186e87bfcf60c4";
    let name = "emqx-export-2026-01-31-12-00-00.000";
    let tables = folder.join(name).join("mnesia");
    std::fs::create_dir_all(&tables).unwrap();
    let write = |name: &str, content: &[u8]| std::fs::write(tables.join(name), content).unwrap();
    write("../META.hocon", b"edition = ce\nversion = \"5.8.1\"\n");
    write("../cluster.hocon", CONFIG.as_bytes());
    let users = [user("pump", HASH, SALT, "false"), user("root", HASH, SALT, "true")];
    write("emqx_authn_mnesia", &table(users));
    write("emqx_acl", &table([rules("pump", "plant/#"), rules("former", "x")]));
    write("emqx_banned", &table([banned("bad", atom("infinity")), banned("old", number(1))]));
    write("emqx_app", &table([tuple([atom("emqx_app"), binary("key")])]));
    let messages = [retained("public/a", b"kept", 0), retained("public/b", b"expired", 1_000)];
    write("emqx_retainer_message", &table(messages));
    let archive = folder.join(format!("{name}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.arg("czf").arg(&archive).arg("-C").arg(folder).arg(name);
    assert!(tar.status().unwrap().success());
    archive
}

/// Users keep their passwords and rules, and banned clients stay blocked.
#[test]
fn everything_is_imported_from_an_emqx_export() {
    let folder = TempDir::new().unwrap();
    let archive = export(folder.path());
    let mut broker = Start::new().env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    broker.stop();
    let output = run_import(&broker, "emqx", &archive, &["--dry-run"]);
    let shown = text(&output);
    assert!(output.status.success() && shown.contains("Would import:\n  users: 2"), "{shown}");
    let output = run_import(&broker, "emqx", &archive, &[]);
    let shown = text(&output);
    assert!(output.status.success(), "{shown}");
    for line in ["users: 2", "blocked clients: 1", "retained messages: 1"] {
        assert!(shown.contains(line), "{line} is missing in: {shown}");
    }
    let (settings, notes) = check_printed_settings(&shown);
    assert!(settings.contains("allow-anonymous: false"), "{settings}");
    assert!(settings.contains("ttl: 86400"), "{settings}");
    for note in ["API keys: 1", "rule_engine (rules)", "without a password: former", "sessions"] {
        assert!(notes.contains(note), "{note} is missing in: {notes}");
    }
    let repeated = text(&run_import(&broker, "emqx", &archive, &[]));
    assert!(repeated.contains("--overwrite"), "{repeated}");
    broker.start_again();
    check_clients(&broker);
}

fn check_clients(broker: &Broker) {
    for (id, password, code) in [("p", "secret", 0x86), ("bad", "s3cret", 0x8A)] {
        let mut client = Client::open(broker, Level::V5);
        client.send(&Connect::v5(id).user("pump").password(password).bytes());
        client.expect_connect_refused(&[code]);
    }
    let mut pump = Client::connect(broker, &Connect::v5("p").user("pump").password("s3cret"));
    assert!(pump.publish("plant/x", "", 1) < 0x80);
    assert_eq!(pump.publish("public/x", "", 1), 0x87);
    assert_eq!(pump.subscribe("#", 1), 0x87);
    assert_eq!(pump.subscribe("public/#", 1), 1);
    let message = pump.take();
    assert_eq!((message.payload().as_str(), message.retain), ("kept", true));
    assert_eq!(message.properties.user().len(), 1);
    let mut root = Client::connect(broker, &Connect::v5("r").user("root").password("s3cret"));
    assert!(root.publish("public/x", "", 1) < 0x80);
}

//! `sluice import emqx`, with an archive like those of `emqx ctl data export`.

mod clients;
mod data_sources;
mod defaults;
mod denials;
mod logins;
mod mount_point;
mod sections;
mod targets;
mod tokens;
mod topic_service;

use std::path::{Path, PathBuf};
use std::process::Command;

use sluice_harness::certificate_authority::Authority;
use sluice_harness::http_service::HttpService;
use sluice_harness::programs::{self, text};
use sluice_harness::support::{Broker, Client, Connect, Level, Start};
use sluice_migration::emqx::{self, Unexported};
use tempfile::TempDir;

use crate::migration::{run_import, settings_and_notes};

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

/// A term in Erlang's external term format, without the leading version byte.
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

/// A row of the ACL table that allows `user` to publish and subscribe to `filter`.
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
    let subject = tuple([atom("clientid"), binary(client_id)]);
    let (banned_by, reason, banned_at) =
        (binary("mgmt_api"), binary("test"), number(1_700_823_620));
    tuple([atom("emqx_banned"), subject, banned_by, reason, banned_at, until])
}

/// Creates an archive with the users `pump`, whose password is `s3cret`, and `root`. `replaced`
/// overrides individual files; its paths are relative to the `mnesia` folder.
fn export(folder: &Path, replaced: &[(&str, &[u8])]) -> PathBuf {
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
    for (name, content) in replaced {
        write(name, content);
    }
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
    let archive = export(folder.path(), &[]);
    let mut broker = Start::new().env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    broker.stop();
    let output = run_import(&broker, "emqx", &archive, &["--dry-run"]);
    let report = text(&output);
    assert!(output.status.success() && report.contains("Would import:\n  users: 2"), "{report}");
    let output = run_import(&broker, "emqx", &archive, &[]);
    let report = text(&output);
    assert!(output.status.success(), "{report}");
    for line in ["users: 2", "blocked clients: 1", "retained messages: 1"] {
        assert!(report.contains(line), "{line} is missing in: {report}");
    }
    let (settings, _) = settings_and_notes(&report);
    assert!(settings.contains("allow-anonymous: false"), "{settings}");
    assert!(settings.contains("ttl: 86400"), "{settings}");
    for note in ["API keys", "rule rule_rk1g", "without a password: former", "sessions"] {
        assert!(stops(&report).contains(note), "{note} is missing in: {report}");
    }
    let repeated = text(&run_import(&broker, "emqx", &archive, &[]));
    assert!(repeated.contains("--overwrite"), "{repeated}");
    broker.start_again();
    check_clients(&broker);
}

/// Sluice trims the names of credentials. A user whose name ends with a space must not silently
/// replace the user who has the same name without the space.
#[test]
fn a_name_with_whitespace_does_not_replace_another_user() {
    let mut broker = Start::new().env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    broker.stop();
    let user_named = |name: &str| user(name, &"ab".repeat(32), "salt", "false");
    let import_users = |users: Vec<u8>| {
        let folder = TempDir::new().unwrap();
        let no_messages = table([]);
        let replaced = [
            ("emqx_authn_mnesia", users.as_slice()),
            ("emqx_retainer_message", no_messages.as_slice()),
        ];
        text(&run_import(&broker, "emqx", export(folder.path(), &replaced), &[]))
    };
    let report = import_users(table([user_named("pump"), user_named("pump ")]));
    assert!(report.contains("differ only in whitespace"), "{report}");
    let report = import_users(table([user_named("pump")]));
    assert!(report.contains("Imported:\n  users: 1"), "{report}");
    let report = import_users(table([user_named("pump ")]));
    assert!(report.contains("1 of the users already exist"), "{report}");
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
    let message = pump.recv_and_ack();
    assert_eq!((message.payload().as_str(), message.retain), ("kept", true));
    assert_eq!(message.properties.user().len(), 1);
    let mut root = Client::connect(broker, &Connect::v5("r").user("root").password("s3cret"));
    assert!(root.publish("public/x", "", 1) < 0x80);
}

/// Returns a broker that has imported an export with this configuration, and the report.
fn import(config: &str, replaced: &[(&str, &[u8])]) -> (Broker, String) {
    let folder = TempDir::new().unwrap();
    let archive =
        export(folder.path(), &[replaced, &[("../cluster.hocon", config.as_bytes())]].concat());
    let mut broker = Start::new().env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    broker.stop();
    let output = run_import(&broker, "emqx", &archive, &[]);
    assert!(output.status.success(), "{}", text(&output));
    broker.start_again();
    (broker, text(&output))
}

/// A broker that also runs with the imported settings.
struct Moved {
    broker: Broker,
    report: String,
    _folder: TempDir,
}

impl Moved {
    fn from(config: &str, tables: &[(&str, &[u8])]) -> Self {
        let folder = TempDir::new().unwrap();
        let archive =
            export(folder.path(), &[tables, &[("../cluster.hocon", config.as_bytes())]].concat());
        let file = folder.path().join("sluice.yml");
        std::fs::write(&file, "").unwrap();
        let mut broker = Start::new()
            .config_file(&file)
            .allow_log("anonymous access is allowed on this listener")
            .allow_log("the service responded with status 500")
            .start();
        broker.stop();
        let output = run_import(&broker, "emqx", &archive, &["--config", file.to_str().unwrap()]);
        assert!(output.status.success(), "{}", text(&output));
        broker.start_again();
        Self { broker, report: text(&output), _folder: folder }
    }
}

/// Returns the report, without the name of the temporary folder.
fn dry_run(config: &str, tables: &[(&str, &[u8])]) -> String {
    dry_run_with(&[], config, tables)
}

fn dry_run_with(flags: &[&str], config: &str, tables: &[(&str, &[u8])]) -> String {
    try_dry_run(flags, config, tables).unwrap_or_else(|output| panic!("{output}"))
}

fn try_dry_run(flags: &[&str], config: &str, tables: &[(&str, &[u8])]) -> Result<String, String> {
    let folder = TempDir::new().unwrap();
    let archive =
        export(folder.path(), &[tables, &[("../cluster.hocon", config.as_bytes())]].concat());
    let mut command = Command::new(programs::sluice());
    command.env_clear().current_dir(&folder).args(["import", "emqx", "--dry-run"]).arg(archive);
    let output = command.args(flags).output().unwrap();
    let report = text(&output).replace(folder.path().to_str().unwrap(), "");
    if output.status.success() { Ok(report) } else { Err(report) }
}

fn stops(report: &str) -> &str {
    report.split("\n\n").find(|part| part.starts_with("Will stop working")).unwrap_or_default()
}

fn login(name: &str) -> Connect {
    Connect::v5(name).user(name).password("s3cret")
}

fn with_rules(rules: &str) -> String {
    CONFIG.replace(r#"{allow,all,subscribe,["public/#"]}."#, rules)
}

fn connect_pump(broker: &Broker) -> Client {
    Client::connect(broker, &Connect::v5("p").user("pump").password("s3cret"))
}

#[test]
fn users_stay_isolated_if_their_names_replace_the_client_ids() {
    let config = with_rules(r##"{allow,all,all,["own/${clientid}/#"]}."##)
        .replace("session_expiry_interval = 1d", "use_username_as_clientid = true")
        .replace("user_id_type = username", "user_id_type = clientid");
    let bans = table([banned("root", atom("infinity"))]);
    let (broker, _) = import(&config, &[("emqx_banned", bans.as_slice())]);
    let mut pump = connect_pump(&broker);
    assert_eq!(["own/pump/a", "own/p/a"].map(|topic| pump.subscribe(topic, 1)), [1, 0x87]);
    // The ban applies to the user `root`, so other users can have this client ID.
    Client::connect(&broker, &Connect::v5("root").user("pump").password("s3cret")).disconnect();
}

#[test]
fn denied_topics_stay_denied() {
    let rules = r##"{deny,all,all,["secret/#",{eq,"#"},"eq exact","%u"]}. {allow,all}."##;
    let (broker, _) = import(&with_rules(rules), &[]);
    let mut pump = connect_pump(&broker);
    let codes = ["secret/a", "exact", "%u", "pump"].map(|topic| pump.subscribe(topic, 1));
    assert_eq!(codes, [0x87, 0x87, 0x87, 1]);
}

#[test]
fn overwriting_a_user_keeps_nothing_of_the_old_credential() {
    let (mut broker, _) = import(CONFIG, &[]);
    broker.stop();
    // `pump` becomes a superuser, which has no rules, and logs in by client ID.
    let config = CONFIG
        .replace("name = sha256", "name = plain")
        .replace("user_id_type = username", "user_id_type = clientid");
    let users = table([user("pump", "new", "", "true")]);
    let folder = TempDir::new().unwrap();
    let files = [("../cluster.hocon", config.as_bytes()), ("emqx_authn_mnesia", users.as_slice())];
    let output = run_import(&broker, "emqx", export(folder.path(), &files), &["--overwrite"]);
    assert!(output.status.success(), "{}", text(&output));
    broker.start_again();
    let mut pump = Client::connect(&broker, &Connect::v5("pump").user("any").password("new"));
    assert_eq!(pump.subscribe("other", 1), 1);
}

#[test]
fn topics_that_an_external_source_may_deny_are_denied() {
    let config = with_rules("{allow,all}.")
        .replace("no_match = deny", "no_match = allow")
        .replace("{type = built_in_database}", "{type = http}");
    let (broker, report) = import(&config, &[]);
    let mut pump = connect_pump(&broker);
    assert_eq!([pump.subscribe("other", 1), pump.publish("other", "", 1)], [0x87; 2]);
    assert!(report.contains("topic rules of type http"), "{report}");
}

#[test]
fn emqx_6_denies_topics_without_a_rule() {
    let config = with_rules("{allow,{security_profile,legacy}}.").replace("no_match = deny", "");
    for (meta, code) in [
        ("version = \"6.2.2\"", 0x87),
        ("version = \"6.3.4\"\nsecurity_profile = hardened", 0x87),
        ("version = \"6.3.4\"\nsecurity_profile = legacy", 1),
    ] {
        let (broker, _) = import(&config, &[("../META.hocon", meta.as_bytes())]);
        assert_eq!(connect_pump(&broker).subscribe("other", 1), code, "{meta}");
    }
}

#[test]
fn a_user_with_a_long_pbkdf2_hash_can_connect() {
    let hash = "bb1481edac02e0116ade6351bb616310f4e2b33c58cab23f3d2dcdff0ce8e01e798b0b9951d3f339";
    let algorithm = "pbkdf2, mac_fun = sha256, iterations = 9, dk_length = 40";
    let config = CONFIG.replace("sha256, salt_position = suffix", algorithm);
    let users = table([user("pump", hash, "salt", "false")]);
    let (broker, _) = import(&config, &[("emqx_authn_mnesia", &users)]);
    connect_pump(&broker).disconnect();
}

#[test]
fn a_user_with_too_many_rules_is_listed_and_does_not_stop_the_import() {
    let report = dry_run(&with_rules(&r#"{allow,{user,"pump"},all,["a"]}."#.repeat(10_001)), &[]);
    assert!(
        report.contains("users: 1") && report.contains("user pump: rules has more"),
        "{report}"
    );
}

#[test]
fn settings_with_the_value_zero_keep_their_meaning() {
    let (_, report) = import("mqtt {max_mqueue_len = 0, session_expiry_interval = 0s}", &[]);
    let (settings, notes) = settings_and_notes(&report);
    assert!(
        settings.contains("limit: 100000000") && settings.contains("expiry.ttl: 1\n"),
        "{report}"
    );
    assert!(notes.contains("max_mqueue_len: ") && notes.contains("expiry_interval: "), "{notes}");
}

/// An export omits authenticators that are defined in `emqx.conf`, but contains their users. If
/// there are users, the import therefore assumes that EMQX required authentication.
#[test]
fn anonymous_clients_are_allowed_only_without_users() {
    let report = dry_run_with(&["--allow-anonymous"], "", &[]);
    assert!(report.contains("allow-anonymous: false"), "{report}");
    let disabled = with_rules("{allow,all}.").replace("user_id_type = username", "enable = false");
    let empty = table([]);
    let tables = [("emqx_authn_mnesia", &empty[..]), ("emqx_acl", &empty[..])];
    for config in ["", "authorization.no_match = deny", disabled.as_str()] {
        let report = dry_run(config, &tables);
        assert!(!report.contains("anonymous: true"), "{report}");
        assert!(stops(&report).contains("--allow-anonymous"), "{report}");
        let report = dry_run_with(&["--allow-anonymous"], config, &tables);
        assert!(report.contains("anonymous: true"), "{report}");
    }
}

#[test]
fn without_authorization_settings_topics_without_a_rule_are_denied() {
    let (authentication, _) = CONFIG.split_once("authorization {").unwrap();
    let (broker, report) = import(authentication, &[]);
    let mut pump = connect_pump(&broker);
    assert_eq!(["plant/a", "other"].map(|topic| pump.subscribe(topic, 1)), [1, 0x87]);
    assert!(report.contains("authorization settings: "), "{report}");
}

#[test]
fn rules_outside_the_export_leave_topics_open_only_on_request() {
    let (authentication, _) = CONFIG.split_once("authorization {").unwrap();
    for (settings, can_open) in [
        ("", true),
        ("no_match = allow", true),
        ("sources = []", true),
        ("no_match = deny", false),
        ("no_match = allow, sources = [{type = http}]", false),
        ("no_match = allow, sources = [{type = file, path = acl}]", false),
    ] {
        let folder = TempDir::new().unwrap();
        let (config, empty) = (format!("{authentication}authorization {{{settings}}}"), table([]));
        let files = [("../cluster.hocon", config.as_bytes()), ("emqx_acl", &empty[..])];
        let archive = export(folder.path(), &files);
        for allow_all_topics in [false, true] {
            let unexported = Unexported { allow_anonymous: false, allow_all_topics };
            let import = emqx::read(&archive, 0, unexported).unwrap();
            let pump = import.credentials.iter().find(|it| it.username.as_deref() == Some("pump"));
            let is_closed = !(can_open && allow_all_topics);
            assert_eq!(pump.unwrap().rules, is_closed.then(Vec::new), "{settings}");
            assert_eq!(import.stops.concat().contains("only the topics"), is_closed, "{settings}");
        }
    }
}

/// Returns the report for an export without users and rules.
fn report_for_listeners(listeners: &str) -> String {
    let empty = table([]);
    let tables = [("emqx_authn_mnesia", &empty[..]), ("emqx_acl", &empty[..])];
    let flags = ["--allow-anonymous", "--allow-all-topics"];
    dry_run_with(&flags, &format!("listeners {{\n{listeners}\n}}"), &tables)
}

#[test]
fn listeners_stay_disabled_and_keep_requiring_certificates() {
    let config = "listeners {
         tcp {default = marked_for_deletion, other {bind = 1884}}
         ws {default {enabled = false}}
         ssl {default {ssl_options {verify = verify_peer, fail_if_no_peer_cert = true}}}
    }";
    let report = dry_run(config, &[]);
    assert!(
        stops(&report).contains("pem.cert_file") && !report.contains("ssl.enabled: true"),
        "{report}"
    );

    let authority = Authority::new();
    let files = [("cert", "server.pem"), ("key", "server_key.pem"), ("cacert", "ca.pem")];
    let lines = files.map(|(key, name)| {
        format!("listeners.ssl.default.ssl_options.{key}file = {:?}\n", authority.path(name))
    });
    let report = dry_run(&(lines.concat() + config), &[]);
    for setting in
        ["tcp.enabled: false", "ws.enabled: false", "ssl.enabled: true", "client_auth: required"]
    {
        assert!(report.contains(setting), "{setting} is missing in: {report}");
    }
}

#[test]
fn restrictions_of_listeners_are_listed_and_keep_anonymous_clients_out() {
    let report =
        report_for_listeners(r#"tcp {default {access_rules = ["allow all"], mountpoint = ""}}"#);
    assert!(report.contains("allow-anonymous: true"), "{report}");
    let report =
        report_for_listeners(r#"tcp {default {access_rules = ["deny all"], mountpoint = "$a/"}}"#);
    for part in ["allow-anonymous: false", "default.access_rules", "default.mountpoint"] {
        assert!(report.contains(part), "{part} is missing in: {report}");
    }
}

const MESSAGE_RULES: &str = r##"
auto_subscribe {topics = [{topic = "to/${clientid}/#", qos = 1, rh = 0, rap = 0, nl = 0}]}
delayed {enable = false}
streams {enable = true}
rewrite = [
  {action = publish, source_topic = "old/#", re = ".", dest_topic = shadowed},
  {action = all, source_topic = "old/+", re = "^old/(\\d+)$", dest_topic = "in/$1"},
  {action = all, source_topic = x, re = "(?!a)", dest_topic = y}
]
connectors {http {hook {url = "http://127.0.0.1:PORT", headers {Connection = keep-alive}}}}
actions {http {hook {connector = hook, parameters {path = "/${clientid}", method = put}}}}
rule_engine {
  rules {
    hot {
      sql = "SELECT payload.t AS t, clientid FROM \"in/+\" WHERE t > 30"
      actions = [
        {function = republish, args {topic = "to/${clientid}/hot", qos = 1, payload = "t=${t}"}},
        "kafka:archive"
      ]
    }
    copy {
      sql = "SELECT * FROM \"raw\""
      actions = [{function = republish, args {topic = "to/r/${topic}"}}]
    }
    presence {
      sql = "SELECT * FROM \"$events/client_connected\", \"$events/client/disconnected\""
      actions = ["http:hook"]
    }
    upper {
      sql = "SELECT upper(topic) AS t FROM \"in/+\""
      actions = [{function = republish, args {topic = "${t}"}}]
    }
  }
}
"##;

#[test]
fn message_rules_and_simple_actions_are_imported_and_others_are_named() {
    let hook = HttpService::start(|_| (200, String::new()));
    let (authentication, _) = CONFIG.split_once("authorization {").unwrap();
    let rules = MESSAGE_RULES.replace("PORT", &hook.port().to_string());
    let (broker, report) = import(&format!("{authentication}{rules}"), &[]);
    for part in [
        "message rules: 3\n  integrations: 3",
        "mqtt.delayed-publish.max-bytes: 0",
        "not imported: re: look-around",
        "rule hot-2: not imported: the action kafka:archive",
        "rule upper: not imported: `upper",
        "streams: EMQX exports neither",
    ] {
        assert!(report.contains(part), "{part} is missing in: {report}");
    }
    let mut root = Client::connect(&broker, &Connect::v5("r").user("root").password("s3cret"));
    root.publish("old/1", r#"{"t":30}"#, 1);
    root.publish("old/1", r#"{"t":31.5}"#, 1);
    let hot = root.recv_and_ack();
    assert_eq!([hot.topic(), hot.payload()], ["to/r/hot", "t=31.5"]);
    root.publish("raw", [0xFF, 0], 1);
    let copy = root.recv_and_ack();
    assert_eq!((copy.topic().as_str(), copy.qos, copy.payload), ("to/r/raw", 1, vec![0xFF, 0]));
    root.disconnect();
    broker.eventually("the webhook has both events", |_| hook.requests().len() == 2);
    for (request, event) in hook.requests().iter().zip(["connected", "disconnected"]) {
        let body: serde_json::Value = request.body.parse().unwrap();
        assert!(request.line.starts_with("PUT /r "), "{}", request.line);
        assert!(body["event"] == format!("client.{event}") && body["username"] == "root", "{body}");
        assert!(body[format!("{event}_at")].is_u64(), "{body}");
    }
}

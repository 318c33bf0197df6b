//! `sluice health`, and those checks of the Dockerfile, Compose files and Grafana dashboard that
//! run without Docker. The tests in `tests/containers` start the containers.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output};

use serde_yaml_ng::Value;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::support::{Broker, Connect, Transport};

use crate::client_origin::{connack, log_in_from, upgrade};
use crate::listeners::Listeners;

fn repository() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    let text = std::fs::read_to_string(repository().join(path));
    text.unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn sluice(arguments: &[&str], environment: &BTreeMap<String, String>) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    command.env_clear().envs(environment).args(arguments).current_dir("/");
    let Output { status, stdout, stderr } = command.output().unwrap();
    let text = [stdout, stderr].concat();
    (status.code().unwrap(), String::from_utf8(text).unwrap())
}

/// `sluice health` exits with 0 while the node is running, and with 1 and a reason otherwise.
#[test]
fn the_health_command_checks_the_local_node() {
    let mut broker = Broker::start();
    let address = broker.http_address();
    let variables = [
        ("HTTP_BIND_ADDRESS".to_owned(), "0.0.0.0".to_owned()),
        ("HTTP_BIND_PORT".to_owned(), address.port().to_string()),
    ];
    let environment = BTreeMap::from(variables);
    let (code, text) = sluice(&["health"], &environment);
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("\"status\":\"UP\""), "{text}");
    broker.stop();
    let (code, text) = sluice(&["health"], &environment);
    assert_eq!(code, 1, "{text}");
    assert!(text.starts_with(&format!("sluice: no response from {address}")), "{text}");
}

/// Expands a leading `${NAME:-default}` as Compose does when NAME is unset.
fn resolved(value: &Value) -> String {
    let text = value.as_str().expect("the value is a string");
    match text.strip_prefix("${").and_then(|rest| rest.split_once(":-")) {
        Some((_, default_and_rest)) => default_and_rest.replacen('}', "", 1),
        None => text.to_owned(),
    }
}

#[test]
#[cfg_attr(not(feature = "cluster"), ignore = "needs the feature cluster")]
fn the_settings_of_the_compose_files_are_valid() {
    for path in ["docker-compose.yml", "config/compose/single-node.yml"] {
        let file: Value = serde_yaml_ng::from_str(&read(path)).unwrap();
        let environment = file["services"]["sluice"]["environment"].as_mapping().unwrap();
        let variables =
            environment.iter().map(|(name, value)| (name.as_str().unwrap(), resolved(value)));
        // Stands in for the volume that the container has at /data.
        let volume = tempfile::tempdir().unwrap();
        let on_host = |value: String| match value.strip_prefix("/data/") {
            Some(file) => volume.path().join(file).display().to_string(),
            None => value,
        };
        let environment: BTreeMap<String, String> = variables
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (name.to_owned(), on_host(value)))
            .collect();
        let known = read("docs/configuration.md");
        for variable in environment.keys() {
            assert!(known.contains(&format!("`{variable}`")), "{variable} is not documented");
        }
        let (code, text) = sluice(&["check-config"], &environment);
        assert_eq!(code, 0, "{path}: {text}");
        assert!(!text.contains("warning"), "{path}: {text}");
    }
}

/// The variables about access that each shipped way to start Sluice sets.
fn shipped_access_settings() -> [BTreeMap<String, String>; 5] {
    let yaml = |path| serde_yaml_ng::from_str::<Value>(&read(path)).unwrap();
    let variables = |values: &[&Value]| -> BTreeMap<String, String> {
        let entries = values.iter().flat_map(|value| value.as_mapping().unwrap());
        let about_access =
            entries.map(|(name, value)| (name.as_str().unwrap(), value)).filter(|(name, _)| {
                ["SECURITY_MQTT", "ANONYMOUS", "PROXY", "HTTP_", "ORIGIN"]
                    .iter()
                    .any(|part| name.contains(part))
            });
        // Whatever a user sets for Compose, such as PUBLISH_ADDRESS, cannot change these.
        about_access.map(|(name, value)| (name.into(), value.as_str().unwrap().into())).collect()
    };
    let compose = |path| yaml(path)["services"]["sluice"]["environment"].clone();
    let (cluster, readme) = (compose("docker-compose.yml"), read("README.md"));
    let options =
        readme.split(" -e ").skip(1).filter_map(|rest| rest.split(' ').next()?.split_once('='));
    [
        variables(&[&compose("config/compose/single-node.yml")]),
        variables(&[&cluster]),
        variables(&[&cluster, &compose("docker-compose.small.yml")]),
        variables(&[&yaml("config/helm/sluice/values.yaml")["settings"]]),
        options.map(|(name, value)| (name.into(), value.into())).collect(),
    ]
}

#[test]
fn the_shipped_settings_admit_only_clients_with_a_password() {
    for mut settings in shipped_access_settings() {
        // This test takes the place of the balancer.
        let trusted = settings.remove("MQTT_PROXY_TRUSTED_NETWORKS");
        let has_balancer = settings.contains_key("MQTT_PROXY_PROTOCOL_ENABLED");
        assert_eq!(
            trusted.is_some_and(|it| !it.contains([',', '/'])),
            has_balancer,
            "{settings:?}"
        );
        let start =
            settings.iter().fold(operator::setup(), |start, (name, value)| start.env(name, value));
        let listeners = Listeners::start(start.allow_log("login"));
        let credential = serde_json::json!({ "userName": "u", "password": "p" });
        Operator::login(&listeners.broker).credential("u", &credential);
        let code = |header: &str, connect: &Connect| {
            let mut stream = listeners.socket(Transport::Ws);
            if has_balancer {
                stream.write_all(b"PROXY TCP4 127.0.0.1 10.0.0.1 50000 8084\r\n").unwrap();
            }
            assert_eq!(upgrade(&mut stream, header), "101");
            connack(&mut stream, connect)
        };
        for header in ["X-Other: no page", "Origin: https://example.com"] {
            assert_eq!(code(header, &Connect::v5("c")), 0x87, "{settings:?}");
            assert_eq!(code(header, &Connect::v5("c").user("u").password("q")), 0x86);
            assert_eq!(code(header, &Connect::v5("c").user("u").password("p")), 0);
        }
        if has_balancer {
            let log_in = |address, password| log_in_from(&listeners.broker, [address; 2], password);
            assert_eq!([(); 11].map(|()| log_in("192.0.2.1", "wrong"))[9..], [401, 429]);
            assert_eq!(log_in("192.0.2.2", PASSWORD), 200);
        }
    }
    // The nodes trust the balancer, so it must not pass on a header that a client has sent.
    let balancer = read("config/compose/haproxy.cfg");
    let servers = Vec::from_iter(balancer.lines().filter(|line| line.contains("server-template")));
    assert!(servers.len() == 3 && servers.iter().all(|line| line.contains(" send-proxy-v2")));
    assert!(!read("Dockerfile").contains("ANONYMOUS"));
}

/// The build uses the pinned toolchain, and receives all files that Cargo needs.
#[test]
fn the_dockerfile_can_build_the_program() {
    let toolchain = read("rust-toolchain.toml");
    let channel = toolchain.lines().find_map(|line| line.strip_prefix("channel = ")).unwrap();
    let image = format!("FROM rust:{}-", channel.trim_matches('"'));
    assert!(read("Dockerfile").contains(&image), "the Dockerfile uses another toolchain");
    let folder = tempfile::tempdir().unwrap();
    let ignored = read(".dockerignore");
    for path in ignored.lines().filter_map(|line| line.strip_prefix('!')) {
        let mut copy = Command::new("cp");
        copy.args(["-r", "--parents", path]).arg(folder.path()).current_dir(repository());
        assert!(copy.status().unwrap().success(), "cannot copy {path}");
    }
    // `cargo metadata` does not notice missing files. Building a nonexistent binary does: Cargo
    // resolves all targets before it reports the unknown name.
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let arguments = ["build", "--offline", "--bin", "missing"];
    let output = Command::new(cargo).args(arguments).current_dir(folder.path()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("no bin target named `missing`"), "{errors}");
}

/// Functions, labels and other words in the expressions of the dashboard that are not metrics.
const NOT_METRICS: &[&str] = &[
    "sum",
    "rate",
    "max",
    "by",
    "le",
    "instance",
    "histogram_quantile",
    "reason",
    "qos",
    "statsName",
    "totalMsgs",
    "up",
    "job",
    "sluice",
    "1m",
    "min",
];

/// The broker exports every metric that the Grafana dashboard uses.
#[test]
fn the_dashboard_uses_existing_metrics() {
    let page = Broker::start().scrape();
    let text = read("config/compose/grafana/dashboards/sluice.json");
    let dashboard: serde_json::Value = serde_json::from_str(&text).unwrap();
    let mut metrics = 0;
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            let expression = target["expr"].as_str().unwrap();
            let words = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let names = words.filter(|word| word.chars().any(|c| c.is_ascii_alphabetic()));
            for metric in names.filter(|word| !NOT_METRICS.contains(word)) {
                let declared = metric.strip_suffix("_bucket").unwrap_or(metric);
                let line = format!("# TYPE {declared} ");
                assert!(
                    page.contains(&line),
                    "{metric} in the panel {} does not exist",
                    panel["title"]
                );
                metrics += 1;
            }
        }
    }
    assert!(metrics > 20, "{metrics} metrics were found");
}

//! `sluice health`, and those checks of the Dockerfile, Compose files and Grafana dashboard that
//! run without Docker. The tests in `tests/containers` start the containers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Output};

use serde_yaml_ng::Value;
use sluice_harness::support::Broker;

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

/// Expands `${NAME:-default}` as Compose does when NAME is unset.
fn resolved(value: &Value) -> String {
    let text = value.as_str().expect("the value is quoted").to_owned();
    let variable = text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}'));
    match variable.and_then(|rest| rest.split_once(":-")) {
        Some((_, default)) => default.to_owned(),
        None => text,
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

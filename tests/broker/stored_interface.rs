//! The settings, commands, flags, routes, fields and metrics of earlier releases still exist
//! (docs/upgrades.md). `interface.txt` in the folder of a release lists them, as reported by its
//! binary. `support/releases.rs` explains how to record a release.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::text;
use sluice_harness::support::releases::{Recording, release_files};
use sluice_harness::support::{Broker, Client, Connect};

const PROGRAM: &str = env!("CARGO_BIN_EXE_sluice");
/// Routes that the OpenAPI document omits, or whose responses it does not describe.
const UNDESCRIBED_ROUTES: [&str; 7] = [
    "/",
    "/swagger-ui/",
    "/actuator/health",
    "/actuator/info",
    "/api/dropped-messages",
    "/api/license/throughput",
    "/api/timeseries",
];

/// One line for each name that users can depend on.
#[derive(Default)]
struct Interface(BTreeSet<String>);

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn string(value: &Value) -> &str {
    value.as_str().expect("a string")
}

impl Interface {
    fn of(program: &Path) -> Self {
        let mut interface = Self::default();
        interface.add_command(program, &["sluice"]);
        let broker = operator::setup().program(program).env("STORAGE_TYPE", "embedded").start();
        // The list of dropped messages needs a row to show its fields.
        Client::connect(&broker, &Connect::v5("client")).publish("nobody", "", 1);
        broker.await_dropped("No subscribers", 1);
        interface.add_metrics(&broker);
        let operator = Operator::login(&broker);
        for setting in elements(&operator.get("/api/settings").ok()["data"]) {
            let variable = setting["environment"].as_str().unwrap_or("-");
            interface.0.insert(format!("setting {} {variable}", string(&setting["key"])));
        }
        interface.add_routes(&operator.get("/v3/api-docs").ok());
        for path in UNDESCRIBED_ROUTES {
            interface.add_value(format!("route get {path} 200 $"), &operator.get(path).ok());
        }
        interface
    }

    /// Adds a command, and the flags, variables and subcommands in its help.
    fn add_command(&mut self, program: &Path, words: &[&str]) {
        let output = Command::new(program).env_clear().args(&words[1..]).arg("--help").output();
        let help = String::from_utf8(output.unwrap().stdout).unwrap();
        let name = format!("command {}", words.join(" "));
        for line in help.lines().map(str::trim_start) {
            let flags = line.split([' ', ',']).filter(|word| !word.is_empty());
            let flags = flags.take_while(|word| word.starts_with('-') && word.len() > 1);
            let variable =
                line.split_once("[env: ").and_then(|(_, rest)| rest.split(['=', ']']).next());
            // An entry in a list of possible values.
            let value = line.strip_prefix("- ").and_then(|rest| rest.split(':').next());
            self.0.extend(flags.chain(variable).chain(value).map(|word| format!("{name} {word}")));
        }
        let commands = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        for command in commands.map_while(|line| line.split_whitespace().next()) {
            if command != "help" {
                self.add_command(program, &[words, &[command]].concat());
            }
        }
    }

    /// Adds the type of each metric, and the labels of its series other than histogram buckets.
    fn add_metrics(&mut self, broker: &Broker) {
        for line in broker.scrape().lines() {
            if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
                self.0.insert(format!("metric {name_and_type}"));
            } else if let Some((name, rest)) = line.split_once('{')
                && let Some((labels, _)) = rest.rsplit_once('}')
                && !name.starts_with('#')
                && !name.ends_with("_bucket")
            {
                for label in labels.split(',') {
                    let label = match label.split_once('=') {
                        // Each build has other values.
                        Some((key, _)) if name == "sluice_build_info" => key,
                        _ => label,
                    };
                    self.0.insert(format!("metric {name} {label}"));
                }
            }
        }
    }

    fn add_routes(&mut self, document: &Value) {
        for (path, methods) in members(&document["paths"]) {
            for (method, operation) in members(methods) {
                let route = format!("route {method} {path}");
                for parameter in elements(&operation["parameters"]) {
                    let name = format!("{route} parameter {}", string(&parameter["name"]));
                    self.add_schema(document, name, &parameter["schema"]);
                }
                let responses = members(&operation["responses"]);
                let bodies = responses.map(|(status, body)| (status.as_str(), body));
                for (kind, body) in bodies.chain([("request", &operation["requestBody"])]) {
                    // All errors have the same fields.
                    let is_error = kind != "request" && !kind.starts_with('2');
                    let name =
                        if is_error { "error $".into() } else { format!("{route} {kind} $") };
                    for (_, content) in members(&body["content"]) {
                        self.add_schema(document, name.clone(), &content["schema"]);
                    }
                }
                self.0.insert(route);
            }
        }
    }

    /// Adds the path of every field in a JSON schema, and the values of enumerations.
    fn add_schema(&mut self, document: &Value, path: String, schema: &Value) {
        let target = schema["$ref"].as_str().and_then(|link| document.pointer(&link[1..]));
        let parts = ["allOf", "anyOf", "oneOf"].into_iter().flat_map(|key| elements(&schema[key]));
        let contents =
            ["items", "additionalProperties"].into_iter().filter_map(|key| schema.get(key));
        for part in parts.chain(contents).chain(target) {
            self.add_schema(document, path.clone(), part);
        }
        for (name, field) in members(&schema["properties"]) {
            self.add_schema(document, format!("{path}.{name}"), field);
        }
        self.0.extend(elements(&schema["enum"]).map(|value| format!("{path} = {value}")));
        self.0.insert(path);
    }

    /// Adds the path of every field in a JSON value.
    fn add_value(&mut self, path: String, value: &Value) {
        elements(value).for_each(|element| self.add_value(path.clone(), element));
        members(value).for_each(|(name, field)| self.add_value(format!("{path}.{name}"), field));
        self.0.insert(path);
    }
}

#[test]
#[cfg_attr(not(feature = "cluster"), ignore = "needs the feature cluster")]
fn the_names_of_every_release_still_exist() {
    if let Some(Recording { program, folder }) = Recording::requested() {
        let lines: String = Interface::of(&program).0.into_iter().map(|line| line + "\n").collect();
        fs::write(folder.join("interface.txt"), lines).unwrap();
    }
    let current = Interface::of(Path::new(PROGRAM)).0;
    for file in release_files("interface.txt") {
        let recorded = fs::read_to_string(&file).unwrap();
        let missing: Vec<&str> = recorded.lines().filter(|line| !current.contains(*line)).collect();
        assert!(missing.is_empty(), "missing since {}:\n{}", file.display(), missing.join("\n"));
    }
}

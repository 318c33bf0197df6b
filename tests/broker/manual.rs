//! The commands, flags and routes that the manual shows exist. The pages of settings and metrics
//! need no such check, because they are generated.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::sluice;

/// The payload of a `$SYS` topic.
const NOT_A_COMMAND: &str = "sluice version …";
const METHODS: [&str; 4] = ["GET", "POST", "PUT", "DELETE"];

/// The lines of the manual's code blocks, and its inline code.
fn snippets() -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = fs::read_dir(root.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let pages = files.filter(|path| path.extension().is_some_and(|it| it == "md"));
    let mut snippets = Vec::new();
    for page in pages.chain([root.join("README.md")]) {
        for (index, part) in fs::read_to_string(page).unwrap().split("```").enumerate() {
            if index.is_multiple_of(2) {
                snippets.extend(part.split('`').skip(1).step_by(2).map(str::to_owned));
            } else {
                snippets.extend(part.replace("\\\n", " ").lines().map(str::to_owned));
            }
        }
    }
    snippets
}

/// The arguments of `sluice` that are not in quotes, or `None` if the snippet is no such command.
fn arguments(snippet: &str) -> Option<Vec<String>> {
    let unquoted: String = snippet.split(['\'', '"']).step_by(2).collect();
    let words = unquoted.split_whitespace();
    let mut words = words.skip_while(|word| ["$", "sudo"].contains(word) || word.contains('='));
    if words.next() != Some("sluice") || snippet == NOT_A_COMMAND {
        return None;
    }
    let words = words.take_while(|word| !["|", "#", "&&", "<", ">"].contains(word));
    Some(words.map(str::to_owned).collect())
}

/// What `--help` lists for a command.
struct Help {
    flags: BTreeSet<String>,
    commands: BTreeMap<String, Help>,
}

impl Help {
    fn of(command: &[&str]) -> Self {
        let output = Command::new(sluice()).env_clear().args(command).arg("--help").output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        let flags = text.lines().flat_map(|line| {
            let words = line.split([' ', ',']).filter(|word| !word.is_empty());
            words.take_while(|word| word.starts_with('-'))
        });
        let lines = text.lines().skip_while(|line| *line != "Commands:").skip(1);
        let names = lines.map_while(|line| line.split_whitespace().next());
        let commands = names
            .filter(|name| *name != "help")
            .map(|name| (name.to_owned(), Self::of(&[command, &[name]].concat())));
        Self { flags: flags.map(str::to_owned).collect(), commands: commands.collect() }
    }

    fn accepts(&self, arguments: &[String]) -> bool {
        let mut may_be_value = false;
        for (index, word) in arguments.iter().enumerate() {
            if let Some(command) = self.commands.get(word) {
                return command.accepts(&arguments[index + 1..]);
            }
            let is_flag = word.starts_with('-') && word != "-";
            let is_known = if is_flag {
                self.flags.contains(word.split('=').next().unwrap())
            } else {
                may_be_value || self.commands.is_empty()
            };
            if !is_known {
                return false;
            }
            may_be_value = is_flag;
        }
        true
    }
}

#[test]
#[cfg_attr(not(feature = "cluster"), ignore = "needs the feature cluster")]
fn the_commands_and_flags_in_the_manual_exist() {
    let help = Help::of(&[]);
    for wrong in ["sluice ctl gone", "$ sluice ctl status --gone"] {
        assert!(!help.accepts(&arguments(wrong).unwrap()), "{wrong}");
    }
    let mut commands = Vec::from_iter(snippets().iter().filter_map(|it| arguments(it)));
    assert!(!commands.is_empty());
    commands.retain(|command| !help.accepts(command));
    assert!(commands.is_empty(), "not in the help: {commands:?}");
}

/// The paths of the REST API in a snippet, each with its method if that precedes it.
fn routes(snippet: &str) -> Vec<(Option<String>, String)> {
    let (mut routes, mut method) = (Vec::new(), None);
    for word in snippet.split_whitespace() {
        let url = word.split_once(":8083").map_or(word, |(_, rest)| rest);
        let path = url.split(['?', '\'', '"']).next().unwrap();
        if path.starts_with("/api/") && !path.contains('$') {
            routes.push((method, path.to_owned()));
        }
        method = METHODS.contains(&word).then(|| word.to_lowercase());
    }
    routes
}

fn fits(template: &str, path: &str) -> bool {
    let mut levels = template.split('/').zip(path.split('/'));
    template.split('/').count() == path.split('/').count()
        && levels.all(|(expected, level)| expected == level || expected.starts_with('{'))
}

#[test]
fn the_routes_in_the_manual_exist() {
    let broker = operator::setup().start();
    let document = Operator::anonymous(&broker).get("/v3/api-docs").ok();
    let known = document["paths"].as_object().unwrap();
    let mut shown = Vec::from_iter(snippets().iter().flat_map(|it| routes(it)));
    assert!(!shown.is_empty());
    shown.retain(|(method, path)| {
        !known.iter().any(|(template, operations)| {
            fits(template, path) && method.as_deref().is_none_or(|it| operations.get(it).is_some())
        })
    });
    assert!(shown.is_empty(), "not in the OpenAPI document: {shown:?}");
}

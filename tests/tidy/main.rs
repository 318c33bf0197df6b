//! Rules for code and documents that a reviewer would otherwise have to check. Each rule is a
//! function that takes the contents of files and returns errors, so that unit tests can check the
//! rule itself. Most errors have the form `path:line: what is wrong, and what to do`.

#![allow(clippy::unwrap_used, reason = "in a test, unwrap is an assertion")]

mod documents;
mod imports;
mod links;
mod modules;
mod mutations;
mod source;
mod text;

use source::{Source, rust_files, tracked_files};

/// The folders with Rust code.
const CODE: [&str; 4] = ["src", "crates", "tests", "benches"];

/// Reports all errors at once.
#[track_caller]
fn assert_none(errors: Vec<String>) {
    assert!(errors.is_empty(), "{} errors:\n{}", errors.len(), errors.join("\n"));
}

fn check_all(files: &[Source], rule: fn(&Source) -> Vec<String>) -> Vec<String> {
    files.iter().flat_map(rule).collect()
}

#[test]
fn modules_have_a_description() {
    assert_none(check_all(&rust_files(&CODE), modules::module_docs));
}

#[test]
fn every_file_is_part_of_the_program() {
    assert_none(modules::unreachable(&rust_files(&CODE)));
}

#[test]
fn modules_have_only_the_listed_import_cycles() {
    let files = rust_files(&["src", "crates"]);
    let roots = files.iter().filter_map(|file| file.path.strip_suffix("/lib.rs"));
    let found: Vec<_> = roots.flat_map(|root| imports::cycles(&files, root)).collect();
    let list = source::read("tests/tidy/import_cycles.txt").unwrap();
    let listed: Vec<_> =
        list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let new = found.iter().filter(|cycle| !listed.contains(&cycle.as_str()));
    let gone = listed.iter().filter(|line| !found.iter().any(|cycle| cycle == *line));
    let new = new.map(|cycle| format!("{cycle}: these modules import each other"));
    let gone = gone.map(|line| format!("{line}: remove this line from import_cycles.txt"));
    assert_none(new.chain(gone).collect());
}

/// Checks INV-8 where the compiler cannot enforce it.
#[test]
fn pure_modules_use_neither_tokio_nor_a_clock() {
    let pure = [
        "crates/core/delivery/src/credit.rs",
        "crates/core/delivery/src/packet_ids.rs",
        "crates/core/delivery/src/watermark.rs",
    ];
    let mut files = rust_files(&CODE);
    files.retain(|file| pure.contains(&file.path.as_str()));
    assert_eq!(files.len(), pure.len());
    files.extend(rust_files(&["crates/core/topic-index"]));
    for word in ["tokio", "clock", "Instant", "SystemTime"] {
        let uses = |file: &Source| Some(file.error(file.code.find(word)?, word));
        assert_none(files.iter().filter_map(uses).collect());
    }
}

#[test]
fn no_code_uses_forbidden_constructs() {
    assert_none(check_all(&rust_files(&CODE), text::forbidden));
}

#[test]
fn no_commented_out_code() {
    assert_none(check_all(&rust_files(&CODE), text::commented_out_code));
}

#[test]
fn no_file_contains_local_paths_or_registries() {
    assert_none(
        tracked_files()
            .iter()
            .flat_map(|(path, text)| text::machine_specific(path, text))
            .collect(),
    );
}

#[test]
fn the_steps_of_a_publish_name_real_functions() {
    let text = source::read("crates/core/routing/src/lib.rs").unwrap();
    assert_none(documents::packet_steps("publish", 12, &text, &rust_files(&CODE)));
}

#[test]
fn the_steps_of_a_connect_name_real_functions() {
    let text = source::read("crates/core/session/src/lib.rs").unwrap();
    assert_none(documents::packet_steps("connect", 10, &text, &rust_files(&CODE)));
}

#[test]
fn the_steps_in_a_cluster_name_real_functions() {
    let text = source::read("crates/cluster/README.md").unwrap().replace('\n', "\n//!");
    assert_none(documents::packet_steps("connect", 9, &text, &rust_files(&CODE)));
    assert_none(documents::packet_steps("publish", 10, &text, &rust_files(&CODE)));
}

#[test]
fn every_requirement_has_a_test() {
    let text = source::read("docs/requirements.md").unwrap();
    assert_none(documents::requirements(&text, &rust_files(&CODE)));
}

#[test]
fn flow_control_is_tested_on_both_storage_engines() {
    let text = source::read("docs/requirements.md").unwrap();
    let on_cluster = source::read("tests/broker/on_cluster.txt").unwrap();
    assert_none(documents::both_engines(&text, &on_cluster));
    assert_none(documents::repeated_tests(&on_cluster, &rust_files(&["tests"])));
}

#[test]
fn every_cited_design_decision_exists() {
    assert_none(documents::decisions(&tracked_files()));
}

#[test]
fn links_between_documents_resolve() {
    assert_none(links::relative_links(&tracked_files()));
}

#[test]
fn every_mutation_patch_applies() {
    let list = source::read("docs/mutations.md").unwrap();
    let to_source = |(path, text): (String, String)| {
        let name = path.strip_prefix("tests/mutations/")?.strip_suffix(".patch")?.to_owned();
        Some((name, text))
    };
    let patches: Vec<_> = tracked_files().into_iter().filter_map(to_source).collect();
    assert_none(mutations::check(&list, &patches, &rust_files(&CODE)));
}

/// A query must filter by the label `statsName`. The series `totalMsgs` includes the other series,
/// so a sum over all of them would count every message twice.
#[test]
fn dashboard_queries_select_a_stats_name() {
    let metrics = source::read("docs/metrics.md").unwrap();
    let dashboard = source::read("config/compose/grafana/dashboards/sluice.json").unwrap();
    let with_label = metrics.lines().filter(|line| line.contains("statsName |"));
    let names: Vec<_> = with_label.filter_map(|line| line.split('`').nth(1)).collect();
    assert!(!names.is_empty(), "no metric has the label statsName");
    let queries = dashboard.lines().filter(|line| names.iter().any(|name| line.contains(name)));
    assert_none(queries.filter(|line| !line.contains("statsName")).map(str::to_owned).collect());
}

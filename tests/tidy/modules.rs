//! Rules for modules: they have a description, and are part of the program.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{Source, is_identifier_char, words};

/// Every `lib.rs` and `mod.rs` must begin with `//!`.
pub(crate) fn module_docs(file: &Source) -> Vec<String> {
    let needs_description = file.path.ends_with("/mod.rs") || file.path.ends_with("/lib.rs");
    if needs_description && !file.text.starts_with("//!") {
        let message = "`lib.rs` and `mod.rs` must begin with a description (`//!`)";
        return vec![file.error(0, message)];
    }
    Vec::new()
}

/// Files that are not part of the program, because no `mod` declares them.
pub(crate) fn unreachable(files: &[Source]) -> Vec<String> {
    let by_path: BTreeMap<&str, &Source> = files.iter().map(|f| (f.path.as_str(), f)).collect();
    let mut reached = BTreeSet::new();
    let mut open: Vec<String> =
        files.iter().filter(|file| is_root(&file.path)).map(|file| file.path.clone()).collect();
    while let Some(path) = open.pop() {
        let Some(file) = by_path.get(path.as_str()) else { continue };
        if reached.insert(path) {
            open.extend(children(file, &by_path));
        }
    }
    let is_unreachable = |file: &&Source| !reached.contains(&file.path);
    let error = |file: &Source| format!("{}: no `mod` declares this file", file.path);
    files.iter().filter(is_unreachable).map(error).collect()
}

/// Whether a file is the crate root of a library, program, test, benchmark or build script.
fn is_root(path: &str) -> bool {
    let inner = path.strip_prefix("tests/").or_else(|| path.strip_prefix("benches/"));
    match (inner, path) {
        (_, "src/lib.rs" | "src/main.rs" | "tests/harness/src/lib.rs") => true,
        (None, _) if path.starts_with("crates/") => {
            let is_build_script = path.ends_with("/build.rs") && !path.contains("/src/");
            is_build_script || path.ends_with("/src/lib.rs") || path.contains("/examples/")
        }
        (Some(inner), _) => !inner.contains('/') || inner.ends_with("/main.rs"),
        (None, _) => false,
    }
}

fn children(file: &Source, by_path: &BTreeMap<&str, &Source>) -> Vec<String> {
    let mut found = Vec::new();
    let (folder, name) = file.path.rsplit_once('/').unwrap_or(("", &file.path));
    let module_folder = match name {
        "mod.rs" | "lib.rs" | "main.rs" => folder.to_owned(),
        _ if is_root(&file.path) => folder.to_owned(),
        _ => file.path.trim_end_matches(".rs").to_owned(),
    };
    for offset in words(&file.code, "mod") {
        let rest = file.code[offset + 3..].trim_start();
        let module: String = rest.chars().take_while(|c| is_identifier_char(*c)).collect();
        if module.is_empty() || !rest[module.len()..].trim_start().starts_with(';') {
            continue;
        }
        let paths =
            [format!("{module_folder}/{module}.rs"), format!("{module_folder}/{module}/mod.rs")];
        found.extend(paths.into_iter().filter(|path| by_path.contains_key(path.as_str())));
    }
    found
}

#[test]
fn an_unreachable_file_is_found() {
    let files = [
        Source::new("src/lib.rs", "//! Map.\nmod a;\n// mod b;\n"),
        Source::new("src/a/mod.rs", "//! A.\npub(crate) mod inner;\n"),
        Source::new("src/a/inner.rs", "mod deep;\nmod here { fn f() {} }\n"),
        Source::new("src/a/inner/deep.rs", ""),
        Source::new("src/b.rs", ""),
        Source::new("tests/broker/main.rs", "mod c;"),
        Source::new("tests/broker/c.rs", ""),
        Source::new("tests/broker/lost.rs", ""),
    ];
    let unreachable_files = unreachable(&files);
    let expected =
        ["src/b.rs", "tests/broker/lost.rs"].map(|p| format!("{p}: no `mod` declares this file"));
    assert_eq!(unreachable_files, expected);
}

#[test]
fn a_module_without_a_description_is_found() {
    for (path, text) in [("src/a/mod.rs", "mod b;\n"), ("crates/a/src/lib.rs", "// no\n")] {
        assert_eq!(module_docs(&Source::new(path, text)).len(), 1);
    }
    assert!(module_docs(&Source::new("src/a/b.rs", "")).is_empty());
}

//! Rules for modules: they have a description, are part of the program, and have no import cycles.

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

/// Whether a file is the crate root of a library, program, test or benchmark.
fn is_root(path: &str) -> bool {
    let inner = path.strip_prefix("tests/").or_else(|| path.strip_prefix("benches/"));
    match (inner, path) {
        (_, "src/lib.rs" | "src/main.rs") => true,
        (None, _) if path.starts_with("crates/") => path.ends_with("/src/lib.rs"),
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
        let mut paths = vec![
            format!("{module_folder}/{module}.rs"),
            format!("{module_folder}/{module}/mod.rs"),
        ];
        if let Some(attribute_path) = path_attribute(&file.text[..offset]) {
            paths = vec![format!("{folder}/{attribute_path}")];
        }
        found.extend(paths.into_iter().filter(|path| by_path.contains_key(path.as_str())));
    }
    found
}

/// The file in a `#[path = "..."]` on the previous line.
fn path_attribute(before: &str) -> Option<&str> {
    let line = before.trim_end_matches(|c| c != '\n').trim_end().lines().next_back()?;
    line.trim().strip_prefix("#[path = \"")?.strip_suffix("\"]")
}

/// Modules of one folder that import each other in a cycle, and the modules that depend on them.
/// Imports in tests do not count.
pub(crate) fn import_cycles(files: &[Source], folder: &str) -> Vec<String> {
    let mut imports: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let absolute = match folder.split_once("src/") {
        Some((_, module)) => format!("crate::{}::", module.replace('/', "::")),
        None => "crate::".to_owned(),
    };
    for file in files {
        let inner = file.path.strip_prefix(folder).and_then(|path| path.strip_prefix('/'));
        let Some(inner) = inner.filter(|inner| *inner != "mod.rs" && !inner.contains("test"))
        else {
            continue;
        };
        let (module, rest) = inner.split_once(['/', '.']).unwrap_or((inner, ""));
        let code = file.code.split("#[cfg(test)]").next().unwrap_or("");
        let is_sibling = rest == "rs" || rest == "mod.rs";
        for start in
            [Some("super::").filter(|_| is_sibling), Some(absolute.as_str())].into_iter().flatten()
        {
            let names = code
                .match_indices(start)
                .flat_map(|(offset, _)| names(&code[offset + start.len()..]));
            imports.entry(module).or_default().extend(names.filter(|name| *name != module));
        }
    }
    let modules: BTreeSet<&str> = imports.keys().copied().collect();
    imports.values_mut().for_each(|names| names.retain(|name| modules.contains(name)));
    // Removes modules without imports until only cycles are left.
    while let Some(module) = imports.iter().find(|(_, names)| names.is_empty()).map(|(m, _)| *m) {
        imports.remove(module);
        for names in imports.values_mut() {
            names.remove(module);
        }
    }
    let error =
        |(module, names)| format!("{folder}: `{module}` is in or imports a cycle: {names:?}");
    imports.iter().map(error).collect()
}

/// The first segment of an import path, or of each path in a group such as `{a, b::c}`.
fn names(path: &str) -> Vec<&str> {
    let name_len = |path: &'_ str| path.find(|c| !is_identifier_char(c)).unwrap_or(path.len());
    let Some(group) = path.strip_prefix('{') else { return vec![&path[..name_len(path)]] };
    let (mut found, mut depth, mut from) = (Vec::new(), 0, 0);
    for (offset, character) in group.char_indices() {
        match character {
            ',' | '}' if depth == 0 => {
                let path = group[from..offset].trim_start();
                found.push(&path[..name_len(path)]);
                from = offset + 1;
                if character == '}' {
                    break;
                }
            }
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
    }
    found
}

#[test]
fn an_import_cycle_is_found() {
    let cycles = |low: &str| {
        let files = [
            Source::new("src/a/mod.rs", "mod top;\nmod low;\nmod free;\n"),
            Source::new("src/a/top/mod.rs", "use super::{free, low::{X, Y}};\n"),
            Source::new("src/a/low.rs", low),
            Source::new("src/a/free.rs", "#[cfg(test)]\nmod tests { use crate::a::top; }\n"),
        ];
        import_cycles(&files, "src/a").len()
    };
    assert_eq!(cycles("use super::free::Z;\n"), 0);
    assert_eq!(cycles("// super::top\nuse crate::a::top::Z;\n"), 2);
}

#[test]
fn an_unreachable_file_is_found() {
    let files = [
        Source::new("src/lib.rs", "//! Map.\nmod a;\n// mod b;\n"),
        Source::new("src/a/mod.rs", "//! A.\npub(crate) mod inner;\n#[path = \"t.rs\"]\nmod x;\n"),
        Source::new("src/a/inner.rs", "mod deep;\nmod here { fn f() {} }\n"),
        Source::new("src/a/inner/deep.rs", ""),
        Source::new("src/a/t.rs", ""),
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

//! Finds import cycles within a crate.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{Source, is_identifier_char, words};

/// The segments of a path, such as `["a", "b"]` for `a::b`.
type Path<'a> = Vec<&'a str>;

/// The code of each module of a crate, without its tests.
type Modules<'a> = BTreeMap<Path<'a>, &'a str>;

/// Files and folders that import each other in a cycle, in the crate whose code is in `root`.
///
/// A folder imports whatever its files import. A name that another module re-exports counts as an
/// import of the module that defines it. Imports between a module and its parents do not count, and
/// neither do those of tests.
pub(crate) fn cycles(files: &[Source], root: &str) -> Vec<String> {
    let modules: Modules = files.iter().filter_map(|file| module(file, root)).collect();
    assert!(!modules.is_empty(), "no code in {root}");
    // For each pair of siblings, one import that leads from the first to the second.
    let mut edges = BTreeMap::new();
    for (from, code) in &modules {
        let starts = words(code, "crate").chain(words(code, "super"));
        for start in starts.filter(|start| !code[..*start].ends_with("::")) {
            for path in expand(&code[start..]) {
                let to = resolve(&modules, from, &path);
                if let Some(fork) = from.iter().zip(&to).position(|(a, b)| a != b) {
                    let example = format!("{} uses {}", from.join("/"), path.join("::"));
                    edges.insert((from[..=fork].join("/"), to[..=fork].join("/")), example);
                }
            }
        }
    }
    edges
        .iter()
        .filter(|((from, to), _)| reaches(&edges, to, from))
        .map(|((from, to), example)| format!("{root}: {from} -> {to} is in a cycle ({example})"))
        .collect()
}

fn module<'a>(file: &'a Source, root: &str) -> Option<(Path<'a>, &'a str)> {
    let inner = file.path.strip_prefix(root)?.strip_prefix('/')?.strip_suffix(".rs")?;
    if inner.split(['/', '_']).any(|word| word.starts_with("test")) {
        return None;
    }
    let path = inner.split('/').filter(|name| !["lib", "mod"].contains(name)).collect();
    Some((path, file.code.split("mod tests {").next()?))
}

/// The paths at the start of `code`: `a::b` and `a::c::d` for `a::{b, c::d}`.
fn expand(code: &str) -> Vec<Path<'_>> {
    let code = code.trim_start();
    if code.starts_with('{') {
        let (mut paths, mut depth) = (Vec::new(), 0);
        for (offset, character) in code.char_indices() {
            depth += i32::from(character == '{') - i32::from(character == '}');
            match (depth, character) {
                (0, _) => break,
                (1, '{' | ',') => paths.extend(expand(&code[offset + 1..])),
                _ => {}
            }
        }
        return paths;
    }
    let (name, rest) = code.split_at(code.find(|c| !is_identifier_char(c)).unwrap_or(code.len()));
    let mut paths = rest.strip_prefix("::").map_or_else(|| vec![Vec::new()], expand);
    paths.iter_mut().for_each(|path| path.insert(0, name));
    paths
}

/// The module that defines what `path` names in the module `from`.
fn resolve<'a>(modules: &Modules<'a>, from: &[&'a str], path: &[&'a str]) -> Path<'a> {
    let mut module = from.to_vec();
    for (index, name) in path.iter().enumerate() {
        match *name {
            "crate" => module.clear(),
            "super" => drop(module.pop()),
            "self" => {}
            _ if modules.contains_key(&[&module[..], &[name]].concat()) => module.push(name),
            // Another crate, or the end of a group.
            _ if index == 0 || name.is_empty() => break,
            _ => {
                let code = modules.get(&module).copied().unwrap_or_default();
                let mut imports = words(code, "use").flat_map(|start| expand(&code[start + 3..]));
                return match imports.find(|import| import.last() == Some(name)) {
                    Some(import) => resolve(modules, &module, &import),
                    None => module,
                };
            }
        }
    }
    module
}

fn reaches(edges: &BTreeMap<(String, String), String>, start: &str, goal: &str) -> bool {
    let (mut seen, mut open) = (BTreeSet::new(), vec![start]);
    while let Some(node) = open.pop() {
        if seen.insert(node) {
            open.extend(edges.keys().filter(|(from, _)| from == node).map(|(_, to)| to.as_str()));
        }
    }
    seen.contains(goal)
}

#[test]
fn an_import_cycle_is_found() {
    let edges_in_cycles = |low: &str| {
        let files = [
            Source::new("src/lib.rs", "pub use a::top::{Y, Z};\n"),
            Source::new("src/a/mod.rs", "mod top;\nmod low;\nmod free;\n"),
            Source::new("src/a/top/mod.rs", "mod deep;\n"),
            Source::new("src/a/top/deep.rs", "use super::super::{free, low::{W, X},};\n"),
            Source::new("src/a/low.rs", low),
            Source::new("src/a/free.rs", "#[cfg(test)]\nmod tests { use crate::a::top; }\n"),
        ];
        cycles(&files, "src").len()
    };
    assert_eq!(edges_in_cycles("// super::top\nuse super::free::Z;\n"), 0);
    for cyclic in ["use crate::a::top::Z;", "use crate::Z;", "fn f() { super::top::deep::g() }"] {
        assert_eq!(edges_in_cycles(cyclic), 2, "{cyclic}");
    }
}

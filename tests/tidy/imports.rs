//! Finds import cycles within a crate.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{Source, is_identifier_char, words};

/// The segments of a path, such as `["a", "b"]` for `a::b`.
type Path<'a> = Vec<&'a str>;

/// The code of each module of a crate, without its tests.
type Modules<'a> = BTreeMap<Path<'a>, &'a str>;

/// Each module or folder, and one that it imports. Both are in the same folder.
type Edges = BTreeSet<(String, String)>;

/// The groups of files and folders that import each other, in the crate whose code is in `root`.
/// Each has the form `folder: member member`.
///
/// A folder imports whatever its files import. Its `mod.rs`, or the crate's `lib.rs`, is the member
/// `mod`. A name that another module re-exports counts as an import of the module that defines it.
/// Re-exports themselves do not count, and neither do the imports of tests.
pub(crate) fn cycles(files: &[Source], root: &str) -> BTreeSet<String> {
    let mut modules: Modules = files.iter().filter_map(|file| module(file, root)).collect();
    assert!(!modules.is_empty(), "no code in {root}");
    let all = modules.clone();
    modules.retain(|path, _| !is_only_for_tests(&all, path));
    let mut edges = Edges::new();
    for (from, code) in &modules {
        let children = modules.keys().filter_map(|path| match path.split_last()? {
            (name, parent) if parent == from => Some(*name),
            _ => None,
        });
        let starts = children.chain(["crate", "super", "self"]).flat_map(|word| words(code, word));
        for start in starts.filter(|start| begins_import(code, *start)) {
            // A trailing comma yields a path that ends with an empty name.
            let paths = expand(&code[start..]).into_iter().filter(|path| path.last() != Some(&""));
            for to in paths.map(|path| resolve(&modules, from, &path)) {
                let fork = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
                let folder = [&[root], &from[..fork]].concat().join("/");
                let member = |path: &Path| format!("{folder} {}", path.get(fork).unwrap_or(&"mod"));
                edges.insert((member(from), member(&to)));
            }
        }
    }
    edges.iter().filter_map(|(from, _)| cycle_of(&edges, from)).collect()
}

fn module<'a>(file: &'a Source, root: &str) -> Option<(Path<'a>, &'a str)> {
    let inner = file.path.strip_prefix(root)?.strip_prefix('/')?.strip_suffix(".rs")?;
    let path = inner.split('/').filter(|name| !["lib", "mod"].contains(name)).collect();
    Some((path, file.code.split("mod tests {").next()?))
}

fn is_only_for_tests(modules: &Modules, path: &[&str]) -> bool {
    path.iter().enumerate().any(|(depth, name)| {
        let declaration = format!("#[cfg(test)]\nmod {name};");
        *name == "tests" || modules.get(&path[..depth]).is_some_and(|it| it.contains(&declaration))
    })
}

/// Whether a path of several segments begins at `start`, outside a re-export.
fn begins_import(code: &str, start: usize) -> bool {
    let (before, rest) = code.split_at(start);
    let statement = before.rsplit(';').next().unwrap_or_default();
    let is_re_export = statement.contains("pub use ") || statement.contains(") use ");
    let is_nested = statement.contains("use ") && statement.contains("::{");
    rest.trim_start_matches(is_identifier_char).starts_with("::")
        && !before.ends_with([':', '.'])
        && !before.ends_with("(in ")
        && !is_re_export
        && !is_nested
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
            // Another crate.
            _ if index == 0 => break,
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

fn cycle_of(edges: &Edges, start: &str) -> Option<String> {
    let returns = |node: &&str| reachable(edges, node).contains(start);
    let members = reachable(edges, start).into_iter().filter(returns);
    let (folders, names): (Vec<_>, Vec<_>) = members.filter_map(|it| it.split_once(' ')).unzip();
    (names.len() > 1).then(|| format!("{}: {}", folders[0], names.join(" ")))
}

fn reachable<'a>(edges: &'a Edges, start: &'a str) -> BTreeSet<&'a str> {
    let (mut seen, mut open) = (BTreeSet::new(), vec![start]);
    while let Some(node) = open.pop() {
        if seen.insert(node) {
            open.extend(edges.iter().filter(|(from, _)| from == node).map(|(_, to)| to.as_str()));
        }
    }
    seen
}

#[test]
fn an_import_cycle_is_found() {
    let cycles_with = |low: &str| {
        let files = [
            Source::new("src/lib.rs", "pub use a::top::{Y, Z};\n"),
            Source::new("src/a/mod.rs", "mod top;\nmod low;\nmod free;\nstruct P(top::Y);\n"),
            Source::new("src/a/top/mod.rs", "mod deep;\n"),
            Source::new("src/a/top/deep.rs", "use super::super::{free, low::{W, X},};\n"),
            Source::new("src/a/low.rs", low),
            Source::new("src/a/free.rs", "#[cfg(test)]\nmod tests { use crate::a::top; }\n"),
        ];
        Vec::from_iter(cycles(&files, "src"))
    };
    assert!(cycles_with("// super::top\nuse super::free::Z;\n").is_empty());
    for cyclic in ["use crate::a::top::Z;", "use crate::Z;", "fn f() { super::top::deep::g() }"] {
        assert_eq!(cycles_with(cyclic), ["src/a: low top"], "{cyclic}");
    }
    assert_eq!(cycles_with("use super::P;"), ["src/a: low mod top"]);
}

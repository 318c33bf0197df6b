//! Compiles `.proto` files. They can import each other and Google's well-known types, but nothing
//! from the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;

use prost_reflect::DescriptorPool;
use protox_parse::ParseError;
use sluice_user_files::normalize_text;

use super::reduce::Reducer;
use super::text;

const MAX_FILES: usize = 64;
/// A schema is one table row.
const MAX_BYTES: usize = 256 << 10;
const MAX_NAME_BYTES: usize = 200;
/// Only the pages that the compiler touches consume memory.
const STACK_BYTES: usize = 64 << 20;

/// The text of each file, by its name.
pub type ProtoFiles = BTreeMap<String, String>;

/// Blocks. An error names the file, and if possible the line.
pub(super) fn compile(files: &ProtoFiles) -> Result<DescriptorPool, String> {
    check_sizes(files)?;
    let compile = || {
        let (pool, reducer) = (DescriptorPool::global(), Reducer::default());
        let mut compiler = Compiler { files, pool, reducer, importers: Vec::new() };
        files.keys().try_for_each(|name| compiler.add(name))?;
        Ok(compiler.pool)
    };
    let compiled: Result<_, String> = thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STACK_BYTES);
        let compiler = thread.spawn_scoped(scope, compile).map_err(|error| error.to_string())?;
        compiler.join().unwrap_or_else(|_| Err("the files cannot be compiled".into()))
    });
    compiled.map_err(|error| format!("{error:.500}"))
}

/// Removes the comments and the indentation if the files are too large with them.
pub(super) fn shrink_to_fit(mut files: ProtoFiles) -> ProtoFiles {
    if files.values().map(String::len).sum::<usize>() > MAX_BYTES {
        files.values_mut().for_each(|file| *file = text::shrink(&normalize_text(file)));
    }
    files
}

fn check_sizes(files: &ProtoFiles) -> Result<(), String> {
    let bytes: usize = files.values().map(String::len).sum();
    if !(1..=MAX_FILES).contains(&files.len()) || bytes > MAX_BYTES {
        return Err(format!(
            "expected 1 to {MAX_FILES} files with at most {MAX_BYTES} bytes in all, not \
             counting comments and indentation"
        ));
    }
    if files.keys().any(|name| !(1..=MAX_NAME_BYTES).contains(&name.len())) {
        return Err(format!("the name of a file must have 1 to {MAX_NAME_BYTES} bytes"));
    }
    Ok(())
}

/// Only the debug form has the line. The parser reports an invalid import as an invalid group.
fn describe(error: ParseError) -> String {
    format!("{error:?}")
        .replace("found 'edition'", "editions are not supported; use proto2 or proto3")
        .replace(
            "invalid group name",
            "invalid group name, or import path with ./, ../ or a leading /",
        )
}

struct Compiler<'a> {
    files: &'a ProtoFiles,
    pool: DescriptorPool,
    reducer: Reducer,
    /// The files that wait for their imports.
    importers: Vec<String>,
}

impl Compiler<'_> {
    fn add(&mut self, name: &str) -> Result<(), String> {
        if self.pool.get_file_by_name(name).is_some() {
            return Ok(());
        }
        if self.importers.iter().any(|importer| importer == name) {
            return Err(format!("circular import: {} -> {name}", self.importers.join(" -> ")));
        }
        // Text that was copied from a web page can have non-breaking spaces.
        let text = normalize_text(&self.files[name]).replace('\u{a0}', " ");
        text::check(&text).map_err(|error| format!("{name}: {error}"))?;
        let mut file = protox_parse::parse(name, &text).map_err(describe)?;
        // Projects often contain copies of the well-known types.
        if file.package() == "google.protobuf" {
            return Ok(());
        }
        self.reducer.reduce(&mut file).map_err(|error| format!("{name}: {error}"))?;
        self.importers.push(name.to_owned());
        // Every import counts as public. The library would need exponential time to follow those.
        let mut visible = BTreeSet::new();
        for import in &file.dependency {
            let imported = self.find(import).map_err(|error| format!("{name}: {error}"))?;
            self.add(&imported)?;
            if let Some(added) = self.pool.get_file_by_name(&imported) {
                visible.extend(added.dependencies().map(|file| file.name().to_owned()));
                visible.insert(imported);
            }
        }
        self.importers.pop();
        file.dependency = visible.into_iter().collect();
        (file.public_dependency, file.weak_dependency) = Default::default();
        self.pool.add_file_descriptor_proto(file).map_err(|error| format!("{error:?}"))
    }

    /// A browser uploads a file without its folders, and a command line can have too many.
    fn find(&self, import: &str) -> Result<String, String> {
        if self.files.contains_key(import) || self.pool.get_file_by_name(import).is_some() {
            return Ok(import.to_owned());
        }
        let ends_in =
            |path: &str, end: &str| path.strip_suffix(end).is_some_and(|it| it.ends_with('/'));
        let names = self.files.keys().map(String::as_str);
        let found = names.filter(|name| ends_in(name, import) || ends_in(import, name));
        match found.collect::<Vec<_>>()[..] {
            [only] => Ok(only.to_owned()),
            [] => Err(format!("the import {import:?} is missing; upload all files together")),
            [first, second, ..] => Err(format!("the import {import:?} can be {first} or {second}")),
        }
    }
}

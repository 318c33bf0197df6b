//! Writes the objects of a broker to a folder.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::broker::{Objects, tenant_of_caller};
use super::files::{file_error, yaml_files};
use super::kinds::{KINDS, Kind, insert};
use super::secrets::{self, Reference};
use super::yaml::descendants;
use super::yaml_writer;
use crate::client::Client;
use crate::error::CtlError;
use crate::output::Output;

pub(super) fn export(
    client: &mut Client,
    folder: &Path,
    overwrite: bool,
    output: &Output,
) -> Result<(), CtlError> {
    let existing = if folder.exists() { yaml_files(folder)? } else { Vec::new() };
    if !existing.is_empty() && !overwrite {
        let error = format!("{} has YAML files: add --force to replace them", folder.display());
        return Err(CtlError::Other(error));
    }
    let is_operator = tenant_of_caller(client)?.is_none();
    let is_wanted = |kind: &Kind| is_operator || kind.has_tenant();
    let objects = Objects::read(client, is_wanted)?;
    let (mut files, mut variables, mut count) = (BTreeMap::new(), BTreeSet::new(), 0);
    for kind in KINDS.iter().filter(|kind| is_wanted(kind)) {
        let mut list = Vec::new();
        for stored in objects.of(kind.name) {
            // `apply` would replace it with a secret from its own environment.
            if descendants(&stored.value).iter().any(|(_, it)| Reference::of(it).is_some()) {
                let label = kind.label(&stored.value);
                return Err(CtlError::Other(format!(
                    "{label} has a key fromEnv or fromFile: rename it"
                )));
            }
            // A tenant's administrator cannot choose the initial flags.
            let value =
                if is_operator { stored.value.clone() } else { kind.comparable(&stored.value) };
            list.push(with_references(kind, value, &mut variables));
        }
        count += list.len();
        let lines = yaml_writer::entry(kind.name, &list.into(), &kind.shape());
        let text: &mut String =
            files.entry(folder.join(format!("{}.yaml", kind.file))).or_default();
        *text += &(lines.join("\n") + "\n");
    }
    fs::create_dir_all(folder).map_err(file_error(folder))?;
    for (path, text) in &files {
        // `apply --prune` would take half a file for the whole list.
        let partial = folder.join(".export");
        let written = fs::write(&partial, text).and_then(|()| fs::rename(&partial, path));
        written.map_err(file_error(path))?;
    }
    for path in existing.iter().filter(|path| !files.contains_key(*path)) {
        output.note(&format!("{} was kept, and may repeat exported objects", path.display()))?;
    }
    let names = Vec::from_iter(files.keys().map(|path| path.display().to_string()));
    output.value(&json!({ "objects": count, "files": names, "variables": variables }), |output| {
        let (folder, secrets) = (folder.display(), variables.len());
        output
            .line(&format!("exported to {folder}: {count} objects, {secrets} secrets as variables"))
    })
}

fn with_references(kind: &Kind, mut object: Value, variables: &mut BTreeSet<String>) -> Value {
    for pointer in secrets::pointers(&object) {
        let mut names = kind.key_of(&object);
        names.retain(|name| !name.is_empty());
        let mut variable = secrets::variable_name(kind.noun, &names, &pointer);
        // One integration can have a header and a setting of the same name.
        while !variables.insert(variable.clone()) {
            variable += "_2";
        }
        insert(&mut object, &pointer, json!({ "fromEnv": variable }));
    }
    object
}

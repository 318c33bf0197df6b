//! `sluice ctl schemas`, and the output of decoded payloads.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::{Map, Value, json};

use super::client::{Client, escape};
use super::error::CtlError;
use super::output::{Output, text};

#[derive(Debug, Subcommand)]
pub(crate) enum SchemasCommand {
    /// List the schemas, and the topic filters that are bound to their types.
    List,
    /// Add a schema, or replace all its files.
    Upload {
        name: String,
        /// The .proto files, including those that they import.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Print the files of a schema.
    Show { name: String },
    /// Delete a schema that has no bindings.
    Delete { name: String },
    /// Decode the payloads of some topics as a message type.
    Bind {
        /// MQTT topic filter.
        filter: String,
        schema: String,
        /// With its package, such as plant.Reading.
        message_type: String,
    },
    /// Remove the binding of a topic filter.
    Unbind { filter: String },
}

pub(crate) fn schemas(
    client: &mut Client,
    command: SchemasCommand,
    output: &Output,
) -> Result<(), CtlError> {
    let path = |name: &str| format!("/api/schemas/{}", escape(name));
    match command {
        SchemasCommand::List => {
            let all = client.get("/api/schemas", &[])?;
            output.value(&all, |output| list(&all, output))
        }
        SchemasCommand::Upload { name, files } => {
            let files: Map<_, _> = files.into_iter().map(read).collect::<Result<_, _>>()?;
            let saved = client.post("/api/schemas", &json!({ "name": name, "files": files }))?;
            let types = joined(&saved["messageTypes"]);
            output.value(&saved, |output| output.line(&format!("saved, with the types {types}")))
        }
        SchemasCommand::Show { name } => {
            let schema = client.get(&path(&name), &[])?;
            output.value(&schema, |output| {
                schema["files"].as_object().into_iter().flatten().try_for_each(|(name, source)| {
                    output.payload(format!("// {name}\n{}\n", text(source).trim_end()).as_bytes())
                })
            })
        }
        SchemasCommand::Delete { name } => {
            client.delete(&path(&name), &[])?;
            output.notice("deleted")
        }
        SchemasCommand::Bind { filter, schema, message_type } => {
            let new =
                json!({ "topicFilter": filter, "schema": schema, "messageType": message_type });
            output.value(&client.post("/api/schema-bindings", &new)?, |output| output.line("bound"))
        }
        SchemasCommand::Unbind { filter } => {
            client.delete("/api/schema-bindings", &[("topicFilter", &filter)])?;
            output.notice("binding removed")
        }
    }
}

fn read(path: PathBuf) -> Result<(String, Value), CtlError> {
    let name = path.strip_prefix(".").unwrap_or(&path).display().to_string();
    match sluice_user_files::read_text(&path) {
        Ok(source) => Ok((name, source.into())),
        Err(error) => Err(CtlError::Other(format!("{name}: {error}"))),
    }
}

fn joined(list: &Value) -> String {
    list.as_array().into_iter().flatten().map(text).collect::<Vec<_>>().join(", ")
}

fn list(all: &Value, output: &Output) -> Result<(), CtlError> {
    output.rows(
        &all["schemas"],
        &[
            ("SCHEMA", &|schema| text(&schema["name"])),
            ("FILES", &|schema| joined(&schema["fileNames"])),
            ("TYPES", &|schema| joined(&schema["messageTypes"])),
        ],
    )?;
    if all["bindings"][0].is_null() {
        return Ok(());
    }
    output.line("")?;
    output.rows(
        &all["bindings"],
        &[
            ("TOPIC FILTER", &|binding| text(&binding["topicFilter"])),
            ("SCHEMA", &|binding| text(&binding["schema"])),
            ("TYPE", &|binding| text(&binding["messageType"])),
        ],
    )
}

/// One line with the field `part` of a decoded payload, or else with `original` and the reason.
pub(crate) fn decoded_line(message: &Value, part: &str, original: String) -> String {
    let decoded = &message["decoded"];
    let shown = decoded.get(part).or(decoded.get("preview")).map_or(original, text);
    match (decoded["error"].as_str(), decoded["note"].as_str()) {
        (Some(error), _) => format!("{shown} (not {}: {error})", text(&decoded["messageType"])),
        (None, Some(note)) => format!("{shown} ({note})"),
        (None, None) => shown,
    }
}

//! Stores each schema and each binding in a row of the settings table.
//!
//! Schemas do not depend on each other, and bindings have no order, so changes on two nodes cannot
//! undo each other. At worst a binding loses its type, and its payloads are shown as bytes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_mqtt::{TopicFilter, matches, overlap};
use sluice_storage::{
    AppendOutcome, Durability, Position, Row, Table, TableObserver, TableStore, pending_append,
};

use super::compile::{ProtoFiles, shrink_to_fit};
use super::schema::Schema;
use crate::fields::FieldNames;

/// The number is the version of the format.
const SCHEMA_PREFIX: &str = "payload-schema/1/";
const BINDING_PREFIX: &str = "payload-binding/1/";
const MAX_SCHEMAS: usize = 32;
const MAX_BINDINGS: usize = 200;
const MAX_NAME_BYTES: usize = 64;
const MAX_FILTER_BYTES: usize = 1024;
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum SchemaError {
    #[error("{0}")]
    Invalid(String),
    #[error("{0} not found")]
    NotFound(&'static str),
    #[error("{filter} is bound to the type {message_type}; remove that binding first")]
    InUse { filter: String, message_type: String },
    #[error("storage did not confirm the change; it may or may not take effect")]
    NotConfirmed,
}

/// The type of the payloads whose topics match a filter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Binding {
    pub schema: String,
    pub message_type: String,
}

/// The schemas by name, and the bindings by topic filter. It must observe the settings table.
pub struct Schemas {
    /// The engine owns its observers.
    tables: Weak<dyn TableStore>,
    schemas: RwLock<BTreeMap<String, Arc<Schema>>>,
    bindings: RwLock<BTreeMap<String, Arc<Binding>>>,
    writing: tokio::sync::Mutex<()>,
}

impl Schemas {
    pub fn new(tables: &Arc<dyn TableStore>) -> Arc<Self> {
        let (schemas, bindings, writing) = Default::default();
        Arc::new(Self { tables: Arc::downgrade(tables), schemas, bindings, writing })
    }

    pub fn all(&self) -> BTreeMap<String, Arc<Schema>> {
        self.schemas.read().clone()
    }

    pub fn get(&self, name: &str) -> Result<Arc<Schema>, SchemaError> {
        self.schemas.read().get(name).cloned().ok_or(SchemaError::NotFound("schema"))
    }

    pub fn bindings(&self) -> BTreeMap<String, Arc<Binding>> {
        self.bindings.read().clone()
    }

    /// At the first level where two matching filters differ, a name beats `+`, and `+` beats `#`.
    pub(crate) fn binding_of(&self, topic: &str) -> Option<Arc<Binding>> {
        let breadth = |level: &str| (level == "#", level == "+");
        let bindings = self.bindings.read();
        let matching = bindings.iter().filter(|(filter, _)| matches(filter, topic));
        let best = matching
            .min_by(|(a, _), (b, _)| a.split('/').map(breadth).cmp(b.split('/').map(breadth)));
        best.map(|(_, binding)| Arc::clone(binding))
    }

    /// The types that are bound to some of these topics. Blocks.
    pub fn bound_types(&self, filters: &[TopicFilter]) -> Vec<FieldNames> {
        let is_wanted = |bound: &str| filters.iter().any(|filter| overlap(bound, filter.plain()));
        let bindings = self.bindings().into_iter().filter(|(bound, _)| is_wanted(bound));
        let types = bindings.filter_map(|(_, binding)| {
            self.get(&binding.schema).ok()?.message_type(&binding.message_type).ok()
        });
        types.map(FieldNames).collect()
    }

    /// Finds the schema that defines `TYPE`, or `SCHEMA/TYPE`. Also returns `TYPE`. Blocks.
    pub(crate) fn with_type<'a>(&self, text: &'a str) -> Result<(Arc<Schema>, &'a str), String> {
        let (wanted, name) = text.split_once('/').map_or((None, text), |(a, b)| (Some(a), b));
        let mut found = self.all().into_iter().filter(|(own, schema)| {
            wanted.is_none_or(|wanted| wanted == own) && schema.message_type(name).is_ok()
        });
        match (found.next(), found.next()) {
            (Some((_, only)), None) => Ok((only, name)),
            (Some((a, _)), Some((b, _))) => {
                Err(format!("several schemas have this type: write {a}/{name} or {b}/{name}"))
            }
            (None, _) => Err(format!("no schema has the type {text:?}")),
        }
    }

    /// Adds or replaces a schema, and returns its message types.
    pub async fn save(&self, name: &str, files: ProtoFiles) -> Result<Vec<String>, SchemaError> {
        let _writing = self.writing.lock().await;
        check_room(&self.schemas, name, MAX_SCHEMAS, "schemas")?;
        let (files, types) = Self::check_schema(name, files).await?;
        self.check_bindings(name, &types)?;
        self.put([SCHEMA_PREFIX, name], Some(json!(files))).await.map(|()| types)
    }

    /// Returns the files as they would be stored, and their message types.
    pub async fn check_schema(
        name: &str,
        files: ProtoFiles,
    ) -> Result<(ProtoFiles, Vec<String>), SchemaError> {
        let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !is_valid || name.len() > MAX_NAME_BYTES {
            return Err(SchemaError::Invalid(format!(
                "the name must have 1 to {MAX_NAME_BYTES} letters, digits, dots, hyphens or \
                 underscores, and start with a letter or digit"
            )));
        }
        let files = tokio::task::spawn_blocking(|| shrink_to_fit(files)).await;
        let files = files.map_err(|_| SchemaError::NotConfirmed)?;
        let types = message_types(Arc::new(Schema::new(files.clone()))).await?;
        if types.is_empty() {
            return Err(SchemaError::Invalid("the files define no message type".into()));
        }
        Ok((files, types))
    }

    pub async fn delete(&self, name: &str) -> Result<(), SchemaError> {
        let _writing = self.writing.lock().await;
        self.get(name)?;
        self.check_bindings(name, &[])?;
        self.put([SCHEMA_PREFIX, name], None).await
    }

    /// Adds or replaces the binding of a filter.
    pub async fn bind(&self, filter: &str, binding: Binding) -> Result<(), SchemaError> {
        Self::check_filter(filter)?;
        let _writing = self.writing.lock().await;
        check_room(&self.bindings, filter, MAX_BINDINGS, "bindings")?;
        let types = message_types(self.get(&binding.schema)?).await?;
        if !types.contains(&binding.message_type) {
            let reason =
                format!("unknown message type, expected one of: {:.500}", types.join(", "));
            return Err(SchemaError::Invalid(reason));
        }
        self.put([BINDING_PREFIX, filter], Some(json!(binding))).await
    }

    pub fn check_filter(filter: &str) -> Result<(), SchemaError> {
        let invalid = |reason: String| SchemaError::Invalid(format!("the topic filter {reason}"));
        let parsed = TopicFilter::new(filter).map_err(|error| invalid(error.to_string()))?;
        if parsed.is_shared() || filter.len() > MAX_FILTER_BYTES {
            return Err(invalid(format!("must not be shared or exceed {MAX_FILTER_BYTES} bytes")));
        }
        Ok(())
    }

    pub async fn unbind(&self, filter: &str) -> Result<(), SchemaError> {
        if !self.bindings.read().contains_key(filter) {
            return Err(SchemaError::NotFound("binding"));
        }
        self.put([BINDING_PREFIX, filter], None).await
    }

    fn check_bindings(&self, schema: &str, remaining_types: &[String]) -> Result<(), SchemaError> {
        let mut own = self.bindings().into_iter().filter(|(_, it)| it.schema == schema);
        let broken = own.find(|(_, it)| !remaining_types.contains(&it.message_type));
        let Some((filter, binding)) = broken else { return Ok(()) };
        Err(SchemaError::InUse { filter, message_type: binding.message_type.clone() })
    }

    async fn put(&self, key: [&str; 2], value: Option<Value>) -> Result<(), SchemaError> {
        let value = value.map(|value| value.to_string().into());
        let row = Row { table: Table::Settings, key: key.concat().into(), value };
        let (callback, mut pending) = pending_append();
        let tables = self.tables.upgrade().ok_or(SchemaError::NotConfirmed)?;
        tables.put(vec![row], Durability::Durable, callback, 0);
        let outcome = tokio::time::timeout(WRITE_TIMEOUT, pending.outcome()).await;
        let is_stored = matches!(outcome, Ok(AppendOutcome::Stored(_)));
        is_stored.then_some(()).ok_or(SchemaError::NotConfirmed)
    }
}

impl TableObserver for Schemas {
    fn apply(&self, _: Position, row: &Row) {
        apply(&self.schemas, SCHEMA_PREFIX, row, |files| Arc::new(Schema::new(files)));
        apply(&self.bindings, BINDING_PREFIX, row, Arc::new);
    }
}

fn apply<S: DeserializeOwned, T>(
    entries: &RwLock<BTreeMap<String, T>>,
    prefix: &str,
    row: &Row,
    convert: fn(S) -> T,
) {
    let Some(name) = row.key.strip_prefix(prefix.as_bytes()) else { return };
    let name = String::from_utf8_lossy(name).into_owned();
    match row.value.as_deref().map(serde_json::from_slice) {
        None => drop(entries.write().remove(&name)),
        Some(Ok(stored)) => drop(entries.write().insert(name, convert(stored))),
        Some(Err(error)) => {
            tracing::error!(%error, name, "skipping a schema or binding that cannot be decoded");
        }
    }
}

fn check_room<T>(
    entries: &RwLock<BTreeMap<String, T>>,
    key: &str,
    max: usize,
    kind: &str,
) -> Result<(), SchemaError> {
    let entries = entries.read();
    let full = || SchemaError::Invalid(format!("there are already {max} {kind}"));
    (entries.len() < max || entries.contains_key(key)).then_some(()).ok_or_else(full)
}

async fn message_types(schema: Arc<Schema>) -> Result<Vec<String>, SchemaError> {
    let types = tokio::task::spawn_blocking(move || schema.message_types()).await;
    types.map_err(|_| SchemaError::NotConfirmed)?.map_err(SchemaError::Invalid)
}

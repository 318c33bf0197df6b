//! The names, aliases and types in a birth. Only these fields are read, so a birth that is too large
//! to show still names its metrics.

use std::collections::HashMap;
use std::sync::Arc;

use super::compression::{expand, is_compressed};
use crate::protobuf::MAX_DEPTH;
use crate::wire::{Field, fields};

/// A birth with more metrics defines none.
const MAX_METRICS: usize = 50_000;
/// The same for a compressed birth that expands to more bytes.
const MAX_EXPANDED_BYTES: usize = 8 << 20;
/// The memory of a definition, without its name.
const METRIC_BYTES: usize = 256;

/// The metrics of a birth or a template. A key that stands for different metrics has `None`.
#[derive(Default)]
pub struct Definitions {
    by_alias: HashMap<u64, Option<Arc<Definition>>>,
    by_name: HashMap<String, Option<Arc<Definition>>>,
}

pub(super) struct Definition {
    pub(super) name: String,
    pub(super) datatype: Option<u64>,
    pub(super) members: Definitions,
}

impl Definitions {
    /// Also estimates their memory.
    pub fn of_birth(payload: &[u8]) -> (Self, usize) {
        let (payload, mut count) = (expand(payload, MAX_EXPANDED_BYTES).unwrap_or_default(), 0);
        let definitions = Self::read(&payload, 0, &mut count).unwrap_or_default();
        (definitions, 2 * payload.len() + count * METRIC_BYTES)
    }

    fn read(bytes: &[u8], depth: usize, count: &mut usize) -> Option<Self> {
        let mut all = Self::default();
        for Metric { name, alias, datatype, template } in metrics(bytes) {
            *count += 1;
            if *count > MAX_METRICS || depth > MAX_DEPTH {
                return None;
            }
            let Some(name) = name else { continue };
            let members = Self::read(template, depth + 1, count)?;
            let new = Arc::new(Definition { name: name.to_owned(), datatype, members });
            let by_alias = alias.map(|it| all.by_alias.entry(it).or_insert(Some(Arc::clone(&new))));
            let by_name = all.by_name.entry(name.to_owned()).or_insert(Some(new));
            for entry in by_alias.into_iter().chain([by_name]) {
                entry.take_if(|known| known.name != name || known.datatype != datatype);
            }
        }
        Some(all)
    }

    pub(super) fn get(&self, name: Option<&str>, alias: Option<u64>) -> Option<&Definition> {
        match name {
            Some(name) => self.by_name.get(name)?.as_deref(),
            None => self.by_alias.get(&alias?)?.as_deref(),
        }
    }
}

/// Whether a birth could add anything to this payload. Network threads call this, so it
/// expands nothing.
pub(crate) fn needs_birth(payload: &[u8]) -> bool {
    is_compressed(payload)
        || metrics(payload)
            .any(|it| it.name.is_none() || it.datatype.is_none() || !it.template.is_empty())
}

#[derive(Default)]
struct Metric<'a> {
    name: Option<&'a str>,
    alias: Option<u64>,
    datatype: Option<u64>,
    template: &'a [u8],
}

/// Reads a `Payload` or a `Template` of payload.proto.
fn metrics(bytes: &[u8]) -> impl Iterator<Item = Metric<'_>> {
    fields(bytes).filter_map(|field| {
        let (2, Field::Bytes(bytes)) = field else { return None };
        let mut metric = Metric::default();
        for field in fields(bytes) {
            match field {
                (1, Field::Bytes(name @ [_, ..])) => metric.name = str::from_utf8(name).ok(),
                (2, Field::Varint(alias)) => metric.alias = Some(alias),
                (4, Field::Varint(datatype @ 1..)) => metric.datatype = Some(datatype),
                (18, Field::Bytes(template)) => metric.template = template,
                _ => {}
            }
        }
        Some(metric)
    })
}

//! Finds the systems that an export uses, and that Sluice does not support.

use serde_json::Value;

use super::archive::Archive;
use super::values::{entries, fields, is_enabled};
use crate::Lacking;

pub(super) fn find(archive: &Archive) -> Lacking {
    let root = &archive.config;
    let listeners = fields(&root["listeners"]).flat_map(|(_, named)| fields(named));
    let chains = listeners.filter(|(_, it)| is_enabled(it)).map(|(_, it)| &it["authentication"]);
    let chains = chains.chain([&root["authentication"], &root["authorization"]["sources"]]);
    let mut access = chains.flat_map(entries).filter(|entry| is_enabled(entry));
    // The types of MongoDB have suffixes, such as `_single`.
    let exchanges_with = |system: &str| {
        let types = ["actions", "bridges", "sources"].into_iter().flat_map(|it| fields(&root[it]));
        let mut named =
            types.filter(|(name, _)| name.starts_with(system)).flat_map(|it| fields(it.1));
        named.any(|(_, entry)| is_enabled(entry))
    };
    let is_mongodb = |entry: &Value| entry["backend"] == "mongodb" || entry["type"] == "mongodb";
    Lacking {
        mongodb: access.any(is_mongodb) || exchanges_with("mongodb"),
        rabbitmq: exchanges_with("rabbitmq"),
        pre_shared_keys: root["psk_authentication"]["enable"] == "true"
            || archive.tables.get("emqx_psk").is_some_and(|rows| !rows.is_empty()),
    }
}

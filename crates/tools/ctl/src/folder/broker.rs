//! Reads the objects of a broker, in the form that they have in a folder.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::kinds::{KINDS, Kind, TENANTS, hidden, insert, path_of};
use crate::client::Client;
use crate::error::CtlError;
use crate::paging::SCAN_PAGE_SIZE;

pub(super) const DRY_RUN: &str = "/api/dry-run";

pub(super) struct Stored {
    /// The response, with its ID and its status.
    pub(super) view: Value,
    /// Without defaults. A secret that the broker hides is null.
    pub(super) value: Value,
}

impl Stored {
    pub(super) fn new(kind: &Kind, mut view: Value) -> Self {
        (kind.flatten)(&mut view);
        let mut value = kind.fields.iter().map(|field| (field.0, view[field.0].clone())).collect();
        kind.shape().normalize(&mut value);
        hidden(&view).for_each(|pointer| insert(&mut value, pointer, Value::Null));
        Self { view, value }
    }
}

/// The caller's tenant, if any. Fails unless the caller is an administrator.
pub(super) fn tenant_of_caller(client: &mut Client) -> Result<Option<String>, CtlError> {
    match client.post(DRY_RUN, &json!({ "steps": [] })) {
        Err(CtlError::NotFound(_)) => {
            Err(CtlError::Other("the broker's release is too old for this command".into()))
        }
        Err(error) => Err(error),
        Ok(_) => Ok(client.get("/api/auth/user", &[])?["tenant"].as_str().map(str::to_owned)),
    }
}

/// The objects by the name of their kind. Rules keep their order, and the others are sorted.
pub(super) struct Objects(BTreeMap<&'static str, Vec<Stored>>);

impl Objects {
    pub(super) fn read(
        client: &mut Client,
        is_wanted: impl Fn(&Kind) -> bool,
    ) -> Result<Self, CtlError> {
        let (mut all, mut deleted_tenants) = (BTreeMap::new(), BTreeSet::new());
        for kind in KINDS.iter().filter(|kind| is_wanted(kind)) {
            let mut objects = Vec::new();
            for mut view in list(client, kind.list, &[])? {
                if let Some(path) = kind.show {
                    view["files"] = client.get(&path_of(path, &view), &[])?["files"].take();
                }
                if kind.name == TENANTS && view["state"] == "DELETING" {
                    deleted_tenants.insert(view["name"].to_string());
                } else if !deleted_tenants.contains(&view["tenant"].to_string()) {
                    objects.push(Stored::new(kind, view));
                }
            }
            if !kind.is_ordered() {
                objects.sort_by(|a, b| kind.key_of(&a.value).cmp(&kind.key_of(&b.value)));
                // An object can be on two pages if the list has changed in between.
                objects.dedup_by(|a, b| a.value == b.value);
            }
            all.insert(kind.name, objects);
        }
        Ok(Self(all))
    }

    /// The operator's objects always include the list of tenants.
    pub(super) fn is_of_tenant(&self) -> bool {
        !self.0.contains_key(TENANTS)
    }

    pub(super) fn of(&self, kind: &str) -> &[Stored] {
        self.0.get(kind).map(Vec::as_slice).unwrap_or_default()
    }
}

pub(super) fn list(
    client: &mut Client,
    (path, pointer): (&str, &str),
    filters: &[(&str, &str)],
) -> Result<Vec<Value>, CtlError> {
    let (mut all, mut number) = (Vec::new(), 0);
    loop {
        let paging = [("pageSize", SCAN_PAGE_SIZE), ("page", &number.to_string())];
        let mut page = client.get(path, &[&paging, filters].concat())?;
        let Some(Value::Array(entries)) = page.pointer_mut(pointer) else {
            return Err(CtlError::Other(format!("the response to {path} has no list")));
        };
        all.append(entries);
        if page["hasNext"] != true {
            return Ok(all);
        }
        number += 1;
    }
}

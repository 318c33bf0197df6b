//! Reads a list from TBMQ's REST API.

use serde::de::DeserializeOwned;

use crate::Import;
use crate::live::rest::{PagedList, Paging, RestApi};

/// Returns the elements of all pages, which their field `key` tells apart. A missing resource counts
/// as empty, because older releases lack some of them.
pub(super) fn pages<T: DeserializeOwned>(
    api: &mut dyn RestApi,
    path: &str,
    key: Option<&str>,
    import: &mut Import,
) -> Result<Vec<T>, String> {
    let list = PagedList { paging: Paging::Tbmq, path, key };
    Ok(list.read(api, &mut import.stops, |_, element| Ok(Some(element)))?.unwrap_or_default())
}

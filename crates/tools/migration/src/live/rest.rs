//! Reads resources and paged lists from the REST API of another broker.
//!
//! EMQX and TBMQ select a page by its offset. If an entry disappears between two requests, another
//! one slips into a page that was already read. So a list is read until a pass finds nothing new.

use std::collections::HashSet;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The page size of each pass, in thousandths of the largest. Entries get lost at the borders of
/// pages, so each pass has different borders.
const PASSES: [usize; 5] = [1000, 887, 773, 661, 547];
const MAX_PAGES: usize = 20_000;
/// A server that sends this many pages in a row without another entry ignores the page number.
const MAX_REPEATED_PAGES: usize = 10;

/// The REST API of a running broker.
pub trait RestApi {
    /// Returns the JSON of a resource, or `None` if it does not exist.
    fn get(&mut self, path: &str) -> Result<Option<Value>, String>;
}

pub(crate) fn get<T: DeserializeOwned>(
    api: &mut dyn RestApi,
    path: &str,
) -> Result<Option<T>, String> {
    api.get(path)?.map(|body| parse(path, body)).transpose()
}

fn parse<T: DeserializeOwned>(path: &str, json: Value) -> Result<T, String> {
    serde_json::from_value(json).map_err(|error| format!("{path}: {}", json_problem(&error)))
}

/// Describes the error without the unexpected value that serde quotes, because that value may
/// contain a password.
pub(crate) fn json_problem(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let quotes_value = text.starts_with("invalid type") || text.starts_with("invalid value");
    match text.rsplit_once(", expected ") {
        Some((_, expected)) if quotes_value => format!("expected {expected}"),
        _ => text,
    }
}

/// Escapes text for the path or the query of a URL.
pub(super) fn escape(text: &str) -> PercentEncode<'_> {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
    utf8_percent_encode(text, ESCAPED)
}

#[derive(Clone, Copy)]
pub(crate) enum Paging {
    Emqx,
    Tbmq,
}

impl Paging {
    fn query(self, index: usize, thousandths: usize) -> String {
        match self {
            // EMQX 5.3 allows 1000 entries.
            Self::Emqx => format!("limit={thousandths}&page={}", index + 1),
            Self::Tbmq => format!("pageSize={}&page={index}", thousandths / 2),
        }
    }

    /// Returns the entries of a page, and whether another page may follow.
    fn split(self, mut page: Value) -> Option<(Vec<Value>, bool)> {
        let Value::Array(entries) = page.get_mut("data")?.take() else { return None };
        let has_next = match self {
            // `hasnext` can be false in the middle of the offline durable sessions.
            Self::Emqx => page.get("meta")?["hasnext"] == true || !entries.is_empty(),
            Self::Tbmq => page["hasNext"].as_bool()?,
        };
        Some((entries, has_next))
    }
}

/// A resource with pages.
pub(crate) struct PagedList<'a> {
    pub(crate) paging: Paging,
    pub(crate) path: &'a str,
    /// The field that identifies an entry. Without it, the whole entry does.
    pub(crate) key: Option<&'a str>,
}

impl PagedList<'_> {
    /// Calls `select` once for each entry, and returns what it selects, or `None` if the list does
    /// not exist. Entries that it skips may come and go without causing another pass. Adds to
    /// `stops` if even the last pass finds more.
    pub(crate) fn read<Entry: DeserializeOwned, T>(
        &self,
        api: &mut dyn RestApi,
        stops: &mut Vec<String>,
        mut select: impl FnMut(&mut dyn RestApi, Entry) -> Result<Option<T>, String>,
    ) -> Result<Option<Vec<T>>, String> {
        let (mut seen, mut selected) = (HashSet::new(), Vec::new());
        for (pass, size) in PASSES.into_iter().enumerate() {
            let Some(entries) = self.read_unseen(api, size, &mut seen)? else { return Ok(None) };
            let before = selected.len();
            // `select` may send requests, which between the pages would give the list time to shift.
            for entry in entries {
                selected.extend(select(api, entry)?);
            }
            if pass > 0 && selected.len() == before {
                return Ok(Some(selected));
            }
        }
        stops.push(format!(
            "{} had new entries each of the {} times that it was read: the newest may be missing; \
             repeat the import with --overwrite when the broker is quieter",
            self.path,
            PASSES.len()
        ));
        Ok(Some(selected))
    }

    fn read_unseen<Entry: DeserializeOwned>(
        &self,
        api: &mut dyn RestApi,
        size: usize,
        seen: &mut HashSet<String>,
    ) -> Result<Option<Vec<Entry>>, String> {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        let (mut unseen, mut keys, mut repeated_pages) = (Vec::new(), HashSet::new(), 0);
        for index in 0..MAX_PAGES {
            let path = format!("{}{separator}{}", self.path, self.paging.query(index, size));
            let page = match api.get(&path)? {
                Some(page) => self.paging.split(page),
                None if index == 0 && seen.is_empty() => return Ok(None),
                None => return Err(format!("{path}: the page does not exist")),
            };
            let (entries, has_next) = page.ok_or_else(|| format!("{path}: expected a page"))?;
            repeated_pages += 1;
            for entry in entries {
                let key = self.key.and_then(|key| entry.get(key)).unwrap_or(&entry).to_string();
                if keys.insert(key.clone()) {
                    repeated_pages = 0;
                }
                if seen.insert(key) {
                    unseen.push(parse(&path, entry)?);
                }
            }
            if !has_next {
                return Ok(Some(unseen));
            }
            if repeated_pages == MAX_REPEATED_PAGES {
                break;
            }
        }
        Err(format!("{}: the pages do not end", self.path))
    }
}

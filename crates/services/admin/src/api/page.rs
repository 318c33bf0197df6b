//! Returns lists in pages, with TBMQ's parameters: `pageSize`, `page`, `textSearch`,
//! `sortProperty`, `sortOrder`. A `Pager` keeps only the entries up to the end of the requested
//! page in memory.

use serde::{Deserialize, Serialize};
use sluice_server::listing::Ranking;
pub(super) use sluice_server::listing::{SortKey, TextSearch, contains, entry_name, is_listed};
use utoipa::{IntoParams, ToSchema};

use crate::http::error::ApiError;

/// Entries in one page of a REST list. A request for more gets status 400.
const PAGE_ENTRIES: usize = 1000;
/// Paging through a sorted REST list reaches only this many entries. A request for later ones gets
/// status 400; use a filter to narrow the list.
const PAGED_ENTRIES_MAX: usize = 100_000;

const DEFAULT_PAGE_SIZE: usize = 100;

/// The requested part of a list, and its order.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub(super) struct PageParams {
    /// Entries per page, 1 to 1000. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    pub(super) page_size: Option<usize>,
    /// The number of the page, starting at 0. Pages reach only the first 100,000 entries.
    #[param(maximum = 99_999)]
    pub(super) page: Option<usize>,
    /// Only entries that contain this text. Case-insensitive.
    pub(super) text_search: Option<String>,
    /// The property to sort by. The error for an unknown one lists those of this list. Numbers
    /// within a text are sorted by their value.
    pub(super) sort_property: Option<String>,
    /// `ASC` (default) or `DESC`.
    #[param(pattern = "^(ASC|DESC|asc|desc)$")]
    pub(super) sort_order: Option<String>,
}

impl PageParams {
    /// The size and the number of the page.
    fn size_and_page(&self) -> Result<(usize, usize), ApiError> {
        let size = checked_size(self.page_size)?;
        let page = self.page.unwrap_or(0);
        if page.saturating_add(1).saturating_mul(size) > PAGED_ENTRIES_MAX {
            let message = format!(
                "only the first {PAGED_ENTRIES_MAX} entries are available in pages; use a filter, \
                 or the list's /scan endpoint if it has one"
            );
            return Err(ApiError::invalid(message));
        }
        Ok((size, page))
    }

    fn is_descending(&self) -> Result<bool, ApiError> {
        match self.sort_order.as_deref().unwrap_or("ASC").to_ascii_uppercase().as_str() {
            "ASC" => Ok(false),
            "DESC" => Ok(true),
            _ => Err(ApiError::invalid("sortOrder must be ASC or DESC")),
        }
    }
}

fn checked_size(size: Option<usize>) -> Result<usize, ApiError> {
    let size = size.unwrap_or(DEFAULT_PAGE_SIZE);
    if size == 0 || size > PAGE_ENTRIES {
        let message = format!("pageSize must be between 1 and {PAGE_ENTRIES}");
        return Err(ApiError::invalid(message));
    }
    Ok(size)
}

/// Parameters for reading a whole list with a cursor. The work for one response does not grow with
/// the length of the list.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub(super) struct ScanParams {
    /// `nextCursor` of the previous response. Omit it to start at the beginning of the list.
    pub(super) cursor: Option<String>,
    /// Entries to examine, 1 to 1000. The response contains those that match. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    page_size: Option<usize>,
}

impl ScanParams {
    pub(super) fn size(&self) -> Result<usize, ApiError> {
        checked_size(self.page_size)
    }
}

/// The part of a list that one scan request returns.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct ScanPage<T> {
    /// Can be empty even if more entries follow.
    pub(super) data: Vec<T>,
    /// Null at the end of the list.
    pub(super) next_cursor: Option<String>,
}

/// One page of a list.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct PageData<T> {
    data: Vec<T>,
    total_pages: usize,
    total_elements: usize,
    has_next: bool,
}

impl<T> PageData<T> {
    pub(super) fn whole(data: Vec<T>) -> Self {
        Self { total_pages: 1, total_elements: data.len(), has_next: false, data }
    }

    pub(super) fn entries(&self) -> &[T] {
        &self.data
    }

    pub(super) fn map<U>(self, mut convert: impl FnMut(T) -> U) -> PageData<U> {
        self.filter_map(|entry| Some(convert(entry)))
    }

    /// `convert` returns `None` for an entry that was deleted since the list was searched.
    pub(super) fn filter_map<U>(self, convert: impl FnMut(T) -> Option<U>) -> PageData<U> {
        PageData {
            data: self.data.into_iter().filter_map(convert).collect(),
            total_pages: self.total_pages,
            total_elements: self.total_elements,
            has_next: self.has_next,
        }
    }
}

/// The properties by which a list can be sorted: name and sort key. The first one is the default.
pub(super) type Sortable<T> = [(&'static str, fn(&T) -> SortKey)];

/// Collects the entries of one page.
pub(super) struct Pager<T> {
    size: usize,
    page: usize,
    ranking: Ranking,
    search: TextSearch,
    sort_key: fn(&T) -> SortKey,
    /// The entries that currently belong on the requested page or an earlier one. They are not
    /// sorted: `ranking` assigns the indexes and keeps track of the order.
    kept: Vec<Option<T>>,
    total: usize,
}

impl<T> Pager<T> {
    pub(super) fn new(paging: &PageParams, sortable: &Sortable<T>) -> Result<Self, ApiError> {
        let (size, page) = paging.size_and_page()?;
        let ranking = Ranking::new((page + 1) * size, paging.is_descending()?);
        let property = paging.sort_property.as_deref().unwrap_or_default();
        let (_, sort_key) = sortable
            .iter()
            .find(|(name, _)| property.is_empty() || *name == property)
            .ok_or_else(|| {
                let names: Vec<&str> = sortable.iter().map(|(name, _)| *name).collect();
                ApiError::invalid(format!("cannot sort by {property:?}; use {}", names.join(", ")))
            })?;
        let search = TextSearch::new(paging.text_search.as_deref());
        Ok(Self { size, page, ranking, search, sort_key: *sort_key, kept: Vec::new(), total: 0 })
    }

    pub(super) fn matches_search(&self, texts: &[&str]) -> bool {
        self.search.matches(texts)
    }

    /// Adds an entry. `name` decides the order of entries with equal sort keys. It should be
    /// unique, so that every request sees the same order.
    pub(super) fn push(&mut self, name: String, entry: T) {
        self.total += 1;
        match self.ranking.offer((self.sort_key)(&entry), name) {
            Some(index) if index < self.kept.len() => self.kept[index] = Some(entry),
            Some(_) => self.kept.push(Some(entry)),
            None => {}
        }
    }

    /// Whether the list is neither searched nor sorted, other than upwards by its first property.
    pub(super) fn is_plain(paging: &PageParams, sortable: &Sortable<T>) -> bool {
        let property = paging.sort_property.as_deref().unwrap_or_default();
        paging.text_search.as_deref().unwrap_or_default().is_empty()
            && paging.is_descending().is_ok_and(|is_descending| !is_descending)
            && (property.is_empty() || sortable.first().is_some_and(|(name, _)| *name == property))
    }

    /// Whether an entry behind the requested page has been added.
    pub(super) fn has_more(&self) -> bool {
        self.total > (self.page + 1) * self.size
    }

    /// Counts the entries that were not added, because they sort behind all others.
    pub(super) fn raise_total(&mut self, total: usize) {
        self.total = self.total.max(total);
    }

    pub(super) fn finish(mut self) -> PageData<T> {
        let indexes = self.ranking.finish().into_iter().skip(self.page * self.size);
        let data = indexes.filter_map(|index| self.kept[index].take()).collect();
        let total_pages = self.total.div_ceil(self.size);
        PageData {
            has_next: self.page + 1 < total_pages,
            total_elements: self.total,
            total_pages,
            data,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SORTABLE: &Sortable<u64> = &[("number", |number| SortKey::Number(*number))];

    fn paging(size: usize, page: usize, order: &str) -> PageParams {
        PageParams {
            page_size: Some(size),
            page: Some(page),
            sort_order: Some(order.into()),
            ..PageParams::default()
        }
    }

    #[test]
    fn pages_are_built_without_keeping_the_list() {
        for (order, page, expected) in [
            ("asc", 0, vec![0, 1, 2]),
            ("DESC", 1, vec![9996, 9995, 9994]),
            ("ASC", 3333, vec![9999]),
        ] {
            let mut pager =
                Pager::new(&paging(3, page, order), SORTABLE).expect("the page is valid");
            // Multiplying by a prime shuffles the numbers.
            for number in (0..10_000_u64).map(|n| n * 7919 % 10_000) {
                pager.push(String::new(), number);
                assert!(pager.kept.len() <= (page + 1) * 3);
            }
            let page = pager.finish();
            assert_eq!(page.data, expected);
            assert_eq!((page.total_elements, page.total_pages), (10_000, 3334));
            assert_eq!(page.has_next, expected != [9999]);
        }
    }

    #[test]
    fn invalid_page_parameters_are_rejected() {
        for bad in [
            paging(0, 0, "ASC"),
            paging(1001, 0, "ASC"),
            // This page starts just after the first `PAGED_ENTRIES_MAX` entries.
            paging(1000, 100, "ASC"),
            paging(1, 0, "x"),
        ] {
            assert!(Pager::new(&bad, SORTABLE).is_err(), "{bad:?}");
        }
        let huge = paging(1000, usize::MAX, "ASC");
        assert!(Pager::new(&huge, SORTABLE).is_err());
    }
}

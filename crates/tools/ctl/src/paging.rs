//! Reads lists, up to a limit or page by page.

use clap::Args;

use super::client::Client;
use super::error::CtlError;
use super::output::{Output, TableColumn};

/// The page size for `clients list --all`.
pub(crate) const SCAN_PAGE_SIZE: &str = "1000";

/// Reads a whole list, and prints each page as soon as it arrives.
pub(crate) fn list_all(
    client: &mut Client,
    path: &str,
    query: &[(&str, &str)],
    columns: &[TableColumn<'_>],
    output: &Output,
) -> Result<(), CtlError> {
    // The query parameter that selects the next page: a cursor, or else a page number.
    let mut next = None::<(&str, String)>;
    let mut pages = 0;
    let mut has_printed_titles = false;
    loop {
        let parameter = next.iter().map(|(name, value)| (*name, value.as_str()));
        let query: Vec<_> = query.iter().copied().chain(parameter).collect();
        let page = client.get(path, &query)?;
        let entries = page["data"].as_array().map(Vec::as_slice).unwrap_or_default();
        let print = |output: &Output| output.entries(entries, columns, !has_printed_titles);
        output.streamed_values(entries, print)?;
        has_printed_titles |= !entries.is_empty();
        pages += 1;
        match page["nextCursor"].as_str() {
            Some(cursor) => next = Some(("cursor", cursor.to_owned())),
            None if page["hasNext"] == true => next = Some(("page", pages.to_string())),
            None if has_printed_titles => return Ok(()),
            None => return output.notice("none found"),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct LimitArgs {
    /// Maximum number of entries.
    #[arg(long, short = 'n', default_value_t = 50)]
    pub(crate) limit: u32,
}

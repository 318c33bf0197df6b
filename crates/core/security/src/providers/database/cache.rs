//! Recent answers to rules queries.

use std::sync::Arc;

use sluice_databases::Rows;
use sluice_limits::KB;

use super::query::Argument;
use crate::expiring_cache::ExpiringCache;

/// Memory for cached answers of the database.
pub(super) const CACHE_BYTES: usize = 16 * 1024 * KB;
/// Estimates of the memory that an answer, and each value in it, need in addition to their bytes.
const ANSWER_BYTES: usize = 256;
const VALUE_BYTES: usize = 64;

/// The key is the number of a query, and its arguments.
pub(super) type Cache = ExpiringCache<(usize, Vec<Argument>), Arc<Rows>>;

pub(super) fn cached_bytes(arguments: &[Argument], rows: &Rows) -> usize {
    let arguments = arguments.iter().map(|argument| match argument {
        Argument::Bytes(bytes) => bytes.len(),
        Argument::Null | Argument::Integer(_) => 0,
    });
    let cells = rows.rows.iter().flatten().map(|cell| cell.as_ref().map_or(0, Vec::len));
    let values = arguments.chain(cells).chain(rows.columns.iter().map(String::len));
    ANSWER_BYTES + values.map(|bytes| bytes + VALUE_BYTES).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_includes_the_arguments_and_the_cells() {
        let rows = Rows { columns: Vec::new(), rows: vec![vec![Some(vec![0; 1000]), None]] };
        let bytes = cached_bytes(&[Argument::Bytes(vec![0; 100])], &rows);
        assert_eq!(bytes, 1100 + 3 * VALUE_BYTES + ANSWER_BYTES);
    }
}

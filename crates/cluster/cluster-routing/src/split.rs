//! Splits lists so that they fit into records.

/// The size of a list in a record. A cluster's records have room for the largest message and for
/// more than this. It determines how parts are numbered, so it is part of the stored format.
pub(crate) const LIST_BYTES: usize = 128 << 10;

/// Splits `items` in order. A list exceeds [`LIST_BYTES`] only if it has a single item.
pub(crate) fn split<T>(
    items: Vec<T>,
    bytes_of: impl Fn(&T) -> usize,
) -> impl Iterator<Item = Vec<T>> {
    let mut rest = items.into_iter();
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rest.as_slice().iter().take_while(|item| {
            bytes += bytes_of(item);
            bytes <= LIST_BYTES
        });
        let count = fitting.count().max(1);
        (rest.len() > 0).then(|| rest.by_ref().take(count).collect())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_item_gets_a_list_of_its_own() {
        let (half, large) = (LIST_BYTES / 2, LIST_BYTES + 1);
        let lists: Vec<_> = split(vec![half, half, 1, large, 2], |bytes| *bytes).collect();
        assert_eq!(lists, [vec![half, half], vec![1], vec![large], vec![2]]);
    }
}

//! The order in which people expect topics, client IDs and other names.

use std::cmp::Ordering;

/// Compares runs of digits by their value, and all else by code point: `pump2` precedes `pump10`.
/// Only identical names are equal, so a list can continue at any name. The console's `format.js`
/// has the same order.
pub fn natural_order(a: &str, b: &str) -> Ordering {
    let (a, b) = (a.as_bytes(), b.as_bytes());
    let common = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let start = a[..common].iter().rposition(|byte| !byte.is_ascii_digit()).map_or(0, |at| at + 1);
    match (leading_number(&a[start..]), leading_number(&b[start..])) {
        (Some(a), Some(b)) if a != b => a.cmp(&b),
        _ => a.get(common).cmp(&b.get(common)),
    }
}

/// A sort key for a number of any length. Leading zeros only decide between equal values.
fn leading_number(text: &[u8]) -> Option<(usize, &[u8], usize)> {
    let length = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let zeros = text.iter().take_while(|byte| **byte == b'0').count();
    (length > 0).then(|| (length - zeros, &text[zeros..length], zeros))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pair_of_a_sorted_list_is_in_order() {
        let sorted = " - 0 00 1 1/2 1/10 1a 01 01/1 2 10 19 100 99999999999999999999 \
                      100000000000000000000 A a a! a2 a2b a10 ab é2 é10 ü";
        let names = || sorted.split(' ').enumerate();
        for ((i, a), (j, b)) in names().flat_map(|a| names().map(move |b| (a, b))) {
            assert_eq!(natural_order(a, b), i.cmp(&j), "{a:?} and {b:?}");
        }
    }
}

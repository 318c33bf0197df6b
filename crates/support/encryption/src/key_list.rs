//! Lists of keys as the `age` program reads them: one on each line, with comments after `#`.

/// Each public key adds to the header of a backup.
const MAX_KEYS: usize = 100;

/// `expected` describes a key, for errors.
pub(crate) fn parse_keys<K>(
    text: &str,
    expected: &str,
    parse: impl Fn(&str) -> Option<K>,
) -> Result<Vec<K>, String> {
    let lines = (1_usize..).zip(text.lines().map(str::trim));
    let keys: Vec<K> = lines
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .take(MAX_KEYS + 1)
        .map(|(number, line)| parse(line).ok_or_else(|| format!("line {number} is not {expected}")))
        .collect::<Result<_, _>>()?;
    match keys.len() {
        0 => Err(format!("expected {expected}")),
        1..=MAX_KEYS => Ok(keys),
        _ => Err(format!("there are more than {MAX_KEYS} keys")),
    }
}

//! Makes a login query compare a client's names exactly.
//!
//! Many collations ignore case, accents and trailing spaces. `Pump` would then log in as `pump`,
//! but escape the rules and blocks for that name. The row rarely contains its own name, so only the
//! database can compare them.

use std::ops::Range;

use sluice_databases::Driver;

use super::query::{Field, Piece, Query, position, tokens};

/// After these words, a new condition begins.
const CONDITION_STARTS: [&str; 4] = ["where", "and", "or", "("];
const CONDITION_ENDS: [&str; 8] = ["and", "or", ")", ";", "limit", "order", "group", "fetch"];

/// A name, keyword, parameter or operator.
struct Word<'a> {
    text: &'a str,
    place: Range<usize>,
    /// Its index in the query's parameters.
    parameter: Option<usize>,
}

impl Word<'_> {
    fn is_any_of(&self, keywords: &[&str]) -> bool {
        keywords.iter().any(|keyword| self.text.eq_ignore_ascii_case(keyword))
    }
}

/// Adds an exact comparison to each condition `column = name` in the query's own WHERE clause.
/// Subqueries, joins and negations stay as they are, because there it could select more rows.
pub(super) fn compare_exactly(query: &mut Query, driver: Driver) -> Result<(), String> {
    if driver == Driver::Redis {
        return Ok(());
    }
    let sql = query.statement.clone();
    let words = words(&sql, driver)?;
    // From the end, so that the places and the parameters of earlier conditions do not move.
    for start in condition_starts(&words).into_iter().rev() {
        let [left, operator, right, rest @ ..] = &words[start..] else { continue };
        let is_whole = rest.first().is_none_or(|next| next.is_any_of(&CONDITION_ENDS));
        let (column, index) = match (left.parameter, right.parameter) {
            (None, Some(index)) => (left.text, index),
            (Some(index), None) => (right.text, index),
            _ => continue,
        };
        let Some(&[Piece::Value(field @ (Field::Username | Field::ClientId | Field::CommonName))]) =
            query.parameters.get(index).map(Vec::as_slice)
        else {
            continue;
        };
        if operator.text != "=" || !is_whole || !column.starts_with(is_part_of_name) {
            continue;
        }
        let name = vec![Piece::Value(field)];
        let exact = if driver == Driver::Mysql {
            query.parameters.insert(index + 1, name);
            format!("CAST(CONVERT({column} USING utf8mb4) AS BINARY) = CAST(? AS BINARY)")
        } else {
            query.parameters.push(name);
            // Bytes are compared exactly anyway, and their text is hexadecimal.
            format!(
                "({column}::text COLLATE \"C\" = ${} OR pg_typeof({column}) = 'bytea'::regtype)",
                query.parameters.len()
            )
        };
        // The original condition stays, because it can use an index.
        query.statement.insert_str(right.place.end, &format!(" AND {exact})"));
        query.statement.insert(left.place.start, '(');
    }
    Ok(())
}

/// The positions in `words` at which a condition of the outermost WHERE clause begins.
fn condition_starts(words: &[Word<'_>]) -> Vec<usize> {
    // For the statement and each open parenthesis: whether it contains such conditions.
    let mut levels = vec![false];
    let (mut starts, mut is_start) = (Vec::new(), false);
    for (index, word) in words.iter().enumerate() {
        starts.extend(is_start.then_some(index));
        match word.text.to_ascii_lowercase().as_str() {
            "(" => {
                let next = words.get(index + 1);
                levels.push(is_start && !next.is_some_and(|it| it.is_any_of(&["select", "with"])));
            }
            ")" if levels.len() > 1 => drop(levels.pop()),
            "where" if levels.len() == 1 => levels[0] = true,
            "select" if levels.len() == 1 => levels[0] = false,
            "except" | "case" => break,
            _ => {}
        }
        is_start = levels.last() == Some(&true) && word.is_any_of(&CONDITION_STARTS);
    }
    starts
}

fn is_part_of_name(character: char) -> bool {
    character.is_alphanumeric() || "_.\"`".contains(character)
}

/// Joins the tokens of each name, and leaves out spaces and comments.
fn words(sql: &str, driver: Driver) -> Result<Vec<Word<'_>>, String> {
    let (mut words, mut end, mut count) = (Vec::<Word<'_>>::new(), 0, 0);
    for text in tokens(sql, driver)? {
        let place = end..end + text.len();
        end = place.end;
        let is_comment = text.len() > 1 && text.starts_with(['#', '-', '/']);
        match words.last_mut() {
            _ if is_comment || text.trim().is_empty() => {}
            Some(last)
                if last.place.end == place.start
                    && [last.text, text].iter().all(|it| it.starts_with(is_part_of_name)) =>
            {
                last.place.end = end;
                last.text = &sql[last.place.clone()];
            }
            Some(_) | None => {
                let number = position(text, driver, count);
                count += usize::from(number.is_some());
                words.push(Word {
                    text,
                    place,
                    parameter: number.and_then(|it| it.checked_sub(1)),
                });
            }
        }
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_conditions_that_select_the_row_become_exact() {
        for (clause, count) in [
            ("WHERE name = ${username}", 1),
            ("where u.\"name\"='%u' limit 1", 1),
            ("WHERE ${username} = name /* c */ AND (id = ${clientid} OR id = '*');", 2),
            ("WHERE password = ${password} AND ((cn = ${cert_common_name}))", 1),
            ("WHERE LOWER(name) = LOWER(${username})", 0),
            ("WHERE name = ${username} || '@x' OR 'a' || name = ${username}", 0),
            ("WHERE name <> ${username} AND name >= ${username}", 0),
            ("WHERE NOT name = ${username} AND NOT (a OR name = ${username})", 0),
            ("WHERE a AND NOT EXISTS (SELECT 1 FROM b WHERE name = ${username})", 0),
            ("WHERE (SELECT 1 FROM b WHERE a AND name = ${username}) IS NULL", 0),
            ("LEFT JOIN b ON a AND b.name = ${username} WHERE b.name IS NULL", 0),
            ("EXCEPT SELECT 1 FROM b WHERE name = ${username}", 0),
        ] {
            for driver in [Driver::Postgresql, Driver::Mysql] {
                let mut query = Query::named(&format!("SELECT p FROM u {clause}"), driver).unwrap();
                let before = query.parameters.len();
                compare_exactly(&mut query, driver).unwrap();
                assert_eq!(query.parameters.len() - before, count, "{}", query.statement);
            }
        }
    }
}

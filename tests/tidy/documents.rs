//! Rules for documents: the functions, files, tests and design decisions that they name must exist.

use std::collections::BTreeSet;

use crate::source::{Source, words};

/// Checks the table under the heading "Steps of a PUBLISH" (or CONNECT) in a module's description.
/// It must have at least `minimum` steps. In each row, every `file.rs` (relative to the repository
/// root) must exist and contain the functions that follow it in the row.
pub(crate) fn packet_steps(
    packet: &str,
    minimum: usize,
    text: &str,
    files: &[Source],
) -> Vec<String> {
    let heading = format!("steps of a {packet}");
    let Some(section) = section(text, &heading) else {
        return vec![format!("no heading \"{heading}\"")];
    };
    let mut errors = Vec::new();
    let mut rows = 0;
    for row in section.iter().filter(|line| is_row(line)) {
        let code = row.split('|').nth(2).unwrap_or("");
        let mut file = None;
        for name in in_backticks(code) {
            if name.ends_with(".rs") {
                let found = files.iter().find(|f| f.path == name);
                if found.is_none() {
                    errors.push(format!("{heading}: `{name}` doesn't exist"));
                }
                rows += usize::from(file.is_none());
                file = found;
            } else if let Some(file) = file
                && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
                && !has_function(file, name)
            {
                errors.push(format!("{heading}: `{}` has no function `{name}`", file.path));
            }
        }
    }
    if rows < minimum && errors.is_empty() {
        errors.push(format!("{heading}: {rows} steps with a file, expected at least {minimum}"));
    }
    errors
}

fn section<'a>(text: &'a str, heading: &str) -> Option<Vec<&'a str>> {
    let mut lines = text
        .lines()
        .filter_map(|line| Some(line.strip_prefix("//!")?.trim_start()))
        .skip_while(|line| !(line.starts_with('#') && line.to_lowercase().contains(heading)));
    lines.next()?;
    Some(lines.take_while(|line| !line.starts_with('#') || line.starts_with("###")).collect())
}

/// Whether a line is a row of a table's body. A row without a digit is taken for the header.
fn is_row(line: &str) -> bool {
    line.starts_with('|') && line.bytes().any(|b| b.is_ascii_digit()) && !line.starts_with("|--")
}

pub(crate) fn in_backticks(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

fn has_function(file: &Source, name: &str) -> bool {
    words(&file.code, name).any(|offset| {
        words(file.code[..offset].trim_end(), "fn")
            .last()
            .is_some_and(|function| function + 2 == file.code[..offset].trim_end().len())
    })
}

/// Checks the table in `docs/requirements.md`: its first column holds IDs, and its last column
/// holds files, each followed by test names. Each row must name at least one test, each test must
/// exist, and each required ID must have a row.
pub(crate) fn requirements(text: &str, files: &[Source]) -> Vec<String> {
    let mut errors = Vec::new();
    let mut seen = BTreeSet::new();
    for (index, row) in text.lines().enumerate().filter(|(_, line)| is_row(line)) {
        let location = format!("docs/requirements.md:{}", index + 1);
        let ids = row.split('|').nth(1).unwrap_or("");
        seen.extend(ids.split([',', ' ', '`', '*']).filter(|id| !id.is_empty()));
        let mut file: Option<&Source> = None;
        let mut tests = 0;
        for name in in_backticks(row) {
            let (path, function) = name.split_once("::").unwrap_or((name, name));
            if path.ends_with(".rs") {
                file = files.iter().find(|file| file.path == path);
                if file.is_none() {
                    errors.push(format!("{location}: `{path}` doesn't exist"));
                    tests += 1;
                }
                if path == function {
                    continue;
                }
            }
            let Some(file) = file else { continue };
            tests += 1;
            if !has_test(file, function, files) {
                errors.push(format!("{location}: `{}` has no test `{function}`", file.path));
            }
        }
        if tests == 0 {
            errors.push(format!("{location}: the row names no test"));
        }
    }
    let missing = required_ids().into_iter().filter(|id| !seen.contains(id.as_str()));
    errors.extend(missing.map(|id| format!("docs/requirements.md: {id} has no row")));
    errors
}

/// Prefixes of the requirements that must be tested with embedded storage and with Kafka and Redis.
const BOTH_ENGINES: [&str; 7] = ["IN-", "OUT-", "DEV-", "RM-", "MET-", "MEM-", "FLO-"];
/// Exceptions to `BOTH_ENGINES`. These requirements do not depend on storage: they concern a socket
/// option and the names of metrics.
const WITHOUT_STORAGE: [&str; 2] = ["IN-3", "MEM-5"];

/// Checks that each row for an ID in `BOTH_ENGINES` names tests with both kinds of storage.
/// `on_cluster` is the text of `tests/broker/on_cluster.txt`, whose tests run on both kinds.
pub(crate) fn both_engines(text: &str, on_cluster: &str) -> Vec<String> {
    let mut errors = Vec::new();
    for (index, row) in text.lines().enumerate().filter(|(_, line)| is_row(line)) {
        let ids = row.split('|').nth(1).unwrap_or("").trim();
        let needs_both = BOTH_ENGINES.iter().any(|family| ids.starts_with(family));
        if !needs_both || WITHOUT_STORAGE.contains(&ids) {
            continue;
        }
        let paths = || in_backticks(row).filter(|name| name.ends_with(".rs"));
        let is_repeated = |path: &str| {
            let Some(file) = path.strip_prefix("tests/broker/") else { return false };
            let module = file.replace("/mod.rs", ".rs").replace(".rs", "::").replace('/', "::");
            let mut repeated = on_cluster.lines().filter_map(|test| test.strip_prefix(&module));
            repeated.any(|test| in_backticks(row).any(|name| name == test))
        };
        let runs_on_all_engines = |path: &str| {
            path.starts_with("crates/storage/storage-testing/src/contract/") || is_repeated(path)
        };
        let on_kafka = |path: &str| {
            runs_on_all_engines(path)
                || path.starts_with("tests/cluster/")
                || path.starts_with("crates/cluster/storage-cluster/src/kafka/")
        };
        let on_embedded = |path: &str| {
            runs_on_all_engines(path)
                || [
                    "tests/broker/",
                    "tests/crash/",
                    "tests/simulation/",
                    "crates/storage/storage-embedded/src/",
                ]
                .iter()
                .any(|start| path.starts_with(start))
        };
        let location = format!("docs/requirements.md:{}", index + 1);
        if !paths().any(on_kafka) {
            errors.push(format!("{location}: {ids} names no test on Kafka and Redis"));
        }
        if !paths().any(on_embedded) {
            errors.push(format!("{location}: {ids} names no test on embedded storage"));
        }
    }
    errors
}

/// Checks that each line of `tests/broker/on_cluster.txt` names a test.
pub(crate) fn repeated_tests(on_cluster: &str, files: &[Source]) -> Vec<String> {
    let exists = |line: &str| {
        let (module, test) = line.rsplit_once("::").unwrap_or_default();
        let path = format!("tests/broker/{}", module.replace("::", "/"));
        let is_module =
            |file: &&Source| matches!(file.path.strip_prefix(&path), Some(".rs" | "/mod.rs"));
        files.iter().filter(is_module).any(|file| has_test(file, test, files))
    };
    let missing = on_cluster.lines().filter(|line| !line.starts_with('#') && !exists(line));
    missing.map(|line| format!("tests/broker/on_cluster.txt: there is no test `{line}`")).collect()
}

/// Checks every reference to a design decision: `decisions/` with a number or file name. Rust files
/// must use this form, because a number alone does not say where to look.
pub(crate) fn decisions(files: &[(String, String)]) -> Vec<String> {
    let folder = "docs/decisions/";
    let pages: Vec<&str> = files.iter().filter_map(|(path, _)| path.strip_prefix(folder)).collect();
    let exists = |cited: &str| {
        pages.iter().any(|page| *page == cited || page.split('-').next() == Some(cited))
    };
    let mut errors = Vec::new();
    for (path, text) in files {
        // The pages link to each other by file name only.
        let before = if path.starts_with(folder) { "](" } else { "decisions/" };
        for (index, line) in text.lines().enumerate() {
            let location = format!("{path}:{}", index + 1);
            for rest in line.split(before).skip(1) {
                let part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
                let end = rest.find(|c| !part(c)).unwrap_or(rest.len());
                let cited = rest[..end].trim_end_matches('.');
                if cited.starts_with(|c: char| c.is_ascii_digit()) && !exists(cited) {
                    errors.push(format!("{location}: there is no design decision `{cited}`"));
                }
            }
            if path.ends_with(".rs") && has_bare_number(line) {
                errors.push(format!(
                    "{location}: cite a design decision as `{folder}` and its number"
                ));
            }
        }
    }
    errors
}

/// Whether a line refers to a decision only by its number.
fn has_bare_number(line: &str) -> bool {
    let line = line.to_lowercase();
    line.split("decision").skip(1).any(|rest| {
        let number = rest.strip_prefix('s').unwrap_or(rest).strip_prefix(' ');
        number.is_some_and(|number| number.starts_with(|c: char| c.is_ascii_digit()))
    })
}

/// Whether a file contains this test: a function with a test attribute, or a storage contract case
/// that is listed in the contract suite.
pub(crate) fn has_test(file: &Source, name: &str, files: &[Source]) -> bool {
    let suite = files.iter().find(|file| file.path == CONTRACT);
    if file.path.starts_with("crates/storage/storage-testing/src/contract/")
        && suite.is_some_and(|suite| words(&suite.code, name).count() > 1)
    {
        return has_function(file, name);
    }
    let lines: Vec<&str> = file.code.lines().collect();
    let is_definition = |line: &str| {
        words(line, name)
            .any(|offset| line[..offset].trim_end().ends_with("fn") && has_function(file, name))
    };
    lines.iter().enumerate().filter(|(_, line)| is_definition(line)).any(|(index, _)| {
        let preceding = lines[..index].iter().rev().map(|line| line.trim());
        preceding
            .take_while(|line| !line.ends_with(['}', ';', '{']))
            .any(|line| line.starts_with("#[") && line.contains("test"))
    })
}

/// The file that defines the storage contract suite. It names each case twice: in a `use`
/// declaration and in the suite.
const CONTRACT: &str = "crates/storage/storage-testing/src/contract/mod.rs";

/// The IDs that must have a row in `docs/requirements.md`: the requirements listed here, the test
/// vectors of the codec, and all invariants in ARCHITECTURE.md except INV-9.
fn required_ids() -> Vec<String> {
    const IDS: [(&str, &[u8]); 27] = [
        ("TKO", &[1, 2, 4, 6, 7, 8]),
        ("SES", &[1, 2, 5, 6, 7, 8, 10, 11, 12]),
        ("WIL", &[1, 2, 3, 4, 5, 8, 9, 10, 11, 12, 14]),
        ("RET", &[1, 2, 3, 4, 5, 6, 8, 9, 10, 11, 14, 15, 17, 18, 19]),
        ("SUB", &[2, 3, 5, 6, 7, 8, 9, 10, 11]),
        ("FLO", &[1, 2, 4, 5, 6, 7, 8, 10, 12, 13, 14, 15]),
        ("QOS", &[1, 2, 4, 5, 6, 8, 10, 11, 12, 13]),
        ("ORD", &[1, 2, 4, 5, 6]),
        ("TOP", &[1, 2, 3, 5, 6, 7, 8, 9, 11]),
        ("CON", &[1, 3, 4, 5, 7, 8, 9, 11, 12, 13, 14]),
        ("PRP", &[1, 3, 4, 5, 6, 8, 9, 10]),
        ("KAL", &[1, 2, 3, 4, 5, 6]),
        ("WSS", &[2, 3, 4]),
        ("PAR", &[1, 3, 5, 6, 7, 8, 9]),
        ("CLI", &[1, 2, 4, 5]),
        ("STO", &[1, 3, 9, 11, 12]),
        ("MEM", &[1, 2, 3, 5, 6, 7]),
        ("QTA", &[1, 2, 3, 5, 6]),
        ("IN", &[1, 2, 3, 4, 5, 7, 8]),
        ("LIM", &[1, 2, 3]),
        ("QUO", &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]),
        ("OUT", &[1, 2, 3, 4, 5, 6]),
        ("DEV", &[1, 2, 3, 4, 5, 6, 7, 8]),
        ("SHR", &[1, 2, 3]),
        ("RM", &[1, 2, 3, 4, 5]),
        ("MET", &[1, 2, 3]),
        ("INV", &[1, 2, 3, 4, 5, 6, 7, 8, 10]),
    ];
    let area_ids = |(area, numbers): (&str, &[u8])| -> Vec<String> {
        numbers.iter().map(|number| format!("{area}-{number}")).collect()
    };
    IDS.into_iter().flat_map(area_ids).chain(["VECTORS".to_owned()]).collect()
}

#[cfg(test)]
mod tests {
    use super::{CONTRACT, decisions, has_test, packet_steps, required_ids, requirements};
    use crate::source::Source;

    fn file() -> Source {
        let text = "#[test]\nfn proves() {}\n\nfn helper() {}\n\n/// X-1\n#[tokio::test]\n\
                    async fn waits() {}\n";
        Source::new("tests/a.rs", text)
    }

    #[test]
    fn a_requirement_without_a_real_test_is_found() {
        let rows: String = required_ids()
            .iter()
            .map(|id| format!("| {id} | 1 | `tests/a.rs` `proves` |\n"))
            .collect();
        assert_eq!(requirements(&rows, &[file()]), Vec::<String>::new());
        let combined_rows = format!("{rows}| X-1, X-2 | text | `tests/a.rs::waits`, `proves` |\n");
        assert_eq!(requirements(&combined_rows, &[file()]), Vec::<String>::new());
        for bad in ["`tests/a.rs` `gone`", "`tests/a.rs` `helper`", "`tests/b.rs` `proves`", "none"]
        {
            let errors = requirements(&format!("{rows}| X-1 | {bad} |\n"), &[file()]);
            assert_eq!(errors.len(), 1, "{bad}: {errors:?}");
        }
        let short = rows.replace("TKO-1", "TKO-99");
        assert_eq!(requirements(&short, &[file()]), ["docs/requirements.md: TKO-1 has no row"]);
    }

    #[test]
    fn a_citation_of_a_missing_decision_is_found() {
        // Written in two parts, so that this file does not violate the rule itself.
        let folder = format!("docs/{}", "decisions/");
        let errors = |path: &str, text: &str| {
            let page = (format!("{folder}007-a-b.md"), String::new());
            decisions(&[page, (path.to_owned(), text.to_owned())]).len()
        };
        for (cited, wrong) in [("007", 0), ("007-a-b.md", 0), ("008", 1), ("7", 1), ("007-a.md", 1)]
        {
            assert_eq!(
                errors("src/a.rs", &format!("/// See ({folder}{cited}).")),
                wrong,
                "{cited}"
            );
        }
        assert_eq!(errors("src/a.rs", &format!("// Design {}s 7, 8.", "decision")), 1);
        let index = format!("{folder}README.md");
        assert_eq!(errors(&index, "[007](007-a-b.md), [mqtt](../mqtt.md)"), 0);
        assert_eq!(errors(&index, "[008](008-b.md)"), 1);
    }

    #[test]
    fn a_contract_case_is_a_test_if_the_suite_contains_it() {
        let files = [
            Source::new(CONTRACT, "pub use a_cases::{one, two};\nsuite! { one }\n"),
            Source::new(
                "crates/storage/storage-testing/src/contract/a_cases.rs",
                "pub fn one() {}\npub fn two() {}\n",
            ),
        ];
        let test_exists = |name| has_test(&files[1], name, &files);
        assert_eq!(
            [test_exists("one"), test_exists("two"), test_exists("three")],
            [true, false, false]
        );
    }

    #[test]
    fn a_missing_step_is_found() {
        let files = [Source::new("a/mod.rs", "pub fn run() {}\n")];
        let table = |code: &str| {
            let rows: String =
                (1..=12).map(|n| format!("//! | {n} | {code} | x `y` |\n")).collect();
            format!(
                "//! # Steps of a PUBLISH\n//! | # | code |\n{rows}//! # B\n//! | 1 | `b.rs` |\n"
            )
        };
        let errors = |text: &str| packet_steps("publish", 12, text, &files);
        assert_eq!(errors(&table("`a/mod.rs` `run`")), Vec::<String>::new());
        for bad in ["`a/gone.rs` `run`", "`a/mod.rs` `walk`", "somewhere"] {
            assert!(!errors(&table(bad)).is_empty(), "{bad}");
        }
        assert_eq!(errors("# Nothing\n").len(), 1);
    }
}

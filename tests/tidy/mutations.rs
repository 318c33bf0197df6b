//! Checks that the patches in `tests/mutations` still apply.

use crate::documents::{has_test, in_backticks};
use crate::source::Source;

/// Checks each patch, given as its name and text. The patched file must still contain the lines
/// that the patch changes, the named test must exist, and `list`, the text of docs/mutations.md,
/// must have a row for the patch.
pub(crate) fn check(list: &str, patches: &[(String, String)], files: &[Source]) -> Vec<String> {
    let mut errors = Vec::new();
    let rows = list.lines().filter(|line| line.starts_with("| `"));
    let listed: Vec<&str> = rows.filter_map(|row| in_backticks(row).next()).collect();
    for (name, text) in patches {
        let error = |message: &str| format!("tests/mutations/{name}.patch: {message}");
        if !listed.contains(&name.as_str()) {
            errors.push(error("docs/mutations.md has no row for it"));
        }
        let test = text.lines().find_map(|line| line.strip_prefix("Test: "));
        let test = test.and_then(|test| test.rsplit([':', ' ']).next()).unwrap_or("");
        if !files.iter().any(|file| has_test(file, test, files)) {
            errors.push(error(&format!("there is no test `{test}`")));
        }
        let path = text.lines().find_map(|line| line.strip_prefix("--- ")).unwrap_or("");
        let hunks = hunks(text);
        let file = files.iter().find(|file| file.path == path);
        let is_present = |hunk: &String| file.is_some_and(|file| file.text.contains(hunk.as_str()));
        if hunks.is_empty() || !hunks.iter().all(is_present) {
            errors.push(error(&format!("the code that it changes is not in `{path}`")));
        }
    }
    let missing = listed.iter().filter(|name| !patches.iter().any(|(patch, _)| patch == *name));
    errors.extend(missing.map(|name| format!("docs/mutations.md: there is no patch `{name}`")));
    errors
}

/// The original lines of each hunk: its context and the removed lines.
fn hunks(text: &str) -> Vec<String> {
    let mut hunks: Vec<String> = Vec::new();
    for line in text.lines().skip_while(|line| !line.starts_with("@@")) {
        if line.starts_with("@@") {
            hunks.push(String::new());
        } else if let (Some(hunk), Some(kept)) = (hunks.last_mut(), line.strip_prefix([' ', '-'])) {
            hunk.push_str(kept);
            hunk.push('\n');
        }
    }
    hunks
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::source::Source;

    #[test]
    fn a_patch_that_does_not_apply_is_found() {
        let code = "fn guard() {\n    check();\n}\n\n#[test]\nfn red() {}\n";
        let files = [Source::new("src/a.rs", code)];
        let list = "| patch | test |\n| `no-check` | `red` |\n";
        let patch = "Test: lib a::red\n\n--- src/a.rs\n+++ src/a.rs\n@@ -1,3 +1,2 @@\n fn guard() \
                     {\n-    check();\n }\n";
        let error_count = |list: &str, patch: &str| {
            check(list, &[("no-check".to_owned(), patch.to_owned())], &files).len()
        };
        assert_eq!(error_count(list, patch), 0);
        assert_eq!(error_count(list, &patch.replace("check()", "other()")), 1);
        assert_eq!(error_count(list, &patch.replace("a::red", "a::green")), 1);
        assert_eq!(error_count(list, &patch.replace("--- src/a", "--- src/b")), 1);
        assert_eq!(error_count("", patch), 1);
        assert_eq!(error_count(&format!("{list}| `other` | `red` |\n"), patch), 1);
    }
}

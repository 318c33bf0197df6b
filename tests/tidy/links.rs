//! Rule for links between documents: the file must exist, and contain the heading.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::repository;

/// Checks every relative link in the Markdown files.
pub(crate) fn relative_links(files: &[(String, String)]) -> Vec<String> {
    let documents: BTreeMap<&str, &str> = files
        .iter()
        .filter(|(path, _)| path.ends_with(".md"))
        .map(|(path, text)| (path.as_str(), text.as_str()))
        .collect();
    let anchors: BTreeMap<&str, BTreeSet<String>> =
        documents.iter().map(|(path, text)| (*path, anchors(text))).collect();
    let mut errors = Vec::new();
    for (path, text) in &documents {
        for (number, line) in prose(text) {
            for rest in line.split("](").skip(1) {
                let link = rest.split([')', ' ']).next().unwrap_or("");
                if link.contains("://") {
                    continue;
                }
                let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = if file.is_empty() { (*path).to_owned() } else { resolve(path, file) };
                let location = format!("{path}:{number}");
                if !documents.contains_key(target.as_str()) && !repository().join(&target).exists()
                {
                    errors.push(format!("{location}: `{link}`: there is no file `{target}`"));
                } else if !anchor.is_empty()
                    && !anchors.get(target.as_str()).is_some_and(|known| known.contains(anchor))
                {
                    errors.push(format!("{location}: `{link}`: `{target}` has no such heading"));
                }
            }
        }
    }
    errors
}

/// The lines outside of code blocks, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_code = false;
    text.lines().enumerate().filter_map(move |(index, line)| {
        let fence = line.trim_start().starts_with("```");
        in_code ^= fence;
        (!in_code && !fence).then_some((index + 1, line))
    })
}

/// The anchors that GitHub creates for the headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = prose(text).map(|(_, line)| line).filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| -> String {
        let heading = heading.trim_start_matches('#').trim().to_lowercase();
        // Only the text of a link is part of the anchor.
        let text = heading.split("](").enumerate().map(|(index, part)| {
            if index == 0 { part } else { part.split_once(')').map_or("", |(_, after)| after) }
        });
        let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
        text.flat_map(str::chars).filter(kept).map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    headings.map(anchor).collect()
}

/// Resolves `file`, which is relative to the document `from`, to a path in the repository.
fn resolve(from: &str, file: &str) -> String {
    let mut folders: Vec<&str> = from.split('/').collect();
    folders.pop();
    for part in file.split('/') {
        match part {
            ".." => drop(folders.pop()),
            "." => {}
            _ => folders.push(part),
        }
    }
    folders.join("/")
}

#[test]
fn broken_links_are_found() {
    let errors = |text: &str| {
        let other = "# B\n## Use `c` ([x](docs/a.md)), then d\n```text\n# comment\n```\n";
        let files = [("docs/a.md", text), ("b.md", other)];
        relative_links(&files.map(|(path, text)| (path.to_owned(), text.to_owned()))).len()
    };
    for good in ["[b](../b.md#use-c-x-then-d)", "# A\n[a](#a)", "[x](https://mqtt.org/#gone)"] {
        assert_eq!(errors(good), 0, "{good}");
    }
    for bad in ["[b](b.md)", "[b](../b.md#use)", "[b](../b.md#comment)", "[a](#a)"] {
        assert_eq!(errors(bad), 1, "{bad}");
    }
}

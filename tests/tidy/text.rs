//! Rules for text that must not be in the repository.

use crate::source::{Source, is_identifier_char};

const FORBIDDEN: [(&str, &str); 7] = [
    ("todo!", "finish the code or remove it"),
    ("unimplemented!", "finish the code or remove it"),
    ("dbg!", "use tracing"),
    ("#[ignore", "fix the test, or name the part of `tests/run` that runs it"),
    ("#[path", "move shared code into a crate, such as `tests/harness`"),
    ("unbounded_channel", "every queue needs a limit and a behaviour when it is full"),
    ("#[should_panic", "check the returned value"),
];

pub(crate) fn forbidden(file: &Source) -> Vec<String> {
    let mut errors = Vec::new();
    for (word, advice) in FORBIDDEN {
        for (offset, _) in file.code.match_indices(word) {
            let before = &file.code[..offset];
            let line = file.text.lines().nth(before.matches('\n').count()).unwrap_or_default();
            let runs_elsewhere = word == "#[ignore" && line.contains("use `tests/run");
            if !runs_elsewhere && !before.chars().next_back().is_some_and(is_identifier_char) {
                errors.push(file.error(offset, &format!("`{word}`: {advice}")));
            }
        }
    }
    errors
}

/// Finds comments that look like code, such as statements that end with a semicolon.
pub(crate) fn commented_out_code(file: &Source) -> Vec<String> {
    let mut errors = Vec::new();
    for (index, line) in file.text.lines().enumerate() {
        let Some(comment) = line.trim_start().strip_prefix("//") else { continue };
        if comment.starts_with(['/', '!']) || !looks_like_code(comment.trim()) {
            continue;
        }
        errors.push(format!(
            "{}:{}: delete commented-out code: it is in the Git history",
            file.path,
            index + 1
        ));
    }
    errors
}

const STATEMENTS: [&str; 12] = [
    "let ", "use ", "pub ", "return", "mod ", "const ", "static ", "self.", "assert", "break",
    "type ", "*",
];
const BLOCKS: [&str; 14] = [
    "if ", "for ", "while ", "match ", "fn ", "pub ", "impl ", "loop ", "struct ", "enum ",
    "async ", "} else", "unsafe ", "trait ",
];

fn looks_like_code(comment: &str) -> bool {
    if matches!(comment, "}" | "};" | "})" | "});" | "}," | "{") || comment.starts_with("#[") {
        return true;
    }
    if comment.ends_with('{') {
        return BLOCKS.iter().any(|word| comment.starts_with(word));
    }
    if !comment.ends_with(';') {
        return false;
    }
    let call = comment.split(' ').next().is_some_and(|word| word.contains(['(', '!', '.', ':']));
    let is_assignment = comment.contains(" = ") || comment.contains(" += ");
    STATEMENTS.iter().any(|word| comment.starts_with(word)) || call || is_assignment
}

/// Finds machine-specific paths, hosts and package registries.
pub(crate) fn machine_specific(path: &str, text: &str) -> Vec<String> {
    // Written in two parts, so that this file does not violate the rule itself.
    let folders = [("/wo", "rk/"), ("/ro", "ot/"), ("/fa", "rm/"), ("/Us", "ers/"), ("/ho", "me/")];
    let registries = [
        ("index", "-url"),
        ("replace", "-with"),
        ("--reg", "istry"),
        ("npm_config_", "registry"),
        ("PIP_", "INDEX_URL"),
    ];
    let mut errors = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let location = format!("{path}:{}", index + 1);
        for (head, tail) in folders {
            if contains_absolute_path(line, &format!("{head}{tail}")) {
                errors.push(format!("{location}: a machine-specific path"));
            }
        }
        for (head, tail) in registries {
            if line.contains(&format!("{head}{tail}")) {
                errors.push(format!("{location}: leave the choice of the registry to the user"));
            }
        }
        let source = line.trim().strip_prefix("source = \"");
        let official = "registry+https://github.com/rust-lang/crates.io-index";
        if path.ends_with("Cargo.lock") && source.is_some_and(|from| !from.starts_with(official)) {
            errors.push(format!("{location}: a crate that is not from crates.io"));
        }
        let hosts = line.split("://").skip(1);
        errors.extend(hosts.filter(|host| is_machine_specific_host(host)).map(|host| {
            let host: String = host.chars().take(30).collect();
            format!("{location}: a machine-specific host or IP address: {host}")
        }));
    }
    errors
}

fn contains_absolute_path(line: &str, folder: &str) -> bool {
    line.match_indices(folder).any(|(offset, _)| {
        let before = line[..offset].chars().next_back();
        !before.is_some_and(|c| {
            is_identifier_char(c) || matches!(c, '.' | '/' | '-' | '}' | '~' | '*' | '>')
        })
    })
}

/// Whether `rest`, the text after `://`, begins with a host name that has a private suffix, or with
/// an IP address other than those of the local machine.
fn is_machine_specific_host(rest: &str) -> bool {
    let host: &str = rest.split(['/', ':', '"', '\'', '`', ' ', ')', '>']).next().unwrap_or(rest);
    let parts: Vec<&str> = host.split('.').collect();
    let is_ipv4 = parts.len() == 4 && parts.iter().all(|part| part.parse::<u8>().is_ok());
    let private = ["internal", "local", "lan", "corp", "intranet"];
    (is_ipv4 && !host.starts_with("127.") && host != "0.0.0.0")
        || (parts.len() > 1 && private.iter().any(|suffix| parts.last() == Some(suffix)))
}

#[test]
fn forbidden_words_are_found_in_code_only() {
    let bad = "fn f() { todo!() }\n#[ignore = \"slow\"]\nuse a::unbounded_channel;\n";
    assert_eq!(forbidden(&Source::new("src/a.rs", bad)).len(), 3);
    assert_eq!(forbidden(&Source::new("src/a.rs", "#[path = \"b.rs\"]\nmod a;\n")).len(), 1);
    let explained = "#[ignore = \"needs root: use `tests/run`\"]\n";
    assert!(forbidden(&Source::new("src/a.rs", explained)).is_empty());
    let good = "// todo!(\nfn f() { g(\"dbg!\") }\n";
    assert!(forbidden(&Source::new("src/a.rs", good)).is_empty());
}

#[test]
fn commented_out_code_is_found_and_prose_is_not() {
    for bad in ["let a = 1;", "self.run(a);", "if a {", "}", "#[test]", "a.b();", "x += 1;"] {
        let file = Source::new("src/a.rs", &format!("    // {bad}\n"));
        assert_eq!(commented_out_code(&file).len(), 1, "{bad}");
    }
    let prose = [
        "The log is first; the queue follows.",
        "a reader waits here;",
        "see `f()`.",
        "for instance (a, b)",
    ];
    for good in prose {
        let file = Source::new("src/a.rs", &format!("// {good}\n/// let a = 1;\n"));
        assert!(commented_out_code(&file).is_empty(), "{good}");
    }
}

#[test]
fn local_paths_and_hosts_are_found() {
    let bad = [
        ("/wo", "rk/x"),
        ("cd /ro", "ot/a"),
        ("pip --index", "-url x"),
        ("https:/", "/10.0.0.1/a"),
        ("http:/", "/crates.internal/a"),
    ];
    for (head, tail) in bad {
        assert_eq!(
            machine_specific("README.md", &format!("{head}{tail}")).len(),
            1,
            "{head}{tail}"
        );
    }
    let lock = "source = \"registry+https://example.org/index\"";
    assert_eq!(machine_specific("Cargo.lock", lock).len(), 1);
    for good in ["a/wo/rk", "http://127.0.0.1:8083/", "https://mqtt.org/", "./root/x"] {
        assert!(machine_specific("README.md", good).is_empty(), "{good}");
    }
}

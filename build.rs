//! Sets `SLUICE_COMMIT`, the commit that the program reports, unless it is set already.
//!
//! Debug builds do without it, because each new commit would rebuild this package and its tests.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=SLUICE_COMMIT");
    if env::var_os("SLUICE_COMMIT").is_none_or(|commit| commit.is_empty())
        && env::var("PROFILE").is_ok_and(|profile| profile == "release")
        && let Some(commit) = checked_out_commit()
    {
        println!("cargo::rustc-env=SLUICE_COMMIT={commit}");
    }
}

fn checked_out_commit() -> Option<String> {
    let commit = rev_parse(&["HEAD"])?;
    // If the branch is packed, its next commit creates its file in one of these folders.
    let branch = rev_parse(&["--git-path", &rev_parse(&["--symbolic-full-name", "HEAD"])?])?;
    watch(Path::new(&branch).ancestors().find(|path| path.exists())?);
    for name in ["HEAD", "reftable"] {
        watch(Path::new(&rev_parse(&["--git-path", name])?));
    }
    commit.get(..8).map(str::to_owned)
}

/// Skips a missing path, for which Cargo would rebuild every time.
fn watch(path: &Path) {
    if path.exists() {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    // Without `--git-dir`, Git would also find an unrelated repository in a parent folder.
    let output =
        Command::new("git").args(["--git-dir=.git", "rev-parse"]).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

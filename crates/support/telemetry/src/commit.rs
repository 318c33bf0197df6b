//! The commit from which the program was built. `main` sets it at run time, so that a new commit
//! does not recompile the crates that show it.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Empty before [`set_commit`].
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}

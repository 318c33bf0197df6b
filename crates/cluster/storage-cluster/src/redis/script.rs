//! The Lua script of the token buckets.

use std::sync::LazyLock;

pub(super) const BUCKET: &str = include_str!("lua/bucket.lua");

/// The hash by which EVALSHA calls the script.
pub(super) fn bucket_sha() -> &'static str {
    static SCRIPT: LazyLock<redis::Script> = LazyLock::new(|| redis::Script::new(BUCKET));
    SCRIPT.get_hash()
}

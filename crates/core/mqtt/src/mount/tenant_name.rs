//! The name of a tenant.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

const MAX_BYTES: usize = 64;

/// Cloning is cheap. A name has none of the characters that separate the parts of a global name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TenantName(Arc<str>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a tenant's name has 1 to {MAX_BYTES} of A-Z a-z 0-9 . _ -, and starts with a letter or digit"
)]
pub struct InvalidTenantName;

impl TenantName {
    pub fn new(text: &str) -> Result<Self, InvalidTenantName> {
        if is_valid(text) { Ok(Self(text.into())) } else { Err(InvalidTenantName) }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

pub(super) fn is_valid(text: &str) -> bool {
    text.len() <= MAX_BYTES
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

impl Borrow<str> for TenantName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TenantName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
